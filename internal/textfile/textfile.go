// Package textfile turns the bytes of a file that a person has saved, or of the standard input,
// into text. Editors and shells on Windows begin such input with a byte order mark, and often write
// UTF-16. A parser that got those bytes would take the mark for a part of the first word.
//
// The mark alone decides. Nothing is guessed from the content.
package textfile

import (
	"bytes"
	"io"
	"os"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// NewReader returns the text of r. If r begins with the byte order mark of UTF-8 or UTF-16, the
// text is UTF-8 without the mark. Any other input passes unchanged, even if it is not UTF-8, so
// that a message in GBK or a properties file in ISO-8859-1 keeps its bytes.
//
// The first Read waits until r has given three bytes or has ended.
func NewReader(r io.Reader) io.Reader {
	return transform.NewReader(r, unicode.BOMOverride(transform.Nop))
}

// Decode is NewReader for bytes in memory. It returns a new slice.
func Decode(data []byte) []byte {
	text, _ := io.ReadAll(NewReader(bytes.NewReader(data))) // invalid UTF-16 becomes U+FFFD, and is no error
	return text
}

// Read is os.ReadFile followed by Decode.
func Read(path string) ([]byte, error) {
	data, err := os.ReadFile(path)
	return Decode(data), err
}
