package store

import (
	"maps"
	"testing"
)

// What a slave has understood, it must be able to pass on unchanged.
func FuzzOwedByHolder(f *testing.F) {
	for _, seed := range []string{"", "7", "4096 a1:0 ffffffffffffffff:12", "1 x", "1 a:"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		p, err := parsePassed(text)
		if err != nil {
			return
		}
		again, err := parsePassed(p.String())
		if err != nil || again.others != p.others || !maps.Equal(again.byHolder, p.byHolder) {
			t.Errorf("%v became %v: %v", &p, &again, err)
		}
	})
}
