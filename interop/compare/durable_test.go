package main

import (
	"strings"
	"testing"
)

func durableResultOf(t *testing.T, name string, medians map[string]sample) durableResult {
	t.Helper()
	selected, err := selectRows(durableRows, []string{name})
	if err != nil {
		t.Fatal(err)
	}
	return durableResult{selected[0], medians}
}

func TestDurableRatios(t *testing.T) {
	for _, test := range []struct {
		row     string
		medians map[string]sample
		want    string
	}{
		{"16-senders", map[string]sample{floorName: {rate: 16_000}, apacheSyncName: {rate: 6000}, peregrineSyncName: {rate: 12_000}},
			"messages/s | 16,000 | 6,000 | – | 12,000 | the floor: 16,000 | **0.75** | **2.00** |"},
		{"pipelined", map[string]sample{floorName: {rate: 900}, peregrineAsyncName: {rate: 500}, peregrineSyncName: {rate: 400}},
			"messages/s | 900 | – | 500 | 400 | ASYNC_FLUSH: 500 | **0.80** | – |"},
		{"delivery-10k", map[string]sample{floorName: {deviceBytes: 1600}, peregrineSyncName: {deviceBytes: 2400}},
			"per message | 1,600 | – | – | 2,400 | the floor: 1,600 | **1.50** | – |"},
		{"beside-reader", map[string]sample{apacheSyncName: {p50: 6, aloneP50: 3}, peregrineSyncName: {p50: 1.5, aloneP50: 1.25}},
			"p50, ms | – | 6.00 | – | 1.50 | alone: 1.25 | **1.20** | **0.25** |"},
		{"beside-producer", map[string]sample{apacheSyncName: {bandwidthShare: 0.4}, peregrineSyncName: {bandwidthShare: 0.9}},
			"bandwidth | – | 0.40 | – | 0.90 |  |  | **2.25** |"},
		{"three-nodes", map[string]sample{loneName: {p50: 1.2}, peregrineSyncName: {p50: 1.8}},
			"p50, ms | – | – | – | 1.80 | a lone broker: 1.20 | **1.50** | – |"},
		{"third", map[string]sample{peregrineAsyncName: {slowest: 9, controlSlowest: 3},
			peregrineSyncName: {slowest: 30, controlSlowest: 8}},
			"ms | – | – | 9.00 | 30.0 | the control: 8.00 | **3.75** | – |"},
	} {
		rep := durableReport{sides: []string{floorName, apacheSyncName, peregrineAsyncName, peregrineSyncName},
			results: []durableResult{durableResultOf(t, test.row, test.medians)}}
		if text := rep.markdown(); !strings.Contains(text, test.want+"\n") {
			t.Errorf("%s: no line ends with %q:\n%s", test.row, test.want, text)
		}
	}
}

func TestDurableReportKeepsTheRowsBesideAFailedRow(t *testing.T) {
	rep := durableReport{sides: []string{floorName, peregrineSyncName}, results: []durableResult{
		durableResultOf(t, "1-sender", nil),
		durableResultOf(t, "16-senders", map[string]sample{floorName: {rate: 200},
			peregrineSyncName: {rate: 100, problems: []string{"lost"}}}),
	}}
	text := rep.markdown()
	for _, want := range []string{"- one blocking sender: failed.\n", "| the floor: 200 | **0.50** |\n", "peregrine-sync: lost.\n"} {
		if !strings.Contains(text, want) {
			t.Errorf("the report lacks %q:\n%s", want, text)
		}
	}
}

func TestEachDurableFigureHasItsFieldsAndItsReference(t *testing.T) {
	fields := new(sample).fields()
	for _, r := range durableRows {
		for _, f := range r.durable.figures {
			if fields[f.field] == nil || (f.reference.field != "" && fields[f.reference.field] == nil) {
				t.Errorf("%s, %s: a sample has no such field", r.name, f.title)
			}
			if !r.durable.hasSide(f.reference.side) {
				t.Errorf("%s, %s: the row does not run on %s", r.name, f.title, f.reference.side)
			}
		}
	}
}
