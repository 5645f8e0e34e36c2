package config

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"strings"

	"github.com/magiconair/properties"
	"golang.org/x/text/encoding/charmap"

	"peregrine/internal/textfile"
)

// configFileMax limits the file size in bytes. A file with every Apache key is about 15 KiB.
const configFileMax = 1 << 20

// entry is a key-value pair in a properties file.
type entry struct {
	key, value  string // the value includes trailing whitespace
	line        int    // first line, 1-based
	isRespelled bool   // the file has the key in another case
}

// ReadConfFile returns the text of a broker.conf, using read. If the file is missing, is empty or
// has only zero bytes, it falls back to path.bak and explains that in note. A crash can cause those
// states, because Apache does not rewrite the file atomically. Any other content may be newer than
// the backup, and so is never replaced by it. An empty file without a backup is valid.
func ReadConfFile(path string, read func(path string) ([]byte, error)) (text []byte, note string, err error) {
	isBlank := func(data []byte) bool { return len(bytes.Trim(data, "\x00")) == 0 }
	data, err := read(path)
	if errors.Is(err, fs.ErrNotExist) || (err == nil && isBlank(data)) {
		if backup, err := read(path + ".bak"); err == nil && !isBlank(backup) {
			note = path + ": is missing or empty; " + path + ".bak is read instead and may lack the latest change"
			return textfile.Decode(backup), note, nil
		}
	}
	return textfile.Decode(data), "", err
}

// surrogatePair matches the two escapes with which Java writes one character above U+FFFF. It also
// matches an escaped backslash, whose second half must not be taken for the start of an escape.
var surrogatePair = regexp.MustCompile(`\\\\|\\u[dD][89abAB][[:xdigit:]]{2}\\u[dD][c-fC-F][[:xdigit:]]{2}`)

// joinSurrogates replaces a match of surrogatePair. The library would turn each half into U+FFFD.
func joinSurrogates(escapes string) (character string) {
	_ = json.Unmarshal([]byte(`"`+escapes+`"`), &character) // JSON has the same escapes
	return strings.ReplaceAll(character, `\`, `\\`)
}

// readProperties parses data like java.util.Properties, as ISO-8859-1 and without expansion. The
// library does not report line numbers, so it is given one logical line at a time. Notes and syntax
// errors start with a line number.
func readProperties(data []byte) (entries []entry, notes []string, err error) {
	if len(data) > configFileMax {
		return nil, nil, fmt.Errorf("configuration file too large: %d bytes, the limit is %d", len(data), configFileMax)
	}
	loader := properties.Loader{Encoding: properties.UTF8, DisableExpansion: true}
	for _, l := range logicalLines(data) {
		text, _ := charmap.ISO8859_1.NewDecoder().String(string(l.text)) // every byte is valid
		// The library refuses a line without a key, so every key is parsed with a prefix.
		p, err := loader.LoadBytes([]byte("_" + surrogatePair.ReplaceAllStringFunc(text, joinSurrogates)))
		if err != nil {
			return nil, notes, fmt.Errorf(`%d: invalid properties syntax: \u needs 4 hex digits; write a backslash as \\`, l.number)
		}
		key := p.Keys()[0]
		if key == "_" {
			notes = append(notes, fmt.Sprintf("%d: a line without a key is ignored", l.number))
			continue
		}
		if bytes.IndexFunc(l.text, func(r rune) bool { return r > 127 }) >= 0 {
			notes = append(notes,
				fmt.Sprintf("%d: non-ASCII bytes are read as ISO-8859-1, as in Apache; use \\uXXXX for other characters", l.number))
		}
		value, _ := p.Get(key)
		entries = append(entries, entry{key: key[1:], value: value, line: l.number})
	}
	return entries, notes, nil
}

// trim removes leading and trailing characters up to U+0020, like Java's String.trim.
func trim(text string) string {
	return strings.TrimFunc(text, func(r rune) bool { return r <= ' ' })
}

type logicalLine struct {
	text   []byte // with continuations joined
	number int    // of its first natural line
}

// logicalLines splits data into entries, dropping comments and blank lines. A line that ends in an
// odd number of backslashes is joined with the next, minus its indentation. The library cannot do
// that for CRLF line endings.
func logicalLines(data []byte) []logicalLine {
	var lines []logicalLine
	var open *logicalLine // the entry that the next line continues
	for number := 1; len(data) > 0; number++ {
		length, terminator := naturalLine(data)
		text := bytes.TrimLeft(data[:length], " \t\f")
		data = data[length+terminator:]
		if open == nil {
			if len(text) == 0 || text[0] == '#' || text[0] == '!' {
				continue
			}
			lines = append(lines, logicalLine{number: number})
			open = &lines[len(lines)-1]
		}
		continued := continues(text)
		if continued {
			text = text[:len(text)-1]
		}
		open.text = append(open.text, text...)
		if len(open.text) == 0 {
			lines = lines[:len(lines)-1] // a lone backslash does not start an entry
			continued = false
		}
		if !continued {
			open = nil
		}
	}
	return lines
}

// naturalLine returns the lengths of the first line and of its terminator (LF, CR, CRLF or none).
func naturalLine(data []byte) (length, terminator int) {
	i := bytes.IndexAny(data, "\r\n")
	switch {
	case i < 0:
		return len(data), 0
	case data[i] == '\r' && i+1 < len(data) && data[i+1] == '\n':
		return i, 2
	}
	return i, 1
}

func continues(line []byte) bool {
	return (len(line)-len(bytes.TrimRight(line, `\`)))%2 == 1
}
