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

func TestColumnsHaveTheirDisplayWidth(t *testing.T) {
	var text strings.Builder
	p := New(&text, false)
	p.Table("TAG", "N")
	p.Row(nil, "已付款", 1)
	p.Row(nil, "ok🙂", 2)
	if p.Flush(); text.String() != "TAG     N\n已付款  1\nok🙂    2\n" {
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

func TestTemplate(t *testing.T) {
	type position struct {
		Offset int64 `json:"offset"`
	}
	object := &struct {
		position
		Tag        string            `json:"tag,omitempty"`
		Lag        *int64            `json:"lag,omitempty"`
		Keys       []string          `json:"keys"`
		Properties map[string]string `json:"properties"`
		Body       []byte            `json:"body"`
	}{position: position{1<<53 + 1}, Keys: []string{"a", "\x1b"}, Properties: map[string]string{"\x1b": "\x1b"}, Body: []byte{0xff}}
	for text, want := range map[string]string{
		"{{.offset}}\t{{.body}}\n":               "9007199254740993\t/w==\n",
		"[{{.tag}}{{.lag}}{{.properties.none}}]": "[]\n",
		`{{join .keys ","}} {{.properties}}`:     `a,\x1b map[\x1b:\x1b]` + "\n",
		"{{if lt .offset 5}}small{{end}}":        "",
		"{{.misspelled}}":                        "<no value>\n",
	} {
		var out strings.Builder
		p, err := NewTemplate(&out, text)
		if err != nil {
			t.Fatal(err)
		}
		p.Row(object, "cell")
		if err := p.Flush(); err != nil || out.String() != want {
			t.Errorf("%s: %q, %v; want %q", text, &out, err, want)
		}
	}
}
