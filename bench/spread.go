package bench

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode"

	"github.com/jedib0t/go-pretty/v6/table"
)

const (
	cpuFigure    = "broker CPU per message"
	jitterFigure = "generator lag p99"
)

// figures returns the metrics by which runs are compared, as far as this run has them. Each Spread
// has a single value.
func (rep *Report) figures() (all []Spread) {
	rate := func(v float64) string { return grouped(int64(v)) }
	nanoseconds := func(v float64) string { return short(int64(v)) }
	add := func(name string, value float64, show func(float64) string) {
		all = append(all, spreadOf(name, []float64{value}, show))
	}
	if rep.Conditions.Connections > 0 {
		add("messages/s acknowledged", rep.Rate, rate)
	}
	if rep.Consume != nil {
		add("messages/s received", rep.Consume.Rate, rate)
	}
	if rep.cpuPerMessage() > 0 {
		add(cpuFigure, rep.cpuPerMessage(), nanoseconds)
	}
	for _, l := range rep.latencies() {
		if l.Count > 0 {
			add(l.name+" p50", float64(l.P50Ns), nanoseconds)
			add(l.name+" p99", float64(l.P99Ns), nanoseconds)
			add(l.name+" p99.9", float64(l.P999Ns), nanoseconds)
			add(l.name+" max", float64(l.MaxNs), nanoseconds)
		}
	}
	add("cores of the generator", rep.GeneratorCores, digits3)
	return all
}

// Spread summarizes one metric over several runs.
type Spread struct {
	Name   string    `json:"name"`
	Values []float64 `json:"values"` // in the order of the runs; times in nanoseconds
	Median float64   `json:"median"`
	Min    float64   `json:"min"`
	Max    float64   `json:"max"`

	show func(float64) string
}

func spreadOf(name string, values []float64, show func(float64) string) Spread {
	return Spread{Name: name, Values: values, Median: Median(values), Min: slices.Min(values), Max: slices.Max(values), show: show}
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

// spreads summarizes the metrics present in all reports.
func spreads[R measured](reports []R) (all []Spread) {
	values := map[string][]float64{}
	for _, r := range reports {
		for _, f := range r.figures() {
			values[f.Name] = append(values[f.Name], f.Median)
			if len(values[f.Name]) == len(reports) {
				all = append(all, spreadOf(f.Name, values[f.Name], f.show))
			}
		}
	}
	return all
}

// runs holds repeated runs of one workload.
type runs struct {
	Rounds []*Report `json:"rounds"`
	Spread []Spread  `json:"spread"`
}

func (rs *runs) table() table.Writer { return spreadTable(len(rs.Rounds), rs.Spread) }

func spreadTable(rounds int, figures []Spread) table.Writer {
	t := newTable(fmt.Sprintf("%d runs", rounds), "median", "min", "max")
	for _, s := range figures {
		t.AppendRow(table.Row{s.Name, s.show(s.Median), s.show(s.Min), s.show(s.Max)})
	}
	rightAlign(t, 2, 4)
	return t
}

// failures returns the failures of all runs, prefixed with the run number.
func (rs *runs) failures() (all []string) {
	for i, r := range rs.Rounds {
		for _, s := range r.Failures {
			all = append(all, fmt.Sprintf("run %d: %s", i+1, s))
		}
	}
	return all
}

func (rs *runs) write(w io.Writer, markdown bool) {
	if len(rs.Rounds) == 1 {
		rs.Rounds[0].write(w, markdown)
		return
	}
	rs.Rounds[0].writeConditions(w)
	fmt.Fprintln(w, render(rs.table(), markdown))
	problems(rs.Rounds[0].caveat(), warnings(rs.Rounds), rs.failures()).write(w)
}

// warnings merges the reports' warnings, dropping those that differ only from their first number
// on.
func warnings(reports []*Report) (all []string) {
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
