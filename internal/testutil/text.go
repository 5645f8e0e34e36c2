package testutil

import (
	"encoding/binary"
	"unicode/utf16"
)

// WithByteOrderMarks returns text in each encoding that has a byte order mark, by its name.
func WithByteOrderMarks(text string) map[string]string {
	var little, big []byte
	for _, unit := range utf16.Encode([]rune("\ufeff" + text)) {
		little = binary.LittleEndian.AppendUint16(little, unit)
		big = binary.BigEndian.AppendUint16(big, unit)
	}
	return map[string]string{"UTF-8": "\ufeff" + text, "UTF-16LE": string(little), "UTF-16BE": string(big)}
}
