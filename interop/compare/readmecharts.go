package main

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// Layout of the chart of latencies, in pixels. It has a panel for each of picturedRows.
const (
	panelTop     = 146
	panelBottom  = panelTop + panelDecades*decadePitch
	panelLeft    = 56
	panelPitch   = 275
	panelWidth   = 234
	panelDecades = 5 // from lowestMillis to 1 s
	decadePitch  = 52
	lowestMillis = 0.01
	groupPitch   = panelWidth / 3 // of the percentiles
	columnPitch  = 23             // of the three bars of one percentile
)

// latencySeries are the bars of each percentile. The control is the control of peregrine's rounds.
var latencySeries = []struct {
	name, class string
	side        int // in result.medians
	fields      []string
}{
	{"Apache RocketMQ " + apacheVersion, "apache", 0, []string{"p50", "p99", "slowest"}},
	{"peregrine", "gain", 1, []string{"p50", "p99", "slowest"}},
	{"control: a broker without the volume", "note", 1, []string{"controlP50", "controlP99", "controlSlowest"}},
}

// latencyChart draws the rows of the tail.
func (rep *readmeReport) latencyChart() []byte {
	c := newChart("Latency from producer to consumer, in ms; lower is better",
		"On ext4 on a simulated cloud volume, with a writeback every 10 s. The scale is logarithmic.",
		panelBottom+2*chartMargin)
	for i, series := range latencySeries {
		x := chartMargin + i*200
		c.rect(series.class, x, 67, barHeight, barHeight)
		c.text("label", "start", x+barHeight+6, 77, series.name)
	}
	for i, res := range rep.tailResults(apacheName, peregrineName) {
		c.latencyPanel(panelLeft+i*panelPitch, res)
	}
	return c.finish()
}

func (c *chart) latencyPanel(left int, res result) {
	mode, _, _ := strings.Cut(res.title, ",")
	load := fmt.Sprintf("%s messages of %d KiB a second", grouped(cmp.Or(res.tail.rate, tailRate)), cmp.Or(res.tail.size, bodyBytes)>>10)
	c.text("ratio", "middle", left+panelWidth/2, panelTop-40, mode)
	c.text("note", "middle", left+panelWidth/2, panelTop-25, load)
	if doubt := doubtAbout(res); doubt != "" {
		c.text("ratio", "middle", left+panelWidth/2, panelTop-10, doubt)
	}
	for decade := range panelDecades + 1 {
		y := panelBottom - decade*decadePitch
		fmt.Fprintf(c, "<path class=\"card\" d=\"M%d %dh%d\"/>\n", left, y, panelWidth)
		c.text("note", "end", left-6, y+4, fmt.Sprintf("%.4g", lowestMillis*math.Pow10(decade)))
	}
	for group, percentile := range []string{"p50", "p99", "maximum"} {
		middle := left + group*groupPitch + groupPitch/2
		c.text("label", "middle", middle, panelBottom+20, percentile)
		for i, series := range latencySeries {
			m := res.medians[series.side]
			millis := *m.fields()[series.fields[group]]
			if millis == 0 || m.hasFailed() {
				continue
			}
			decades := min(max(math.Log10(millis/lowestMillis), 0), panelDecades)
			height, x := 1+int(decades*decadePitch), middle+(i-1)*columnPitch
			c.rect(series.class, x-columnPitch/2+2, panelBottom-height, columnPitch-4, height)
			c.text("note", "middle", x, panelBottom-height-4, figure(millis))
		}
	}
}

// doubtAbout says why the figures cannot be trusted, or returns "".
func doubtAbout(res result) string {
	switch {
	case slices.ContainsFunc(res.medians, sample.hasFailed):
		return "(FAILED)"
	case slices.ContainsFunc(res.medians, sample.isDisturbed):
		return "(the control was disturbed)"
	case res.medians[0].jit >= warmJITShare:
		return "(Apache was not warm)"
	}
	return ""
}
