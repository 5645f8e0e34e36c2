package message

import (
	"encoding/binary"
	"math/bits"
)

// UsualProperties are those that clients put on nearly every message, and that send, dispatch and index each look for. The slices alias
// the text; a value is nil where GetProperty finds none.
type UsualProperties struct {
	UniqKey, Keys, Tags, Wait []byte
	// Others is the text from the first to the last entry that is none of these, malformed ones included; nil if there is none.
	Others []byte
	// Doubled says that one of the four stands more than once.
	Doubled bool
}

// Find reads text once, eight bytes at a time: entries are too short for a call of bytes.IndexByte each.
//
// hot: 0 allocs.
func (u *UsualProperties) Find(text []byte) {
	const uniqKey, keys, tags, wait = PropertyUniqKey + "\x01", PropertyKeys + "\x01", PropertyTags + "\x01", PropertyWait + "\x01"
	*u = UsualProperties{}
	othersFrom, othersTo := len(text), 0
	for at := 0; at < len(text); {
		end := entryEnd(text, at)
		switch entry := text[at:end:end]; {
		case hasValue(entry, uniqKey):
			u.take(&u.UniqKey, entry[len(uniqKey):])
		case hasValue(entry, wait):
			u.take(&u.Wait, entry[len(wait):])
		case hasValue(entry, tags):
			u.take(&u.Tags, entry[len(tags):])
		case hasValue(entry, keys):
			u.take(&u.Keys, entry[len(keys):])
		default:
			othersFrom, othersTo = min(othersFrom, at), end+1
		}
		at = end + 1
	}
	if othersTo > 0 {
		u.Others = text[othersFrom:min(othersTo, len(text))]
	}
}

func (u *UsualProperties) take(field *[]byte, value []byte) {
	if *field != nil {
		u.Doubled = true
	}
	*field = value
}

// hasValue tells whether entry begins with head, a name with its separator, and goes on behind it.
func hasValue(entry []byte, head string) bool {
	return len(entry) > len(head) && string(entry[:len(head)]) == head
}

// entryEnd is the position of the first PropertySeparator from at on, len(text) if there is none.
func entryEnd(text []byte, at int) int {
	for ; at+8 <= len(text); at += 8 {
		w := binary.LittleEndian.Uint64(text[at:at+8]) ^ PropertySeparator*eachByte
		if w = (w - eachByte) &^ w & (0x80 * eachByte); w != 0 { // the lowest bit is in the first byte that was 0
			return at + bits.TrailingZeros64(w)>>3
		}
	}
	for at < len(text) && text[at] != PropertySeparator {
		at++
	}
	return at
}

// eachByte times a byte is a word of eight such bytes.
const eachByte = 0x0101010101010101
