package index

import (
	"bytes"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// KeyHasher computes the index hashes of records. The zero value is ready. It is not safe for
// concurrent use.
type KeyHasher struct {
	hashes []int32
	// The hashes of "topic#" and "topic#T#" are cached because consecutive records usually share a
	// topic.
	topic              []byte
	topicHash, tagHash int32
}

// Hashes returns the hashes of a record's keys in the order of IndexService.buildIndex. The result
// is valid until the next call.
//
// hot: 0 allocs
func (k *KeyHasher) Hashes(r *Record) []int32 {
	var usual message.UsualProperties
	usual.Find(r.Properties)
	uniq := usual.UniqKey
	keys := usual.Keys
	tags := usual.Tags
	if string(k.topic) != string(r.Topic) {
		k.topic = append(k.topic[:0], r.Topic...)
		k.topicHash = message.JavaHashOn(message.JavaHash(r.Topic), indexSeparator[:])
		k.tagHash = message.JavaHashOn(k.topicHash, indexTagMark[:])
	}
	hashes := k.hashes[:0]
	if len(uniq) > 0 {
		hashes = append(hashes, format.IndexHash(message.JavaHashOn(k.topicHash, uniq)))
	}
	for len(keys) > 0 {
		var key []byte
		if key, keys, _ = bytes.Cut(keys, []byte{message.KeySeparator}); len(key) > 0 {
			hashes = append(hashes, format.IndexHash(message.JavaHashOn(k.topicHash, key)))
		}
	}
	if len(tags) > 0 {
		hashes = append(hashes, format.IndexHash(message.JavaHashOn(k.tagHash, tags)))
	}
	k.hashes = hashes
	return hashes
}

// Keys are hashed as "topic#key" and tags as "topic#T#tag".
var (
	indexSeparator = [...]byte{'#'}
	indexTagMark   = [...]byte{'T', '#'}
)

// CountKeys returns the number of hashes that KeyHasher.Hashes makes of some properties.
//
// hot: 0 allocs
func CountKeys(usual *message.UsualProperties) int {
	n := min(len(usual.UniqKey), 1) + min(len(usual.Tags), 1)
	for keys := usual.Keys; len(keys) > 0; {
		var key []byte
		key, keys, _ = bytes.Cut(keys, []byte{message.KeySeparator})
		n += min(len(key), 1)
	}
	return n
}
