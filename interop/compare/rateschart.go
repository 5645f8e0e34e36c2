package main

import (
	"fmt"
	"math"
	"slices"
)

// Layout of the chart of rates, in pixels. It has two panels with the same axes.
const (
	panelLeft   = 70
	panelTop    = 100
	panelWidth  = 340
	panelHeight = 260
	panelPitch  = 410
	ratesHeight = panelTop + panelHeight + 56
)

// rateResults returns a result for each rate that was offered to any side. A side that was
// saturated by a lower rate has an empty sample.
func (rep *productionReport) rateResults() (results []result) {
	for _, rate := range offeredRates {
		res := result{row: rowAtRate(rate)}
		for _, runs := range rep.series[ratesRow] {
			rounds := slices.DeleteFunc(slices.Clone(runs.Samples), func(m sample) bool { return m.offered != rate })
			res.medians = append(res.medians, medianOf(rounds))
		}
		if slices.ContainsFunc(res.medians, func(m sample) bool { return m.offered > 0 }) {
			results = append(results, res)
		}
	}
	return results
}

func (rep *productionReport) ratesSection() string {
	results := rep.rateResults()
	if len(results) == 0 {
		return ""
	}
	text := "\n### Latency against the offered rate\n\n" + render("offered, messages/s", results, []column{
		fieldColumn("delivered", grouped, "rate"), fieldColumn("p50, ms", figure, "p50"), fieldColumn("p99, ms", figure, "p99"),
		{"rounds", func(result) string { return rep.runs(ratesRow) }}})
	if problems := rep.problemList("- ", results); problems != "" {
		text += "\n" + problems
	}
	return text
}

// logAxis is a logarithmic axis from 10^low to 10^high.
type logAxis struct{ low, high, pixels int }

func axisFor(values []float64, pixels int) logAxis {
	low := int(math.Floor(math.Log10(slices.Min(values))))
	high := int(math.Ceil(math.Log10(slices.Max(values))))
	return logAxis{low, max(high, low+1), pixels}
}

func (a logAxis) position(value float64) int {
	return int(math.Round((math.Log10(value) - float64(a.low)) / float64(a.high-a.low) * float64(a.pixels)))
}

// ratesChart draws p50 and p99 against the offered rate.
func (rep *productionReport) ratesChart() []byte {
	curves := make([][]sample, len(rep.sides))
	var rates, latencies []float64
	for _, res := range rep.rateResults() {
		for side, m := range res.medians {
			if m.p50 > 0 {
				curves[side] = append(curves[side], m)
				rates = append(rates, m.offered)
				latencies = append(latencies, m.p50, m.p99)
			}
		}
	}
	c := newChart("Delivery latency against the offered rate", "Lower is better. A ring marks saturation.", ratesHeight, rep.sides)
	for i, percentile := range []string{"p50", "p99"} {
		p := panel{c, panelLeft + i*panelPitch, axisFor(rates, panelWidth), axisFor(latencies, panelHeight)}
		p.drawAxes(percentile + ", ms")
		for side, curve := range curves {
			p.drawCurve(rep.sides[side], curve, percentile)
		}
	}
	return c.finish()
}

type panel struct {
	*chart
	left             int
	rates, latencies logAxis
}

func (p panel) x(rate float64) int    { return p.left + p.rates.position(rate) }
func (p panel) y(latency float64) int { return panelTop + panelHeight - p.latencies.position(latency) }

func (p panel) drawAxes(title string) {
	const bottom = panelTop + panelHeight
	p.text("ratio", "start", p.left, panelTop-12, title)
	p.text("note", "middle", p.left+panelWidth/2, bottom+36, "offered messages of 1 KiB per second")
	for power := p.rates.low; power <= p.rates.high; power++ {
		rate := math.Pow10(power)
		fmt.Fprintf(p, "<path class=\"card\" d=\"M%d %dv%d\"/>\n", p.x(rate), panelTop, panelHeight)
		p.text("note", "middle", p.x(rate), bottom+18, grouped(rate))
	}
	for power := p.latencies.low; power <= p.latencies.high; power++ {
		latency := math.Pow10(power)
		fmt.Fprintf(p, "<path class=\"card\" d=\"M%d %dh%d\"/>\n", p.left, p.y(latency), panelWidth)
		p.text("note", "end", p.left-8, p.y(latency)+4, fmt.Sprint(latency))
	}
}

// drawCurve draws one of sample.fields in the colour of a side.
func (p panel) drawCurve(side string, curve []sample, field string) {
	points := ""
	for _, m := range curve {
		x, y := p.x(m.offered), p.y(*m.fields()[field])
		points += fmt.Sprintf("%d,%d ", x, y)
		fmt.Fprintf(p, "<circle class=%q cx=\"%d\" cy=\"%d\" r=\"3\"/>\n", side, x, y)
		if m.isSaturated() {
			fmt.Fprintf(p, "<circle class=\"line %s\" cx=\"%d\" cy=\"%d\" r=\"7\"/>\n", side, x, y)
		}
	}
	fmt.Fprintf(p, "<polyline class=\"line %s\" points=%q/>\n", side, points)
}
