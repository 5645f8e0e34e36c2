package config

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf16"
)

// Write prints the configuration as sorted key=value lines that both Load and Java can parse.
func (c *Config) Write(w io.Writer, importantOnly bool) error {
	return c.writeKeys(w, nil, func(k Key) bool { return k.Important || !importantOnly })
}

// writeKeys writes the given lines and a line for each wanted key, sorted and without repetitions.
func (c *Config) writeKeys(w io.Writer, lines []string, isWanted func(Key) bool) error {
	for _, k := range Keys() {
		if isWanted(k) {
			lines = append(lines, k.Name+"="+EscapeValue(k.Get(c))+"\n")
		}
	}
	slices.Sort(lines)
	_, err := io.WriteString(w, strings.Join(slices.Compact(lines), ""))
	return err
}

// EscapeValue encodes a value as ASCII with the escapes of java.util.Properties.
func EscapeValue(value string) string {
	var b strings.Builder
	for i, r := range utf16.Encode([]rune(value)) {
		switch {
		case r == '\\':
			b.WriteString(`\\`)
		case r == '\t':
			b.WriteString(`\t`)
		case r == '\n':
			b.WriteString(`\n`)
		case r == '\r':
			b.WriteString(`\r`)
		case r == '\f':
			b.WriteString(`\f`)
		case r == ' ' && i == 0:
			b.WriteString(`\ `)
		case r < ' ' || r > '~':
			fmt.Fprintf(&b, `\u%04X`, r)
		default:
			b.WriteByte(byte(r))
		}
	}
	return b.String()
}
