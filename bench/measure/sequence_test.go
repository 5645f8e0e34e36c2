package measure

import (
	"math"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

// Compares with a simple model for any combination of reordering, duplicates and gaps.
func TestSequenceMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		sent := rapid.IntRange(0, 60).Draw(t, "sent")
		arrivals := rapid.SliceOfN(rapid.IntRange(0, max(sent-1, 0)), 0, 90).Draw(t, "arrivals")
		if sent == 0 {
			arrivals = nil
		}
		unacked := map[uint64]struct{}{}
		for _, n := range rapid.SliceOfN(rapid.IntRange(0, 59), 0, 5).Draw(t, "unsure") {
			unacked[uint64(n)] = struct{}{}
		}
		s := Sequence{Wanted: rapid.SampledFrom([]Selection{nil, {true, false, false}, {false, true}}).Draw(t, "wanted")}
		arrivals = slices.DeleteFunc(arrivals, func(n int) bool { return !s.Wanted.has(uint64(n)) })
		seen, highest := map[int]bool{}, -1
		duplicates, reordered := 0, 0
		for _, n := range arrivals {
			if first := s.Observe(uint64(n)); first == seen[n] {
				t.Fatalf("%d arrives for the first time: %v", n, first)
			}
			switch {
			case seen[n]:
				duplicates++
			case n < highest:
				reordered++
			}
			seen[n], highest = true, max(highest, n)
		}
		lost := 0
		for n := range sent {
			if _, excused := unacked[uint64(n)]; !excused && !seen[n] && s.Wanted.has(uint64(n)) {
				lost++
			}
		}
		if got := s.Lost(uint64(sent), unacked); got != uint64(lost) || s.Duplicates != uint64(duplicates) ||
			s.Reordered != uint64(reordered) {
			t.Fatalf("lost %d, twice %d, out of order %d; want %d, %d, %d", got, s.Duplicates, s.Reordered, lost, duplicates, reordered)
		}
	})
}

// A huge gap is counted in bounded memory.
func TestSequenceIsBounded(t *testing.T) {
	var s Sequence
	s.Observe(math.MaxUint32)
	if len(s.Holes) != holesMax || s.Lost(math.MaxUint32+1, nil) != math.MaxUint32 {
		t.Errorf("%d holes, %d lost", len(s.Holes), s.Lost(math.MaxUint32+1, nil))
	}
}
