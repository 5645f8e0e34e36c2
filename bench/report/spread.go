package report

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode"

	"github.com/jedib0t/go-pretty/v6/table"
)

const (
	CPUFigure    = "broker CPU per message"
	JitterFigure = "generator lag p99"
)

// figures returns the metrics by which runs are compared, as far as this run has them. Each Spread
// has a single value.
func (rep *Report) figures() (all []Spread) {
	rate := func(v float64) string { return Count(int64(v)) }
	nanoseconds := func(v float64) string { return Duration(int64(v)) }
	add := func(name string, value float64, show func(float64) string) {
		all = append(all, SpreadOf(name, []float64{value}, show))
	}
	if rep.Conditions.Connections > 0 {
		add("messages/s acknowledged", rep.Rate, rate)
	}
	if rep.Consume != nil {
		add("messages/s received", rep.Consume.Rate, rate)
	}
	if rep.CPUPerMessage() > 0 {
		add(CPUFigure, rep.CPUPerMessage(), nanoseconds)
	}
	for _, l := range rep.latencies() {
		if l.Count > 0 {
			add(l.name+" p50", float64(l.P50Ns), nanoseconds)
			add(l.name+" p99", float64(l.P99Ns), nanoseconds)
			add(l.name+" p99.9", float64(l.P999Ns), nanoseconds)
			add(l.name+" max", float64(l.MaxNs), nanoseconds)
		}
	}
	add("cores of the generator", rep.GeneratorCores, ThreeDigits)
	return all
}

// Spread summarizes one metric over several runs.
type Spread struct {
	Name   string    `json:"name"`
	Values []float64 `json:"values"` // in the order of the runs; times in nanoseconds
	Median float64   `json:"median"`
	Min    float64   `json:"min"`
	Max    float64   `json:"max"`

	Show func(float64) string `json:"-"`
}

func SpreadOf(name string, values []float64, show func(float64) string) Spread {
	return Spread{Name: name, Values: values, Median: Median(values), Min: slices.Min(values), Max: slices.Max(values), Show: show}
}

// Median returns the median of values, or 0 if there are none. It does not modify values.
func Median(values []float64) float64 {
	if len(values) == 0 {
		return 0
	}
	sorted := slices.Sorted(slices.Values(values))
	n := len(sorted)
	return (sorted[(n-1)/2] + sorted[n/2]) / 2
}

// measured is the result of one run.
type measured interface{ figures() []Spread }

// Spreads summarizes the metrics present in all reports.
func Spreads[R measured](reports []R) (all []Spread) {
	values := map[string][]float64{}
	for _, r := range reports {
		for _, f := range r.figures() {
			values[f.Name] = append(values[f.Name], f.Median)
			if len(values[f.Name]) == len(reports) {
				all = append(all, SpreadOf(f.Name, values[f.Name], f.Show))
			}
		}
	}
	return all
}

// Runs holds repeated runs of one workload.
type Runs struct {
	Rounds []*Report `json:"rounds"`
	Spread []Spread  `json:"spread"`
}

func (rs *Runs) table() table.Writer { return spreadTable(len(rs.Rounds), rs.Spread) }

func spreadTable(rounds int, figures []Spread) table.Writer {
	t := NewTable(fmt.Sprintf("%d runs", rounds), "median", "min", "max")
	for _, s := range figures {
		t.AppendRow(table.Row{s.Name, s.Show(s.Median), s.Show(s.Min), s.Show(s.Max)})
	}
	RightAlign(t, 2, 4)
	return t
}

// Failures returns the failures of all runs, prefixed with the run number.
func (rs *Runs) Failures() (all []string) {
	for i, r := range rs.Rounds {
		for _, s := range r.Failures {
			all = append(all, fmt.Sprintf("run %d: %s", i+1, s))
		}
	}
	return all
}

func (rs *Runs) Write(w io.Writer, markdown bool) {
	if len(rs.Rounds) == 1 {
		rs.Rounds[0].Write(w, markdown)
		return
	}
	rs.Rounds[0].WriteConditions(w)
	fmt.Fprintln(w, Render(rs.table(), markdown))
	Problems(rs.Rounds[0].Caveat(), Warnings(rs.Rounds), rs.Failures()).Write(w)
}

// Warnings merges the reports' warnings, dropping those that differ only from their first number
// on.
func Warnings(reports []*Report) (all []string) {
	seen := map[string]bool{}
	for _, r := range reports {
		for _, s := range r.Warnings {
			kind := s
			if i := strings.IndexFunc(s, unicode.IsDigit); i >= 0 {
				kind = s[:i]
			}
			if !seen[kind] {
				seen[kind] = true
				all = append(all, s)
			}
		}
	}
	return all
}
