package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"peregrine/bench"
	benchreport "peregrine/bench/report"
	"peregrine/internal/testutil"
)

func TestReportShowsMediansInTheOrderOfTheRows(t *testing.T) {
	selected, err := selectRows(rows, []string{"groups", "app-pop"})
	if err != nil {
		t.Fatal(err)
	}
	rep := &report{sides: []string{apacheName, earlierName, "peregrine"}}
	rep.add(selected[1], [][]sample{
		{{cpu: 20, rate: 9000, anon: 4096, p50: 3, p99: 80, problems: []string{"1 not received"}}},
		{{cpu: 10, rate: 9000, anon: 8, p50: 2, p99: 4}},
		{{cpu: 8, rate: 99_000, anon: 9, p50: 1, p99: 2}},
	})
	rep.add(selected[0], [][]sample{{{cpu: 90}, {cpu: 40}, {cpu: 45}}, {{cpu: 6, switches: 5}}, {{cpu: 2}, {cpu: 9}, {cpu: 3}}})
	const want = `| application, Remoting POP, 2,000/s | 45 | 6.0 | 3.0 | **15×** | 0.50 |  |  | 0.00 / 5.0 / 0.00 |  |  |
| 50 groups, 2,000 sends/s | 20 | 10 | 8.0 | **2.5×** | 0.80 | 3.0 / 2.0 / 1.0 | 80 / 4.0 / 2.0 |  | 9.0 / 9.0 / 99 | 4096 / 8.0 / 9.0 |
`
	if text := rep.markdown(); !strings.Contains(text, want) || !strings.Contains(text, "sends/s: 1 not received") {
		t.Error(text)
	}
	if _, err := selectRows(rows, []string{"group"}); err == nil {
		t.Error("an unknown row was accepted")
	}
}

func TestNeighbourRowsHaveTheirOwnTable(t *testing.T) {
	selected, err := selectRows(rows, []string{"groups", "*beside-large"})
	if err != nil || len(selected) != 3 {
		t.Fatal(selected, err)
	}
	round := func(ms, controlMs int64) sample {
		return neighbourSample(&bench.NeighbourRun{Neighbour: benchreport.NeighbourLoad{Rate: 30},
			Application: bench.ApplicationResult{Delivery: &benchreport.Latency{P50Ns: ms * 1e6, P99Ns: 60e6}},
			Control:     bench.ApplicationResult{Delivery: &benchreport.Latency{P50Ns: controlMs * 1e6, P99Ns: 40e6}}})
	}
	rep := &report{sides: []string{apacheName, "peregrine"}, conditions: "Medians."}
	rep.add(selected[0], [][]sample{{{cpu: 20}}, {{cpu: 10}}})
	rep.add(selected[1], [][]sample{{round(9, 1)}, {round(4, 2), round(6, 1), round(16, 8)}})
	const want = "of 3 MB | 9.0 / 6.0 | 1.0 / 2.0 | 9.0 / 2.0 | 60 / 60 | 40 / 40 | 1.5 / 1.5 | 0.03 / 0.03 |\n"
	testutil.Contains(t, "the report", rep.markdown(), want)
}

func TestEachBenchmarkReplacesOnlyItsPartOfThePage(t *testing.T) {
	enterCopyOfThePages(t)
	for _, benchmark := range []string{"readme", "draws"} {
		testutil.Must(t, publish(resultsFile, benchmark, "old "+benchmark+"\n"))
	}
	before := readText(t, resultsFile)
	testutil.Contains(t, "the page", before, "# Performance", "old readme", "old draws")
	testutil.Must(t, publish(resultsFile, "readme", "new\n"))
	testutil.Equal(t, "the page", readText(t, resultsFile), strings.Replace(before, "old readme", "new", 1))
}

func TestAnApplicationRunMustDeliverEverythingAtItsRate(t *testing.T) {
	for want, result := range map[string]applicationResult{
		"": {Sent: 1000, Received: 1000, Sending: time.Second},
		"0 sends failed, 1 not received, 0 duplicates": {Sent: 1000, Received: 999, Sending: time.Second},
		"1 sends failed, 0 not received, 2 duplicates": {Sent: 999, Failed: 1, Received: 1000, Duplicates: 2, Sending: time.Second},
		"sent only 800 of 1000 messages/s":             {Sent: 1000, Received: 1000, Sending: 1250 * time.Millisecond},
	} {
		var m sample
		m.addApplicationProblems(result, 1000)
		testutil.Equal(t, fmt.Sprintf("the problems of %+v", result), strings.Join(m.problems, "; "), want)
		testutil.Equal(t, fmt.Sprintf("%+v has failed", result), m.hasFailed(), want != "")
	}
}

func TestARepeatedMessageDoesNotFailAnApplicationRun(t *testing.T) {
	var m sample
	m.addApplicationProblems(applicationResult{Sent: 1000, Received: 1000, Duplicates: 1, Sending: time.Second}, 1000)
	testutil.Contains(t, "the problems", fmt.Sprint(m.problems), "1 duplicates")
	testutil.Equal(t, "the run has failed", m.hasFailed(), false)
}
