package textfile

import (
	"io"
	"regexp"
	"strings"
	"testing"
	"testing/iotest"

	"peregrine/internal/testutil"
)

func TestAByteOrderMarkSelectsTheEncoding(t *testing.T) {
	const text = "a=消息 😀\r\nb\n"
	for encoding, data := range testutil.WithByteOrderMarks(text) {
		testutil.Equal(t, encoding, string(Decode([]byte(data))), text)
		streamed, err := io.ReadAll(NewReader(iotest.OneByteReader(strings.NewReader(data))))
		testutil.Equal(t, encoding+": error", err, nil)
		testutil.Equal(t, encoding+", byte by byte", string(streamed), text)
	}
}

func TestLinesAreTheSameHoweverTheInputArrives(t *testing.T) {
	long := strings.Repeat("x", 10_000)
	text := "first\r\n\n" + long + "\na\nlast"
	for _, input := range []io.Reader{strings.NewReader(text), iotest.OneByteReader(strings.NewReader(text))} {
		var got []string
		lines := NewScanner(input, 2*len(long))
		for lines.Scan() {
			got = append(got, lines.Text())
		}
		testutil.Must(t, lines.Err())
		testutil.Equal(t, "the lines", strings.Join(got, ","), "first,,"+long+",a,last")
	}
}

func BenchmarkLongLine(b *testing.B) {
	line := strings.Repeat("x", 16<<20)
	b.SetBytes(int64(len(line)))
	for b.Loop() {
		if !NewScanner(NewReader(strings.NewReader(line)), 2*len(line)).Scan() {
			b.Fatal("the scanner has found no line")
		}
	}
}

func TestOtherInputKeepsItsBytes(t *testing.T) {
	for _, data := range []string{"", "a", "\xff", "\xef\xbb", "\xcf\xfb\xcf\xa2\n", "a\x00b\x00", "a\ufeff"} {
		testutil.Equal(t, "text", string(Decode([]byte(data))), data)
	}
}

type account struct {
	Name  string
	Key   string
	Admin bool
}

const strayCharacter = "found character that cannot start a key or value; indent with spaces, and quote a text that begins with a sign"

var invalidYAML = map[string]string{
	"name: a\n# \xd5\xcb\xba\xc5\nkey: hunter2": "line 2: the line is not UTF-8, or has a control character; save the file as UTF-8",
	"name: a\n\nkey: hunter2\x00":               "line 3: the line is not UTF-8, or has a control character; save the file as UTF-8",
	"name: a\n---\nkey: hunter2":                "line 2: a second YAML document begins; merge it into the first",
	"name: a\n---\n---\nkey: hunter2":           "line 3: a second YAML document begins; merge it into the first",
	"name: a\nkey: !!int hunter2":               "line 2: a value that begins with !! needs quotes",
	"name: a\nkey: *hunter2":                    "line 2: a value that begins with * needs quotes",
	"name: a\nadmin: hunter2":                   "line 2: this kind of value does not belong here",
	"name: a\nhunter2: b":                       "line 2: this key is unknown",
	"name: a\nkey: @hunter2":                    "line 2: " + strayCharacter,
	"key: @hunter2":                             "line 1: " + strayCharacter,
}

func TestInvalidYAMLGetsItsLineAndCauseButNoSecret(t *testing.T) {
	for text, want := range invalidYAML {
		if err := UnmarshalYAML([]byte(text), new(account), true); err == nil || err.Error() != want {
			t.Errorf("%q: %v, want %s", text, err, want)
		}
	}
}

func TestEmptyYAMLDocumentsAreAccepted(t *testing.T) {
	for text, want := range map[string]string{"": "", "# none": "", "---\nname: a\n---\n": "a", "name: a\n...\n": "a"} {
		var got account
		testutil.Equal(t, text+": error", UnmarshalYAML([]byte(text), &got, true), nil)
		testutil.Equal(t, text, got.Name, want)
	}
}

func FuzzUnmarshalYAML(f *testing.F) {
	for text := range invalidYAML {
		f.Add([]byte(text))
	}
	namesALine := regexp.MustCompile(`^line \d+: `)
	f.Fuzz(func(t *testing.T, data []byte) {
		if err := UnmarshalYAML(Decode(data), new(account), true); err != nil && !namesALine.MatchString(err.Error()) {
			t.Errorf("the error names no line: %v", err)
		}
	})
}
