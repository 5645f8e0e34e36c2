package datadir

import (
	"slices"
	"testing"
)

func FuzzParseOffsets(f *testing.F) {
	for _, text := range []string{"", "\n", "0", "5 700\n", "7 7", "9 3", "-1", "x", "99999999999999999999"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		offsets, err := ParseOffsets(text)
		if err != nil {
			return
		}
		if len(offsets) > ForksMax || !slices.IsSorted(offsets) || slices.Min(append(offsets, 0)) < 0 {
			t.Fatalf("%q gives the offsets %v", text, offsets)
		}
		if again, err := ParseOffsets(FormatOffsets(offsets)); err != nil || !slices.Equal(again, offsets) {
			t.Errorf("%v is read back as %v: %v", offsets, again, err)
		}
	})
}
