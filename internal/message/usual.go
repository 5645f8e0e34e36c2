package message

import (
	"bytes"
	"encoding/binary"
	"math/bits"
)

// UsualProperties holds the properties found on nearly every message, which sending and
// indexing need. The slices alias the input and are nil if the property is absent.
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
	const (
		uniqKey = PropertyUniqKey + "\x01"
		keys    = PropertyKeys + "\x01"
		tags    = PropertyTags + "\x01"
		wait    = PropertyWait + "\x01"
	)
	*u = UsualProperties{}
	othersFrom, othersTo := len(text), 0
	for at := 0; at < len(text); {
		end := entryEnd(text, at)
		// Only a comparison with a constant is compiled inline; a helper would call memequal.
		switch e := text[at:end:end]; {
		case len(e) > len(uniqKey) && string(e[:len(uniqKey)]) == uniqKey:
			u.take(&u.UniqKey, e[len(uniqKey):])
		case len(e) > len(wait) && string(e[:len(wait)]) == wait:
			u.take(&u.Wait, e[len(wait):])
		case len(e) > len(tags) && string(e[:len(tags)]) == tags:
			u.take(&u.Tags, e[len(tags):])
		case len(e) > len(keys) && string(e[:len(keys)]) == keys:
			u.take(&u.Keys, e[len(keys):])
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

// findTags returns what Find sets Tags to. It skips to the name's rarest letter instead of visiting
// every entry, so user properties cost almost nothing.
//
// hot: 0 allocs.
func findTags(text []byte) (value []byte) {
	const tags, letterAt = PropertyTags + "\x01", 2
	for at := 0; at+len(tags) < len(text); at++ {
		skip := bytes.IndexByte(text[at+letterAt:], tags[letterAt])
		if skip < 0 {
			break
		}
		at += skip
		if e := text[at:]; len(e) > len(tags) && string(e[:len(tags)]) == tags && (at == 0 || text[at-1] == PropertySeparator) {
			from := at + len(tags)
			if at = entryEnd(text, from); at > from {
				value = text[from:at:at]
			}
		}
	}
	return value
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
