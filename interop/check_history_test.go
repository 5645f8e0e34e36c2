package interop

import (
	"slices"
	"strings"
	"testing"
	"time"
)

func TestHistoryChecker(t *testing.T) {
	for want, spoil := range map[string]func(h *history, log []placement) []placement{
		"":                           func(_ *history, log []placement) []placement { return log },
		"acknowledged message lost":  func(_ *history, log []placement) []placement { return log[:2] },
		"acknowledged message moved": func(h *history, log []placement) []placement { h.acked[0].offset++; return log },
		"from a deposed master":      func(h *history, log []placement) []placement { h.acked[2].id, h.acked[2].store = 9, 1; return log },
		"consumed message truncated": func(h *history, log []placement) []placement { h.acked = nil; return log[:2] },
		"truncated or changed":       func(h *history, log []placement) []placement { h.consumed[1].id = 9; return log },
		"queue offset shared":        func(_ *history, log []placement) []placement { return append(log, placement{4, 0, 2, 300, 2}) },
		"stored twice":               func(_ *history, log []placement) []placement { return append(log, placement{3, 0, 3, 300, 2}) },
		"out of order":               func(h *history, log []placement) []placement { h.acked[1].began = time.Unix(9, 0); return log },
	} {
		log := []placement{{1, 0, 0, 0, 1}, {2, 0, 1, 100, 1}, {3, 0, 2, 200, 2}}
		h := &history{consumed: slices.Clone(log)}
		for i, p := range log {
			h.acked = append(h.acked, acknowledgement{p, time.Unix(int64(i), 0), time.Unix(int64(i+2), 0)})
		}
		if n := failovers(log); n != 1 {
			t.Fatalf("%d failovers", n)
		}
		if got := strings.Join(h.check(spoil(h, log)), "\n"); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("want %q, got %q", want, got)
		}
	}
}
