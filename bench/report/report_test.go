package report

import (
	"strings"
	"testing"
	"time"

	"peregrine/bench/cpuprofile"
)

// The headline shows medians.
func TestHeadlineOfSeveralRuns(t *testing.T) {
	var rounds []*Report
	for _, rate := range []float64{300, 100, 200} {
		rounds = append(rounds, &Report{Conditions: Conditions{Connections: 1}, Rate: rate, Service: &Latency{}})
	}
	if got := Headline(rounds); len(got) != 1 || got[0] != (pageFigure{"median messages/s acknowledged", "200"}) {
		t.Errorf("%+v", got)
	}
}

func TestNumberFormatting(t *testing.T) {
	for ns, want := range map[int64]string{7: "7 ns", 1500: "1.50 us", 31_400: "31.4 us", 999_000: "999 us", 12_800_000: "12.8 ms",
		1_050_000_000: "1.05 s"} {
		if got := Duration(ns); got != want {
			t.Errorf("short(%d) = %q, want %q", ns, got, want)
		}
	}
	for n, want := range map[int64]string{0: "0", 999: "999", 1000: "1,000", -1234567: "-1,234,567"} {
		if got := Count(n); got != want {
			t.Errorf("grouped(%d) = %q, want %q", n, got, want)
		}
	}
}

func TestCostsWithFewSamplesAreNotPrinted(t *testing.T) {
	top := []cpuprofile.Cost{{Function: "often", Share: 10.0 / 34}, {Function: "once", Share: 1.0 / 34}}
	rep := &Report{Profile: &cpuprofile.Profile{Sampled: 340 * time.Millisecond, Top: top}}
	text := rep.costTable().Render()
	if !strings.Contains(text, "often") || strings.Contains(text, "once") || !strings.Contains(text, "too few samples") {
		t.Errorf("the table is:\n%s", text)
	}
}
