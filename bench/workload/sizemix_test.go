package workload

import (
	"strings"
	"testing"
)

func TestSizeMixFollowsWeights(t *testing.T) {
	var m SizeMix
	if err := m.Set("128:70,1024:25,4096:5"); err != nil || m.String() != "128:70,1024:25,4096:5" {
		t.Fatal(m, err)
	}
	counts := map[uint8]int{}
	last, gap := 0, 0
	for i, kind := range m.Order() {
		if counts[kind]++; kind == 2 {
			last, gap = i, max(gap, i-last)
		}
	}
	if counts[0] != 70 || counts[1] != 25 || counts[2] != 5 || gap > 25 {
		t.Errorf("%v, up to %d messages between the large ones", counts, gap)
	}
	for _, bad := range []string{"", "128", "128:0", "0:1", "x:1", "128:1,", "5000000:1", "128:1001", strings.Repeat("1:1,", 16) + "1:1"} {
		if err := m.Set(bad); err == nil {
			t.Errorf("took %q", bad)
		}
	}
}
