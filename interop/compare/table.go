package main

import (
	"fmt"
	"slices"
	"strings"
)

type column struct {
	title string
	cell  func(result) string
}

// markdown returns the full tables with their explanations and the problems of the runs.
func (rep *report) markdown() string {
	var parts []string
	if len(rep.results) > 0 {
		const legend = "\nBroker CPU per message sent or, with consumers, delivered. The last five columns list "
		parts = append(parts, rep.table()+legend+rep.notes(rep.results))
	}
	if len(rep.neighbours) > 0 {
		const legend = "\nDelivery latency, and its ratio to the control of the same run. Each column lists "
		parts = append(parts, rep.neighbourTable()+legend+rep.notes(rep.neighbours))
	}
	return strings.Join(parts, "\n")
}

// notes names the sides, the conditions and the problems of results.
func (rep *report) notes(results []result) string {
	return fmt.Sprintf("%s.\n%s\n%s", strings.Join(rep.sides, " / "), rep.conditions, rep.problemList("", results))
}

// problemList returns a line that begins with prefix for each result and side with problems. The
// line has only the beginning of their texts; the progress on stderr has the rest.
func (rep *report) problemList(prefix string, results []result) string {
	var notes strings.Builder
	for _, res := range results {
		for i, m := range res.medians {
			if len(m.problems) > 0 {
				fmt.Fprintf(&notes, "%s%s, %s: %.100s.\n", prefix, rep.sides[i], res.title, strings.Join(m.problems, "; "))
			}
		}
	}
	return notes.String()
}

// table returns all figures of all sides.
func (rep *report) table() string {
	var columns []column
	for i := range rep.sides {
		columns = append(columns, rep.cpuColumn(i))
	}
	columns = slices.Concat(columns, rep.apacheRatio(), rep.earlierRatio())
	return render("workload", rep.results, append(columns,
		allSides("delivery p50, ms", func(m sample) float64 { return m.p50 }),
		allSides("p99, ms", func(m sample) float64 { return m.p99 }),
		allSides("thread switches", func(m sample) float64 { return m.switches }),
		allSides("1,000 messages/s", func(m sample) float64 { return m.rate / 1000 }),
		allSides("RssAnon, MiB", func(m sample) float64 { return m.anon })))
}

func (rep *report) cpuColumn(side int) column {
	return column{rep.sides[side] + ", µs", func(res result) string { return figure(res.medians[side].cpu) }}
}

// apacheRatio returns one column, or none if Apache was not measured.
func (rep *report) apacheRatio() []column {
	if rep.sides[0] != apacheName {
		return nil
	}
	return []column{{"ratio", func(res result) string { return "**" + res.ratio() + "**" }}}
}

// earlierRatio returns one column, or none if no earlier build was measured.
func (rep *report) earlierRatio() []column {
	earlier := slices.Index(rep.sides, earlierName)
	if earlier < 0 {
		return nil
	}
	return []column{{"peregrine ÷ earlier", func(res result) string {
		return fmt.Sprintf("%.2f", res.medians[len(res.medians)-1].cpu/res.medians[earlier].cpu)
	}}}
}

func allSides(title string, field func(sample) float64) column {
	return column{title, func(res result) string {
		var values []float64
		for _, m := range res.medians {
			values = append(values, field(m))
		}
		return figures(values...)
	}}
}

// figures returns the text of a cell, which is empty if the row does not measure the values.
func figures(values ...float64) string {
	if slices.Max(values) == 0 {
		return ""
	}
	var texts []string
	for _, v := range values {
		texts = append(texts, figure(v))
	}
	return strings.Join(texts, " / ")
}

func render(heading string, results []result, columns []column) string {
	titles := []string{heading}
	for _, c := range columns {
		titles = append(titles, c.title)
	}
	var lines [][]string
	for _, res := range results {
		cells := []string{res.title}
		for _, c := range columns {
			cells = append(cells, c.cell(res))
		}
		lines = append(lines, cells)
	}
	return markdownTable(titles, lines)
}

// markdownTable aligns all columns but the first to the right.
func markdownTable(titles []string, lines [][]string) string {
	alignments := append([]string{"---"}, slices.Repeat([]string{"---:"}, len(titles)-1)...)
	var table strings.Builder
	for _, cells := range append([][]string{titles, alignments}, lines...) {
		table.WriteString("| " + strings.Join(cells, " | ") + " |\n")
	}
	return table.String()
}
