package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	benchreport "peregrine/bench/report"
)

// drawsFile gets a line with a drawResult as soon as a draw has ended.
const drawsFile = "results.jsonl"

type drawResult struct {
	Number   int
	Began    time.Time
	Workload string
	Sides    []sideResult // the new build is the last
}

type sideResult struct {
	Name   string
	Median sample // with the highest RssAnon and all problems
	Runs   []sample
}

func (res *sideResult) summarize(name string, failure error) {
	res.Name = name
	res.Median = medianOf(res.Runs)
	for _, m := range res.Runs {
		res.Median.anon = max(res.Median.anon, m.anon)
	}
	if failure != nil {
		res.Median.problems = append(res.Median.problems, fmt.Sprintf("%.300s", strings.ReplaceAll(failure.Error(), "\n", "; ")))
	}
}

func (res drawResult) hasFailed() bool {
	return slices.ContainsFunc(res.Sides, func(s sideResult) bool { return len(s.Median.problems) > 0 })
}

// advantage returns how many times better than another side the new build is in one of
// sample.fields, or 0 if either side has no figure.
func advantage(own, other sample, field string) float64 {
	a, b := *own.fields()[field], *other.fields()[field]
	switch {
	case a == 0 || b == 0:
		return 0
	case field == "rate":
		return a / b
	}
	return b / a
}

func (res drawResult) advantage(side int, field string) float64 {
	return advantage(res.Sides[len(res.Sides)-1].Median, res.Sides[side].Median, field)
}

// rank grows with the ratio to the rate of the first side, and is negative for a failed draw.
func (res drawResult) rank() float64 {
	if res.hasFailed() {
		return -1 / (1 + res.advantage(0, "rate"))
	}
	return res.advantage(0, "rate")
}

type drawsReport struct {
	flags   string // those that a repetition needs, each followed by a space
	results []drawResult
}

func (rep *drawsReport) failedDraws() int {
	return len(slices.DeleteFunc(slices.Clone(rep.results), func(res drawResult) bool { return !res.hasFailed() }))
}

func (rep *drawsReport) failure() error {
	if failed := rep.failedDraws(); failed > 0 {
		return fmt.Errorf("%d of %d draws failed", failed, len(rep.results))
	}
	return nil
}

func (rep *drawsReport) worstFirst() []drawResult {
	byRank := func(a, b drawResult) int { return cmp.Compare(a.rank(), b.rank()) }
	return slices.SortedStableFunc(slices.Values(rep.results), byRank)
}

func (res drawResult) title() string {
	if res.hasFailed() {
		return fmt.Sprint(res.Number, " **failed**")
	}
	return fmt.Sprint(res.Number)
}

func (rep *drawsReport) rows() (rows []result) {
	for _, res := range rep.worstFirst() {
		shown := result{row: &row{title: res.title()}}
		for _, s := range res.Sides {
			shown.medians = append(shown.medians, s.Median)
		}
		rows = append(rows, shown)
	}
	return rows
}

func (rep *drawsReport) sideNames() (names []string) {
	for _, s := range rep.results[0].Sides {
		names = append(names, s.Name)
	}
	return names
}

func (rep *drawsReport) markdown() string {
	if len(rep.results) == 0 {
		return ""
	}
	var commands string
	for _, res := range rep.worstFirst() {
		commands += fmt.Sprintf("- %s: `make bench NAME=draws ARGS='%s--rounds 5 --workload %s'`\n", res.title(), rep.flags, res.Workload)
		for _, s := range res.Sides {
			if s.Median.jit >= warmJITShare {
				commands += fmt.Sprintf("  - %s was not warm, so the ratios are too good; raise --warm (JIT: %.0f %% of its CPU)\n",
					s.Name, 100*s.Median.jit)
			}
			if len(s.Median.problems) > 0 {
				commands += fmt.Sprintf("  - %s: %s\n", s.Name, strings.Join(s.Median.problems, "; "))
			}
		}
	}
	names := rep.sideNames()
	others := names[:len(names)-1]
	legend := "Cells list " + strings.Join(names, " / ") + ". A ratio above 1 means that peregrine is better. The worst draw is first.\n"
	return strings.Join([]string{legend, render("draw", rep.rows(), drawColumns(others)), commands, rep.summary(others)}, "\n")
}

func drawColumns(others []string) []column {
	withRatios := func(title string, format func(float64) string, field string) []column {
		columns := []column{fieldColumn(title, format, field)}
		for side, name := range others {
			columns = append(columns, column{"to " + name, func(res result) string {
				return figures(advantage(res.own(), res.medians[side], field))
			}})
		}
		return columns
	}
	return slices.Concat(withRatios("messages/s", grouped, "rate"), withRatios("CPU per message, µs", figure, "cpu"),
		withRatios("p50, ms", figure, "p50"),
		[]column{fieldColumn("control", figure, "controlP50"), fieldColumn("÷ control", figure, "p50Ratio")},
		withRatios("p99, ms", figure, "p99"),
		[]column{fieldColumn("control", figure, "controlP99"), fieldColumn("÷ control", figure, "p99Ratio"),
			fieldColumn("peak RssAnon, MiB", grouped, "anon"), fieldColumn("seconds", figure, "seconds")})
}

// advantages returns the ratios to another side, for the draws in which both sides have a rate.
func (rep *drawsReport) advantages(side int) (rates, cpus []float64) {
	for _, res := range rep.results {
		if rate := res.advantage(side, "rate"); rate > 0 {
			rates = append(rates, rate)
			cpus = append(cpus, res.advantage(side, "cpu"))
		}
	}
	return rates, cpus
}

func (rep *drawsReport) summary(others []string) (text string) {
	for side, name := range others {
		if rates, cpus := rep.advantages(side); len(rates) > 0 {
			text += fmt.Sprintf(
				"Against %s, in the %d of %d draws with figures: worst rate ratio %.2f, median %.2f; median CPU ratio %.2f.\n",
				name, len(rates), len(rep.results), slices.Min(rates), benchreport.Median(rates), benchreport.Median(cpus))
		}
	}
	if err := rep.failure(); err != nil {
		text += fmt.Sprintf("**%v.**\n", err)
	}
	return text
}
