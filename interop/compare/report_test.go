package main

import (
	"encoding/xml"
	"strings"
	"testing"
)

func TestReportShowsMediansInTheOrderOfTheRows(t *testing.T) {
	selected, err := selectRows([]string{"groups", "4-queues"})
	if err != nil {
		t.Fatal(err)
	}
	rep := &report{sides: []string{apacheName, "peregrine"}}
	rep.add(selected[1], [][]sample{
		{{cpu: 20, rate: 9000, anon: 4096, delivery: 80, problems: []string{"1 not received"}}},
		{{cpu: 8, rate: 99_000, anon: 9, delivery: 2}},
	})
	rep.add(selected[0], [][]sample{{{cpu: 90}, {cpu: 40}, {cpu: 45}}, {{cpu: 2}, {cpu: 9}, {cpu: 3}}})
	const want = `| send, 4 queues | 45 | 3.0 | **15×** | 0.00 / 0.00 | 0.00 / 0.00 |  |
| 50 groups, 2,000 sends/s | 20 | 8.0 | **2.5×** | 9.0 / 99 | 4096 / 9.0 | 80 / 2.0 |
`
	if text := rep.markdown(); !strings.Contains(text, want) || !strings.Contains(text, "sends/s: 1 not received") {
		t.Error(text)
	}
	var chart struct {
		Rects []struct {
			Width int `xml:"width,attr"`
		} `xml:"rect"`
	}
	if err := xml.Unmarshal(rep.svg(), &chart); err != nil {
		t.Fatal(err)
	}
	if bars := chart.Rects[len(chart.Rects)-4:]; bars[0].Width != barsWidth || bars[1].Width != barsWidth/15 {
		t.Errorf("bars %v", bars)
	}
	if _, err := selectRows([]string{"group"}); err == nil {
		t.Error("an unknown row was accepted")
	}
}
