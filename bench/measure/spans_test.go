package measure

import (
	"slices"
	"testing"

	"peregrine/internal/testutil"
)

func TestOneEventKeepsOneSpan(t *testing.T) {
	var l LongestSpans
	for i := range int64(2 * spansKept) { // each event is longer than the one before
		for from := range int64(20) {
			l.Add(spanOfMs(1000*(i+1)+from, 1000*(i+1)+20+i))
		}
	}
	for i := int64(spansKept); i < 2*spansKept; i++ {
		if want := spanOfMs(1000*(i+1), 1000*(i+1)+20+i); !slices.Contains(l[:], want) {
			t.Errorf("%v lacks %v", l, want)
		}
	}
	testutil.Equal(t, "allocations", testing.AllocsPerRun(10, func() { l.Add(spanOfMs(0, 900)) }), 0)
}

func spanOfMs(from, to int64) Span { return Span{from * 1e6, to * 1e6} }
