package main

import (
	"fmt"

	"peregrine/internal/plural"

	"github.com/dustin/go-humanize"
)

// Layout of the chart of draws, in pixels. It has a row for each draw, and a column for each ratio.
const (
	drawsTop      = 100
	drawPitch     = 32
	firstRatioX   = 430 // where the first column has the ratio 1
	ratioPitch    = 115
	pixelsPerTen  = 36 // the length of a bar for the ratio 10
	ratioBarLimit = 64
)

// describe returns two short lines: who consumes, and from which store.
func (w workload) describe() (consumers, store string) {
	protocol := map[string]string{"pull": "pull", "pop": "POP", "grpc": "gRPC"}[w.protocol]
	filter := map[string]string{"tag": ", rare tag", "sql": ", SQL92"}[w.filter]
	lag := map[string]string{"live": "live", "memory": "behind in memory", "disk": "behind on disk"}[w.lag]
	disk := map[string]string{"local": "local", "standard": "simulated standard", "fast": "simulated fast"}[w.disk]
	consumers = fmt.Sprintf("%s%s, %s, %s", protocol, filter, plural.Count(w.groups, "group"), lag)
	queues := grouped(float64(w.topics * w.queues))
	store = fmt.Sprintf("%s, %s queues, %s flush, %s disk", humanize.Bytes(uint64(w.size)), queues, w.flush, disk)
	return consumers, store
}

// chart draws peregrine's ratios to the first side, with the worst draw at the top.
func (rep *drawsReport) chart() []byte {
	c := newChart("Drawn workloads: how many times better than Apache "+apacheVersion,
		"A red bar to the left is a loss. The scale is logarithmic. The latency is that of a small application beside the load.",
		drawsTop+len(rep.results)*drawPitch+chartMargin/2)
	for column, title := range []string{"messages/s", "CPU", "p50", "p99"} {
		x := firstRatioX + column*ratioPitch
		c.text("ratio", "middle", x, drawsTop-14, title)
		fmt.Fprintf(c, "<path class=\"card\" d=\"M%d %dv%d\"/>\n", x, drawsTop-4, len(rep.results)*drawPitch)
	}
	for n, res := range rep.worstFirst() {
		top := drawsTop + n*drawPitch
		w, _ := parseWorkload(res.Workload) // the text comes from workload.String
		consumers, store := w.describe()
		if res.hasFailed() {
			consumers = "FAILED: " + consumers
		}
		c.text("ratio", "end", chartMargin+10, top+11, fmt.Sprint(res.Number))
		c.text("label", "start", chartMargin+18, top+11, consumers)
		c.text("note", "start", chartMargin+18, top+24, store)
		for column, field := range []string{"rate", "cpu", "p50", "p99"} {
			c.ratioBar(firstRatioX+column*ratioPitch, top+7, res.advantage(0, field), pixelsPerTen, ratioBarLimit)
		}
	}
	return c.finish()
}
