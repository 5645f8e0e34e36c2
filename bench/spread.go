package bench

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode"

	"github.com/jedib0t/go-pretty/v6/table"
)

// figure is a metric by which runs are compared.
type figure struct {
	name  string
	value func(*Report) (v float64, ok bool)
	show  func(float64) string
}

const cpuFigure = "broker CPU per message"

// figures returns all metrics. Not every run has each of them.
func figures() []figure {
	rate := func(v float64) string { return grouped(int64(v)) }
	nanoseconds := func(v float64) string { return short(int64(v)) }
	all := []figure{
		{"messages/s acknowledged", func(r *Report) (float64, bool) { return r.Rate, r.Conditions.Connections > 0 }, rate},
		{"messages/s received", func(r *Report) (float64, bool) {
			if r.Consume == nil {
				return 0, false
			}
			return r.Consume.Rate, true
		}, rate},
		{cpuFigure, func(r *Report) (float64, bool) { return r.cpuPerMessage(), r.cpuPerMessage() > 0 }, nanoseconds},
	}
	for _, kind := range []struct {
		name string
		of   func(*Report) *Latency
	}{
		{"response", func(r *Report) *Latency { return r.Response }},
		{"service", func(r *Report) *Latency {
			if r.Conditions.Connections == 0 {
				return nil
			}
			return r.Service
		}},
		{"delivery", func(r *Report) *Latency {
			if r.Consume == nil {
				return nil
			}
			return r.Consume.Delivery
		}},
		{"pull", func(r *Report) *Latency {
			if r.Consume == nil {
				return nil
			}
			return r.Consume.Pull
		}},
		{"generator lag", func(r *Report) *Latency { return r.GeneratorLag }},
	} {
		for _, at := range []struct {
			name string
			of   func(*Latency) int64
		}{
			{"p50", func(l *Latency) int64 { return l.P50Ns }}, {"p99", func(l *Latency) int64 { return l.P99Ns }},
			{"p99.9", func(l *Latency) int64 { return l.P999Ns }}, {"max", func(l *Latency) int64 { return l.MaxNs }},
		} {
			all = append(all, figure{kind.name + " " + at.name, func(r *Report) (float64, bool) {
				l := kind.of(r)
				if l == nil || l.Count == 0 {
					return 0, false
				}
				return float64(at.of(l)), true
			}, nanoseconds})
		}
	}
	return append(all, figure{"cores of the generator", func(r *Report) (float64, bool) { return r.GeneratorCores, true }, digits3})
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

// spreads summarizes the metrics present in all reports.
func spreads(reports []*Report) (all []Spread) {
	for _, f := range figures() {
		var values []float64
		for _, r := range reports {
			if v, ok := f.value(r); ok {
				values = append(values, v)
			}
		}
		if len(values) == len(reports) {
			all = append(all, spreadOf(f.name, values, f.show))
		}
	}
	return all
}

// runs holds repeated runs of one workload.
type runs struct {
	Rounds []*Report `json:"rounds"`
	Spread []Spread  `json:"spread"`
}

func (rs *runs) table() table.Writer {
	t := newTable(fmt.Sprintf("%d runs", len(rs.Rounds)), "median", "min", "max")
	for _, s := range rs.Spread {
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
