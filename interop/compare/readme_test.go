package main

import (
	"encoding/xml"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	benchreport "peregrine/bench/report"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// completeReport has every row, and peregrine is twice as good as Apache in each.
func completeReport() *readmeReport {
	rep := newReadmeReport()
	for _, r := range readmeRows {
		own := sample{cpu: 10, rate: 1000, downtime: 0.02, anon: 4, p50: 0.1, p99: 1, p999: 3, slowest: 7,
			controlP50: 0.05, controlP99: 0.3, controlP999: 0.6, controlSlowest: 1.5}
		for _, name := range detailSides {
			rep.add(r, name, []sample{own})
			if strings.HasPrefix(name, apacheName) {
				rep.add(r, name, []sample{{cpu: 20, rate: 500, anon: 4000, p50: 0.2, p99: 2, p999: 6, slowest: 14}})
			}
		}
	}
	return rep
}

func TestEveryRowOfTheReadmeIsShown(t *testing.T) {
	complete := completeReport().markdown()
	for _, r := range readmeRows {
		rep := completeReport()
		delete(rep.samples, r)
		if rep.markdown() == complete {
			t.Errorf("the report is the same without the row %s", r.name)
		}
	}
}

func TestOneRunWritesTheTablesAndTheChart(t *testing.T) {
	enterCopyOfThePages(t)
	rep := completeReport()
	rep.p99Bound = 20
	rep.add(popApplicationRow, peregrineSyncName, []sample{{cpu: 10, p50: 0.1, p99: 4, anon: 31}})
	rep.add(popApplicationRow, fourLoopsName, []sample{{cpu: 30}, {cpu: 90}, {cpu: 40}})
	testutil.Must(t, rep.publish())
	testutil.Contains(t, "the README", readText(t, readmeFile),
		"| measurement | peregrine, SYNC_FLUSH | Apache 5.5.0, SYNC_FLUSH | times better | Apache 5.5.0, ASYNC_FLUSH | times better |",
		"POP | 0.10 ms / 4.0 ms | 0.20 ms / 2.0 ms | 2.0 / **0.50 (a loss)** | 0.20 ms / 2.0 ms | 2.0 / **0.50 (a loss)** |\n",
		"POP | 0.10 ms / 1.0 ms | 0.20 ms / 2.0 ms | 2.0 / 2.0 |\n",
		"under 20 ms | 1,000/s | 500/s | 2.0 |", "RssAnon was at most 31 MiB. It started in 20 ms.")
	testutil.Contains(t, "the Chinese README", readText(t, chineseReadmeFile), "| 2.0 / **0.50 (不如 Apache)** |", "31 MiB")
	testutil.Contains(t, "the results", readText(t, resultsFile), "| 40 µs (30 µs to 90 µs) |", "previous release, SYNC_FLUSH",
		"| SYNC_FLUSH, ext4, pull | 0.20 / 0.10 / 0.10 | 2.0 / 1.0 / 1.0 | 6.0 / 3.0 / 3.0 | 14 / 7.0 / 7.0 |")

	latencies := readText(t, latencyChartFile)
	testutil.Must(t, xml.Unmarshal([]byte(latencies), &struct{}{}))
	testutil.Contains(t, "the chart of latencies", latencies, ">ASYNC_FLUSH<", ">SYNC_FLUSH<", ">14<", ">7.0<", ">1.5<",
		">1,000 messages of 1 KiB a second<", ">2,500 messages of 16 KiB a second<")
}

func TestChartOfLatenciesSaysWhyItCannotBeTrusted(t *testing.T) {
	for want, apache := range map[string]sample{
		"(FAILED)":                    runWith(0, benchreport.GroupResult{Lost: 1}),
		"(the control was disturbed)": {controlSlowest: 11},
		"(Apache was not warm)":       {jit: 0.2},
	} {
		rep := completeReport()
		rep.add(syncTailRow, apacheSyncName, []sample{apache})
		testutil.Contains(t, "the chart", string(rep.latencyChart()), ">"+want+"<")
		testutil.Equal(t, "the panels with a doubt", strings.Count(string(rep.latencyChart()), ">("), 1)
		testutil.Equal(t, "the command fails with "+want, rep.failure() != nil, apache.hasFailed())
	}
}

func TestOnlyADisturbedControlRepeatsARow(t *testing.T) {
	for name, c := range map[string]struct {
		sample
		runs int
	}{
		"spike of the broker":   {sample{slowest: 90, controlSlowest: 9}, 3},
		"disturbed control":     {sample{controlSlowest: 11}, 6},
		"loss in a noisy round": {sample{controlSlowest: 11, problems: []string{"1 not received"}}, 3},
	} {
		t.Run(name, func(t *testing.T) {
			runs := 0
			comparison := &comparison{options: options{rounds: 3}, sides: []*side{{name: peregrineName}}}
			samples, err := comparison.interleaveUntilQuiet(asyncTailRow, func(*side) (sample, error) {
				runs++
				return c.sample, nil
			})
			testutil.Must(t, err)
			testutil.Equal(t, "the runs", runs, c.runs)
			table := render("", []result{resultOf(asyncTailRow, samples)}, tailColumns)
			testutil.Equal(t, "the row is marked", strings.Contains(table, "(disturbed)"), c.controlSlowest > 10)
		})
	}
}

func TestReadmeShowsWhatWentWrongInARow(t *testing.T) {
	withApache := func(m sample) func(*readmeReport) {
		return func(rep *readmeReport) { rep.add(pipelinedRow, apacheSyncName, []sample{m}) }
	}
	withError := func(err error) func(*readmeReport) {
		return func(rep *readmeReport) {
			rep.addError(pipelinedRow, apacheSyncName, err)
			rep.addError(pipelinedRow, peregrineSyncName, err)
		}
	}
	for name, c := range map[string]struct {
		change    func(*readmeReport)
		cells     string
		hasFailed bool
	}{
		"lost message":     {withApache(runWith(0, benchreport.GroupResult{Lost: 1})), "1,000/s | **failed** | –", true},
		"loss and repeat":  {withApache(runWith(0, benchreport.GroupResult{Lost: 1, Duplicates: 1})), "1,000/s | **failed** | –", true},
		"corrupt message":  {withApache(runWith(0, benchreport.GroupResult{Corrupt: 1})), "1,000/s | **failed** | –", true},
		"error":            {withApache(runWith(wire.ResponseSystemError, benchreport.GroupResult{})), "1,000/s | **failed** | –", true},
		"flow control":     {withApache(runWith(wire.ResponseSystemBusy, benchreport.GroupResult{})), "1,000/s | 500/s | 2.0", false},
		"repeated message": {withApache(runWith(0, benchreport.GroupResult{Duplicates: 20})), "1,000/s | 500/s | 2.0", false},
		"cold JVM":         {withApache(sample{rate: 500, jit: 0.2}), "1,000/s | 500/s (not warm) | 2.0", false},
		"broker's error":   {withError(sideError{peregrineSyncName, errors.New("exited")}), "**failed** | – | –", true},
		"other error":      {withError(errors.New("no JDK")), "**failed** | **failed** | –", true},
	} {
		t.Run(name, func(t *testing.T) {
			rep := completeReport()
			c.change(rep)
			testutil.Contains(t, "the table", rep.tables(inEnglish), "| pipelined sends of 128 B | "+c.cells+" |")
			testutil.Equal(t, "the command fails", rep.failure() != nil, c.hasFailed)
		})
	}
}

func TestLossAfterARoundWithARepeatedMessageFailsTheRow(t *testing.T) {
	rep := completeReport()
	rep.add(pipelinedRow, apacheSyncName, []sample{runWith(0, benchreport.GroupResult{Duplicates: 1}),
		runWith(0, benchreport.GroupResult{Lost: 7})})
	testutil.Contains(t, "the table", rep.tables(inEnglish), "| pipelined sends of 128 B | 1,000/s | **failed** |")
	testutil.Contains(t, "the results page", rep.details(), "7 not received")
}

func TestRowOfABrokerThatDoesNotStartIsShownAsFailed(t *testing.T) {
	dir := t.TempDir()
	missing := &side{name: peregrineSyncName, binary: filepath.Join(dir, "missing")}
	c := &comparison{options: options{dir: dir}, sides: []*side{missing}}
	rep := newReadmeReport()
	c.measureReadmeRow(t.Context(), pipelinedRow, rep)
	testutil.Contains(t, "the table", rep.tables(inEnglish), "| pipelined sends of 128 B | **failed** | – | – |")
}

func TestHighestRateMustLastForAWholeRound(t *testing.T) {
	search := rateSearch{p99Bound: 10, run: func(rate float64, duration time.Duration) (sample, error) {
		hasPause := rate <= 2000
		isTooHigh := rate > 50_000 || duration == readmeDuration && rate > 20_000
		if rate > 100_000 {
			t.Fatalf("the search went on to %.0f messages/s, although the broker was overloaded at 100,000", rate)
		}
		if hasPause || isTooHigh {
			return sample{rate: rate, p50: rate / 10_000, p99: 10}, nil
		}
		return sample{rate: rate, p99: 9}, nil
	}}
	testutil.Must(t, search.climb())
	testutil.Equal(t, "the rate of the short runs", offeredRates[search.next], 50_000)
	m, err := search.round(readmeDuration)
	testutil.Must(t, err)
	testutil.Equal(t, "the rate of the round", m.rate, 20_000)
}

func TestLossAtARateThatIsTooHighStillFailsTheRow(t *testing.T) {
	search := rateSearch{p99Bound: 10, run: func(rate float64, _ time.Duration) (sample, error) {
		if rate > 4000 {
			return sample{problems: []string{"1 not received"}}, nil
		}
		return sample{rate: rate, p99: 1}, nil
	}}
	testutil.Contains(t, "the error", fmt.Sprint(search.climb()), "at 5,000 messages/s", "1 not received")
}

func TestBoundIsTheLowestThatTheControlKeeps(t *testing.T) {
	for p99, want := range map[float64]float64{0.5: 10, 10: 20, 35: 50, 5000: 1000} {
		testutil.Equal(t, fmt.Sprint("the bound for ", p99), boundAbove(p99), want)
	}
}

// runWith returns a run of 500 messages a second with one group. Unless code is 0, seven requests
// have failed with that code.
func runWith(code wire.ResponseCode, group benchreport.GroupResult) sample {
	rep := &benchreport.Report{Consume: &benchreport.ConsumeResult{Groups: []benchreport.GroupResult{group}}}
	if code != 0 {
		rep.Errors = []benchreport.ErrorCount{{Code: int32(code), Count: 7}}
	}
	m := sample{rate: 500}
	m.addReport(rep)
	return m
}

func TestEachRowHasItsBrokersInTheRightModes(t *testing.T) {
	sides := readmeSides(&options{apache: true, binary: "new", earlier: "old"})
	const async, sync = "Apache-async:ASYNC earlier-async:ASYNC peregrine-async:ASYNC", "Apache-sync:SYNC earlier-sync:SYNC"
	for r, want := range map[*row][]string{
		pipelinedRow:       {async + " " + sync + " peregrine-sync:SYNC"},
		pullApplicationRow: {async, sync + " 4-loops-sync:SYNC peregrine-sync:SYNC"},
		threeNodesRow:      {async, sync + " peregrine-sync:SYNC"},
		asyncTailRow:       {async},
		syncTailRow:        {sync + " peregrine-sync:SYNC"},
		startRow:           {"peregrine-sync:SYNC"},
	} {
		var got []string
		for _, together := range sidesOfRow(r, sides) {
			var names []string
			for _, s := range together {
				names = append(names, s.name+":"+strings.TrimSuffix(s.allSettings()["flushDiskType"], "_FLUSH"))
			}
			got = append(got, strings.Join(names, " "))
		}
		testutil.Equal(t, "the sides of "+r.name, got, want)
	}
}
