package interop

import (
	"strings"
	"testing"
)

func TestCutsHistoryRules(t *testing.T) {
	for want, violate := range map[string]func(CutsHistory){
		"":                              func(CutsHistory) {},
		"has not arrived":               func(h CutsHistory) { h[3].ID = "a" },
		"a has arrived after":           func(h CutsHistory) { h[0].AtMs = -100_000 },
		"b has overtaken a":             func(h CutsHistory) { h[3].From = 5 },
		"B works on a while A works on": func(h CutsHistory) { h[4].From = 35 },
	} {
		h := CutsHistory{
			{E: "sent", ID: "a", Queue: new(0)},
			{E: "sent", ID: "b", Queue: new(0)},
			{E: "finished", By: "A", ID: "a", From: 10, AtMs: 20},
			{E: "finished", By: "A", ID: "b", From: 30, AtMs: 40},
			{E: "finished", By: "B", ID: "a", From: 40, AtMs: 50},
		}
		violate(h)
		if got := strings.Join(h.Check(), "\n"); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("found %q, want %q", got, want)
		}
	}
}
