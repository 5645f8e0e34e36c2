package generator

import (
	"fmt"
	"math"
	"testing"

	"pgregory.net/rapid"

	"peregrine/bench/requests"
)

func TestOpaqueFindsItsRequestInAnyOrder(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		capacity := rapid.IntRange(1, 300).Draw(t, "capacity")
		table := newInflight(capacity)
		live := map[int32]int64{}
		var gone []int32
		for i := range int64(rapid.IntRange(1, 2000).Draw(t, "steps")) {
			if table.waiting() != len(live) {
				t.Fatalf("waiting %d, want %d", table.waiting(), len(live))
			}
			if !table.full() && rapid.Bool().Draw(t, "take") {
				opaque := table.add(request{intendedNs: i, sentNs: i + 1})
				if len(fmt.Sprint(opaque)) != requests.OpaqueWidth {
					t.Fatalf("opaque %d does not have %d digits", opaque, requests.OpaqueWidth)
				}
				if _, dup := live[opaque]; dup {
					t.Fatalf("opaque %d is in use", opaque)
				}
				live[opaque] = i
				continue
			}
			for opaque, at := range live { // any one
				r, ok := table.remove(opaque)
				if !ok || r.intendedNs != at || r.sentNs != at+1 {
					t.Fatalf("remove(%d) = %+v %v", opaque, r, ok)
				}
				delete(live, opaque)
				gone = append(gone, opaque)
				break
			}
			if len(gone) > 0 {
				if _, again := live[gone[len(gone)-1]]; !again {
					if _, ok := table.remove(gone[len(gone)-1]); ok {
						t.Fatal("a response counted twice")
					}
				}
			}
		}
	})
}

func TestUnknownOpaquesAreRejected(t *testing.T) {
	table := newInflight(5)
	table.add(request{})
	for _, opaque := range []int32{0, -1, 1, opaqueBase - 1, math.MaxInt32, math.MinInt32, opaqueBase + 7, opaqueBase + 5} {
		if _, ok := table.remove(opaque); ok {
			t.Errorf("took %d", opaque)
		}
	}
}

func (t *inflight) waiting() int { return len(t.slots) - len(t.free) }
