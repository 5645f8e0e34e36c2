package bench

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"
	"golang.org/x/perf/benchmath"

	"peregrine/bench/report"
)

const (
	// alpha is how often noise may pass for a change of one figure. A comparison has many figures,
	// so the usual 5 % would fail too many builds.
	alpha = 0.01
	// savedRoundsMin is the fewest rounds on each side with which the test can get below alpha.
	savedRoundsMin = 5
)

// savedResult is what a comparison reads of the JSON report of several rounds.
type savedResult struct {
	Rounds []struct {
		Conditions report.Conditions `json:"conditions"`
		Streams    []struct {
			Conditions report.Conditions `json:"conditions"`
		} `json:"streams"`
		Failures []string `json:"failures"`
	} `json:"rounds"`
	Spread []report.Spread `json:"spread"`

	file string
}

func readResult(file string) (*savedResult, error) {
	content, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	r := &savedResult{file: file}
	if err := json.Unmarshal(content, r); err != nil {
		return nil, fmt.Errorf("%s is no result of bench: %w; save one with --json-file", file, err)
	}
	isIncomplete := func(s report.Spread) bool { return len(s.Values) < savedRoundsMin }
	if len(r.Rounds) < savedRoundsMin || len(r.Spread) == 0 || slices.ContainsFunc(r.Spread, isIncomplete) {
		return nil, fmt.Errorf("%s has too few rounds to tell a change from noise; save a result with --rounds %d or more", file,
			savedRoundsMin)
	}
	return r, nil
}

// workload describes each stream, and is equal for results that can be compared.
func (r *savedResult) workload() (streams []string) {
	describe := func(c *report.Conditions) { streams = append(streams, c.Title()+"; "+c.Details) }
	for _, s := range r.Rounds[0].Streams {
		describe(&s.Conditions)
	}
	if streams == nil {
		describe(&r.Rounds[0].Conditions)
	}
	return streams
}

func (r *savedResult) describe(side string, all *report.Statements) {
	c := &r.Rounds[0].Conditions
	all.Add("%s: %s, %d rounds from %s, on %s", side, r.file, len(r.Rounds), c.Time.Format(time.DateTime), c.Machine)
	for _, b := range c.Brokers {
		all.Add("%s broker: %s", side, b)
	}
	for i, round := range r.Rounds {
		if len(round.Failures) > 0 {
			all.Add("warning: run %d of %s has failed: %s", i+1, r.file, round.Failures[0])
			break
		}
	}
}

// Change compares the medians of one figure in two saved results.
type Change struct {
	Name   string  `json:"name"`
	Before float64 `json:"before"`
	After  float64 `json:"after"`
	P      float64 `json:"p"` // the chance that noise alone would give such a difference
	// Slowdown is the share by which a time has grown, or by which the time for each message of a
	// rate has grown. It is negative for an improvement.
	Slowdown float64 `json:"slowdown"`
	// Jitter is, for a latency, the p99 of the time by which the machine has delayed the generator
	// itself. The machine has delayed the broker too, so a smaller change says nothing.
	Jitter float64 `json:"jitter,omitempty"`
}

func isRate(figure string) bool { return strings.Contains(figure, "messages/s") }

// isCompared leaves out the figures of the generator, and the tails that a few messages decide.
func isCompared(figure string) bool {
	isLatency := strings.HasSuffix(figure, " p50") || strings.HasSuffix(figure, " p99")
	return isRate(figure) || figure == report.CPUFigure || (isLatency && !strings.Contains(figure, "generator lag"))
}

// changesOf compares the figures that both results have.
func changesOf(before, after []report.Spread) (all []Change) {
	for _, b := range before {
		i := slices.IndexFunc(after, func(a report.Spread) bool { return a.Name == b.Name })
		if i < 0 || !isCompared(b.Name) {
			continue
		}
		c := Change{Name: b.Name, Before: report.Median(b.Values), After: report.Median(after[i].Values)}
		sample := func(s report.Spread) *benchmath.Sample {
			return benchmath.NewSample(slices.Clone(s.Values), &benchmath.DefaultThresholds)
		}
		c.P = benchmath.AssumeNothing.Compare(sample(b), sample(after[i])).P
		c.Slowdown = c.After/max(c.Before, 1) - 1
		if isRate(c.Name) {
			c.Slowdown = c.Before/max(c.After, 1) - 1
		}
		if !isRate(c.Name) && c.Name != report.CPUFigure {
			c.Jitter = max(jitterOf(before), jitterOf(after))
		}
		all = append(all, c)
	}
	return all
}

