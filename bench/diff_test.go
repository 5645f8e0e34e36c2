package bench

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/bench/report"
	"peregrine/internal/exit"
)

// saveResult writes a result of `bench send` with a round for each rate.
func saveResult(t *testing.T, release string, size int, rates ...float64) string {
	var all report.Runs
	for _, rate := range rates {
		c := report.Conditions{Command: "send", Connections: 1, BodyBytes: size, Brokers: []report.Broker{{Version: release}}}
		all.Rounds = append(all.Rounds, &report.Report{Conditions: c, Rate: rate,
			Service: &report.Latency{Count: 1, P50Ns: 5, MaxNs: int64(rate)}})
	}
	all.Spread = report.Spreads(all.Rounds)
	content, _ := json.Marshal(&all)
	file := filepath.Join(t.TempDir(), "result.json")
	if err := os.WriteFile(file, content, 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

func TestDiffFailsOnlyForASlowdownBeyondNoiseAndThreshold(t *testing.T) {
	before := saveResult(t, "peregrine 0.7.0", 128, 1000, 1010, 990, 1020, 980)
	for _, c := range []struct {
		size  int
		rates []float64
		code  int
		want  string
	}{
		{128, []float64{1000, 1010, 990, 1020, 980}, exit.OK, "within the noise"},
		{128, []float64{700, 710, 690, 720, 680}, exit.Failed, "messages/s acknowledged is worse by 43 %"},
		{128, []float64{700, 710, 690, 1100, 680}, exit.OK, "within the noise"},
		{128, []float64{900, 910, 890, 920, 880}, exit.OK, "worse, within the threshold"},
		{128, []float64{2000, 2010, 1990, 2020, 1980}, exit.OK, "better"},
		{128, []float64{700, 700, 700, 700}, exit.Usage, "--rounds 5 or more"},
		{256, []float64{700, 710, 690, 720, 680}, exit.Usage, "the workloads differ"},
	} {
		var out strings.Builder
		code := runBench([]string{"diff", before, saveResult(t, "peregrine 0.8.0", c.size, c.rates...)}, &out, &out)
		namesReleases := strings.Contains(out.String(), "peregrine 0.7.0") && strings.Contains(out.String(), "peregrine 0.8.0")
		if code != c.code || !strings.Contains(out.String(), c.want) || namesReleases != (code != exit.Usage) {
			t.Errorf("%v: exit code %d, want %d and %q:\n%s", c.rates, code, c.code, c.want, &out)
		}
	}
}

func TestLatencyWithinTheMachinesJitterIsNoRegression(t *testing.T) {
	figures := func(p99, jitter float64) []report.Spread {
		return []report.Spread{{Name: "a: delivery p99", Values: []float64{p99, p99 + 1, p99 + 2, p99 + 3, p99 + 4}},
			{Name: "a: " + report.JitterFigure, Values: []float64{jitter}}}
	}
	for jitter, want := range map[float64]string{10: regression, 600: "within the machine's jitter"} {
		changes := changesOf(figures(1000, 10), figures(1500, jitter))
		if len(changes) != 1 || changes[0].verdict(0.2) != want {
			t.Errorf("with a jitter of %v: %+v, want %s", jitter, changes, want)
		}
	}
}
