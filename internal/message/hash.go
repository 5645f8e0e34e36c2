package message

import (
	"encoding/binary"
	"hash/crc32"
	"unicode/utf8"
)

// JavaHash returns Java's String.hashCode for the UTF-8 text s: h = 31*h + unit over its UTF-16
// code units. Invalid bytes count as U+FFFD.
//
// hot: 0 allocs.
func JavaHash(s []byte) int32 { return JavaHashOn(0, s) }

// JavaHashOn extends the hash h with s. JavaHashOn(JavaHash(a), b) equals the hash of a+b unless
// the split falls inside a character.
//
// hot: 0 allocs.
func JavaHashOn(h int32, s []byte) int32 {
	i := 0
	// The byte loop is bound by multiply latency. For ASCII, combine pairs and then quads within a
	// word, which advances eight characters per step.
	for ; i+8 <= len(s); i += 8 {
		const (
			bytes = 0x00FF00FF00FF00FF
			pairs = 0x0000FFFF0000FFFF
			pow4  = 31 * 31 * 31 * 31
		)
		w := binary.LittleEndian.Uint64(s[i : i+8])
		if w&(utf8.RuneSelf*eachByte) != 0 {
			break
		}
		w = w&bytes*31 + w>>8&bytes
		w = w&pairs*(31*31) + w>>16&pairs
		h = h*pow4*pow4 + (int32(w)*pow4 + int32(w>>32))
	}
	for i < len(s) {
		if c := s[i]; c < utf8.RuneSelf {
			h = 31*h + int32(c)
			i++
			continue
		}
		r, n := utf8.DecodeRune(s[i:])
		i += n
		if r >= 0x10000 {
			r -= 0x10000
			h = 31*h + (0xD800 + r>>10)
			r = 0xDC00 + r&0x3FF
		}
		h = 31*h + r
	}
	return h
}

// TagsCodeOf returns the hash of the whole TAGS value, or 0 if it is empty
// (MessageExtBrokerInner.tagsString2tagsCode).
//
// hot: 0 allocs.
func TagsCodeOf(tags []byte) TagsCode {
	return TagsCode(JavaHash(tags))
}

// BodyCRC is UtilAll.crc32: CRC-32 (IEEE) with the sign bit cleared, 0 for an empty body.
//
// hot: 0 allocs.
func BodyCRC(b []byte) uint32 {
	return crc32.ChecksumIEEE(b) & 0x7FFFFFFF
}
