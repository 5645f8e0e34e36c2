// Package textfile turns the bytes of a file that a person has saved, or of the standard input,
// into text. Editors and shells on Windows begin such input with a byte order mark, and often write
// UTF-16. A parser that got those bytes would take the mark for a part of the first word.
//
// The mark alone decides. Nothing is guessed from the content.
package textfile

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"go.yaml.in/yaml/v3"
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

// NewScanner returns a scanner of the lines of text, which fails for a line of more than
// lineBytesMax. NewReader gives 4 KiB at a time. After each read, bufio.ScanLines would search the
// unfinished line from its start, so that a line of 16 MiB would take seconds.
func NewScanner(text io.Reader, lineBytesMax int) *bufio.Scanner {
	lines := bufio.NewScanner(text)
	lines.Buffer(nil, lineBytesMax)
	searched := 0
	lines.Split(func(data []byte, atEOF bool) (int, []byte, error) {
		if !atEOF && bytes.IndexByte(data[searched:], '\n') < 0 {
			searched = len(data)
			return 0, nil, nil
		}
		searched = 0
		return bufio.ScanLines(data, atEOF)
	})
	return lines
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

// UnmarshalYAML stores the only document of a text from Decode in v, which an empty text leaves
// unchanged. An unknown key is an error, because a misspelled key would lose its setting.
//
// An error names the line and the cause, and quotes no value. If the file has secrets, the error
// does not quote an unknown key either, since a typing mistake can turn a secret into a key.
func UnmarshalYAML(text []byte, v any, hasSecrets bool) error {
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	decoder.KnownFields(true)
	err := decoder.Decode(v)
	for err == nil {
		var next yaml.Node
		// A last line of "---" begins an empty document, in which nothing can be lost.
		if err = decoder.Decode(&next); err == nil && next.Content[0].ShortTag() != "!!null" {
			return fmt.Errorf("line %d: a second YAML document begins; merge it into the first", next.Line)
		}
	}
	if err == io.EOF {
		return nil
	}
	problems := strings.TrimPrefix(strings.TrimPrefix(err.Error(), "yaml: "), "unmarshal errors:\n  ")
	problem, _, _ := strings.Cut(problems, "\n")
	problem = strings.Replace(problem, "any token", "a key or value; indent with spaces, and quote a text that begins with a sign", 1)
	line, _, _ := strings.Cut(problem, ":")
	field, _, isUnknown := strings.Cut(problem, " not found in type ")
	switch {
	case isUnknown && hasSecrets:
		return errors.New(line + ": this key is unknown")
	case isUnknown:
		return errors.New(field + " is unknown")
	case strings.Contains(problem, " cannot unmarshal "):
		return errors.New(line + ": this kind of value does not belong here")
	case strings.HasPrefix(problem, "line "):
		return errors.New(problem)
	}
	// The library names no line for the three problems below, nor for a problem in the first line.
	at := bytes.IndexFunc(text, func(r rune) bool { return r == '\ufffd' || (r < ' ' && !strings.ContainsRune("\t\r\n", r)) })
	if anchor, ok := strings.CutPrefix(problem, "unknown anchor '"); ok {
		at = bytes.Index(text, []byte("*"+strings.TrimSuffix(anchor, "' referenced")))
		problem = "a value that begins with * needs quotes"
	} else if strings.HasPrefix(problem, "cannot decode ") {
		at = bytes.Index(text, []byte("!!"))
		problem = "a value that begins with !! needs quotes"
	} else if at >= 0 {
		problem = "the line is not UTF-8, or has a control character; save the file as UTF-8"
	}
	return fmt.Errorf("line %d: %s", Line(text, max(at, 0)), problem)
}

// Line returns the number of the line that has the byte at an offset, counted from 1.
func Line(text []byte, offset int) int { return 1 + bytes.Count(text[:offset], []byte("\n")) }
