package output

import (
	"encoding/json"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"
)

func TestTables(t *testing.T) {
	var text strings.Builder
	p := New(&text, false)
	p.Table("EMPTY")
	p.Table("A", "B")
	p.Row(nil, "long", 1)
	p.Flush()
	p.Row(nil, "", "x\ny")
	p.Table()
	p.Row(nil, "k", "v")
	p.Object("only in JSON")
	if p.Flush(); text.String() != "A     B\nlong  1\n-     x\\ny\n\nk  v\n" {
		t.Errorf("%q", text.String())
	}
}

func TestLongCellIsTruncated(t *testing.T) {
	var text strings.Builder
	p := New(&text, false)
	p.Row(nil, "x"+strings.Repeat("é", cellBytesMax))
	if p.Flush(); text.String() != "x"+strings.Repeat("é", cellBytesMax/2-1)+"… (131073 bytes; see --json)\n" {
		t.Errorf("%d bytes, ending in %q", text.Len(), text.String()[text.Len()-40:])
	}
}

func FuzzOutputIsSafeForTerminals(f *testing.F) {
	f.Add("\x1b]0;title\a\r\n\x7f\u009b2J\u202e\U000e0001 中文 \"<>\\")
	f.Add("\x9b\xff")
	f.Fuzz(func(t *testing.T, s string) {
		for _, asJSON := range []bool{false, true} {
			var text strings.Builder
			p := New(&text, asJSON)
			p.Row(s, s)
			p.Flush()
			line := strings.TrimSuffix(text.String(), "\n")
			if !utf8.ValidString(line) || strings.ContainsFunc(line, func(r rune) bool { return !unicode.IsPrint(r) }) {
				t.Errorf("%q", line)
			}
			if got := ""; asJSON && (json.Unmarshal([]byte(line), &got) != nil || utf8.ValidString(s) && got != s) {
				t.Errorf("%s decodes to %q, want %q", line, got, s)
			}
		}
	})
}
