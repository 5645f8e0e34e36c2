package main

import (
	"bytes"
	"fmt"
	"html"
	"math"
	"slices"
	"strconv"

	benchreport "peregrine/bench/report"
)

// report holds the medians of the rows. peregrine is the last side.
type report struct {
	conditions string
	sides      []string
	results    []result
	neighbours []result // the rows that measure latency against a control, and not CPU
}

type result struct {
	*row
	medians []sample // by side, with the problems of all rounds
}

// resultOf summarizes a row's samples, which are by side and round.
func resultOf(r *row, samples [][]sample) result {
	res := result{row: r}
	for _, rounds := range samples {
		res.medians = append(res.medians, medianOf(rounds))
	}
	return res
}

// add records a row's samples, by side and round, at its place in rows.
func (rep *report) add(r *row, samples [][]sample) {
	table := &rep.results
	if r.hasNeighbour() {
		table = &rep.neighbours
	}
	*table = append(*table, resultOf(r, samples))
	slices.SortFunc(*table, func(a, b result) int { return slices.Index(rows, a.row) - slices.Index(rows, b.row) })
}

func medianOf(rounds []sample) (m sample) {
	for name, median := range m.fields() {
		var values []float64
		for _, round := range rounds {
			values = append(values, *round.fields()[name])
		}
		*median = benchreport.Median(values)
	}
	for _, round := range rounds {
		m.addProblems(round)
	}
	return m
}

// cpuRatio returns the CPU of the first side as a multiple of peregrine's.
func (res result) cpuRatio() float64 { return res.medians[0].cpu / res.medians[len(res.medians)-1].cpu }

func (res result) ratio() string { return figure(res.cpuRatio()) + "×" }

// figure formats v with at least two significant digits, down to 0.1.
func figure(v float64) string {
	switch {
	case v < 0.995:
		return strconv.FormatFloat(v, 'f', 2, 64)
	case v < 9.95:
		return strconv.FormatFloat(v, 'f', 1, 64)
	}
	return strconv.FormatFloat(v, 'f', 0, 64)
}

// Layout of the charts, in pixels.
const (
	chartWidth  = 860
	chartMargin = 24
	barHeight   = 11
)

// chart is an SVG image that is being drawn.
type chart struct{ bytes.Buffer }

// newChart draws the title and a note. A chart has its own background, because a page's theme need
// not be the theme that an image sees.
func newChart(title, note string, height int) *chart {
	c := &chart{}
	fmt.Fprintf(c, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" width="%[1]d" height="%[2]d" role="img">
<title>%[3]s</title>
<style>
text { font: 13px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 16px } .title, .ratio { font-weight: 600 } .note { font-size: 11px; fill: #59636e }
.card { fill: #ffffff; stroke: #d1d9e0 } .gain { fill: #0969da } .loss { fill: #e5534b } .apache { fill: #d4a72c }
@media (prefers-color-scheme: dark) {
text { fill: #f0f6fc } .note { fill: #9198a1 }
.card { fill: #0d1117; stroke: #3d444d } .gain { fill: #4493f8 }
}
</style>
`, chartWidth, height, title)
	c.rect("card", 1, 1, chartWidth-2, height-2)
	c.text("title", "start", chartMargin, 36, title)
	c.text("note", "start", chartMargin, 54, note)
	return c
}

func (c *chart) text(class, anchor string, x, y int, s string) {
	fmt.Fprintf(c, "<text class=%q text-anchor=%q x=\"%d\" y=\"%d\">%s</text>\n", class, anchor, x, y, html.EscapeString(s))
}

func (c *chart) rect(class string, x, y, width, height int) {
	fmt.Fprintf(c, "<rect class=%q x=\"%d\" y=\"%d\" width=\"%d\" height=\"%d\" rx=\"2\"/>\n", class, x, y, width, height)
}

func (c *chart) finish() []byte { return append(c.Bytes(), "</svg>\n"...) }

// ratioBar draws a bar from x, and the ratio on the other side of x. A ratio of 10 is perTen pixels
// long, and no bar is longer than limit. The ratio 0 means that there is no figure.
func (c *chart) ratioBar(x, y int, ratio float64, perTen, limit int) {
	if ratio == 0 {
		return
	}
	width := min(1+int(math.Abs(math.Log10(ratio))*float64(perTen)), limit)
	if ratio < 1 {
		c.rect("loss", x-width, y, width, barHeight)
		c.text("ratio", "start", x+5, y+barHeight-1, figure(ratio))
		return
	}
	c.rect("gain", x, y, width, barHeight)
	c.text("label", "end", x-5, y+barHeight-1, figure(ratio))
}
