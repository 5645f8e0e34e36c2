package interop

import (
	"slices"
	"strings"
	"testing"
	"time"
)

func TestHistoryChecker(t *testing.T) {
	for want, spoil := range map[string]func(h *History, log []Placement) []Placement{
		"":                           func(_ *History, log []Placement) []Placement { return log },
		"acknowledged message lost":  func(_ *History, log []Placement) []Placement { return log[:2] },
		"acknowledged message moved": func(h *History, log []Placement) []Placement { h.Acked[0].offset++; return log },
		"from a deposed master":      func(h *History, log []Placement) []Placement { h.Acked[2].id, h.Acked[2].store = 9, 1; return log },
		"consumed message truncated": func(h *History, log []Placement) []Placement { h.Acked = nil; return log[:2] },
		"truncated or changed":       func(h *History, log []Placement) []Placement { h.Consumed[1].id = 9; return log },
		"queue offset shared":        func(_ *History, log []Placement) []Placement { return append(log, Placement{4, 0, 2, 300, 2}) },
		"stored twice":               func(_ *History, log []Placement) []Placement { return append(log, Placement{3, 0, 3, 300, 2}) },
		"out of order":               func(h *History, log []Placement) []Placement { h.Acked[1].began = time.Unix(9, 0); return log },
	} {
		log := []Placement{{1, 0, 0, 0, 1}, {2, 0, 1, 100, 1}, {3, 0, 2, 200, 2}}
		h := &History{Consumed: slices.Clone(log)}
		for i, p := range log {
			h.Acked = append(h.Acked, Acknowledgement{p, time.Unix(int64(i), 0), time.Unix(int64(i+2), 0)})
		}
		if n := CountFailovers(log); n != 1 {
			t.Fatalf("%d failovers", n)
		}
		if got := strings.Join(h.Check(spoil(h, log)), "\n"); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("want %q, got %q", want, got)
		}
	}
}
