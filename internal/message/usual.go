package message

import (
	"encoding/binary"
	"math/bits"
)

// UsualProperties holds the properties found on nearly every message, which send, dispatch and
// indexing all need. The slices alias the input and are nil if the property is absent.
type UsualProperties struct {
	UniqKey, Keys, Tags, Wait []byte
	// Others spans from the first to the last entry, malformed or not, that is none of the above.
	// It is nil if there is none.
	Others []byte
	// Duplicated is set if any of the four occurs more than once.
	Duplicated bool
}

// Find fills u in one pass over text. It scans a word at a time, because entries are too short to
// amortize calls to bytes.IndexByte.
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
		u.Duplicated = true
	}
	*field = value
}

// hasValue reports whether entry consists of prefix (a name and separator) and a non-empty value.
func hasValue(entry []byte, prefix string) bool {
	return len(entry) > len(prefix) && string(entry[:len(prefix)]) == prefix
}

// entryEnd returns the index of the next PropertySeparator, starting at at, or len(text).
func entryEnd(text []byte, at int) int {
	for ; at+8 <= len(text); at += 8 {
		w := binary.LittleEndian.Uint64(text[at:at+8]) ^ PropertySeparator*eachByte
		if w = (w - eachByte) &^ w & (0x80 * eachByte); w != 0 { // the lowest set bit marks the first zero byte
			return at + bits.TrailingZeros64(w)>>3
		}
	}
	for at < len(text) && text[at] != PropertySeparator {
		at++
	}
	return at
}

// Multiplying a byte by eachByte repeats it across a word.
const eachByte = 0x0101010101010101
