package produce

import (
	"bytes"
	"testing"

	"peregrine/internal/message"
)

// Properties that are stored unchanged must equal the result of a round trip through Java's map.
func FuzzUntidyPropertiesAreRewritten(f *testing.F) {
	for _, text := range []string{"", "\x02", "TAGS\x01a", "TAGS\x01a\x02TAGS\x01b\x02", "TAGS\x01a\x02\x02", "WAIT\x01\x02KEYS\x01k",
		"TAGS\x01a\x02x",
		"x\x011\x02TAGS\x01a\x02x\x012", "x\x011\x02TAGS\x01a\x02y\x012\x02TAGS\x01b"} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		var p sendProperties
		p.scan(text)
		stored := bytes.Clone(text)
		if p.unterminated {
			stored = append(stored, message.PropertySeparator)
		}
		if normalized := message.AppendPropertiesWithout(nil, text); !p.rewrite && !bytes.Equal(stored, normalized) {
			t.Fatalf("%q would be stored, not %q", stored, normalized)
		}
	})
}

func TestScanAllocatesNothing(t *testing.T) {
	var p sendProperties
	text := []byte("UNIQ_KEY\x010123456789ABCDEF0123456789ABCDEF\x02WAIT\x01true\x02TAGS\x01TagA\x02")
	if got := testing.AllocsPerRun(1000, func() { p.scan(text) }); got != 0 {
		t.Errorf("%v allocations, want 0", got)
	}
}