func jitterOf(figures []report.Spread) (ns float64) {
	for _, f := range figures {
		if strings.HasSuffix(f.Name, report.JitterFigure) {
			ns = max(ns, report.Median(f.Values))
		}
	}
	return ns
}

func (c Change) verdict(threshold float64) string {
	switch {
	case c.P >= alpha:
		return "within the noise"
	case math.Abs(c.After-c.Before) < c.Jitter:
		return "within the machine's jitter"
	case c.Slowdown > threshold:
		return regression
	case c.Slowdown > 0:
		return "worse, within the threshold"
	}
	return "better"
}

const regression = "WORSE"

// difference is the result of `bench diff`.
type difference struct {
	Workload string   `json:"workload"`
	Facts    []string `json:"facts"`
	Changes  []Change `json:"changes"`
	Failures []string `json:"failures,omitempty"`

	threshold float64
}

func diffCommand() *cobra.Command {
	thresholdPercent := 20.0
	var out outputs
	cmd := &cobra.Command{
		Use:   "diff BEFORE.json AFTER.json",
		Short: "Compare two saved results, and fail if the second is worse",
		Long: fmt.Sprintf("Compare two results of one workload, each saved with --rounds %d or more and --json-file.\n"+
			"The exit code is 1 if a figure has become worse by more than the threshold, and noise does not explain that.", savedRoundsMin),
	}
	cmd.Flags().Float64Var(&thresholdPercent, "threshold", thresholdPercent, "the slowdown, in percent, that is still accepted")
	out.flags(cmd.Flags())
	return withArguments(cmd, func(_ context.Context, files []string, stdout, stderr io.Writer) error {
		if len(files) != 2 || !(thresholdPercent >= 0) {
			return usageErrorf("expected two files, and a --threshold of 0 or more (see --help)")
		}
		d, err := differenceOf(files[0], files[1], thresholdPercent/100)
		if err != nil {
			return usageErrorf("%v", err)
		}
		return cmp.Or(out.write(stdout, stderr, d.write, d, d.page), failIf(len(d.Failures) > 0))
	})
}

func differenceOf(beforeFile, afterFile string, threshold float64) (*difference, error) {
	before, err := readResult(beforeFile)
	if err != nil {
		return nil, err
	}
	after, err := readResult(afterFile)
	if err != nil {
		return nil, err
	}
	d := &difference{Workload: before.Rounds[0].Conditions.Command, Changes: changesOf(before.Spread, after.Spread), threshold: threshold}
	if a, b := before.workload(), after.workload(); !slices.Equal(a, b) {
		return nil, fmt.Errorf("the workloads differ; %s has %q, and %s has %q", beforeFile, a, afterFile, b)
	}
	var facts report.Statements
	before.describe("before", &facts)
	after.describe("after", &facts)
	d.Facts = facts
	for _, c := range d.Changes {
		if c.verdict(threshold) == regression {
			d.Failures = append(d.Failures, fmt.Sprintf("%s is worse by %s, and the threshold is %s", c.Name, report.Percent(c.Slowdown),
				report.Percent(threshold)))
		}
	}
	return d, nil
}

func (d *difference) table() table.Writer {
	t := report.NewTable("medians", "before", "after", "slowdown", "p", "")
	for _, c := range d.Changes {
		show := func(v float64) string { return report.Duration(int64(v)) }
		if isRate(c.Name) {
			show = func(v float64) string { return report.Count(int64(v)) }
		}
		t.AppendRow(table.Row{c.Name, show(c.Before), show(c.After), fmt.Sprintf("%+.0f %%", 100*c.Slowdown), fmt.Sprintf("%.3f", c.P),
			c.verdict(d.threshold)})
	}
	report.RightAlign(t, 2, 5)
	return t
}

func (d *difference) write(w io.Writer, markdown bool) {
	fmt.Fprintf(w, "%s\n\n", d.Workload)
	report.Statements(d.Facts).Write(w)
	fmt.Fprintf(w, "\n%s\n\n", report.Render(d.table(), markdown))
	report.Problems("", nil, d.Failures).Write(w)
}

func (d *difference) page() *report.Page {
	p := &report.Page{Title: "Two saved results", Load: d.Workload, Facts: d.Facts, Failures: d.Failures}
	p.Add(d.table())
	return p
}
