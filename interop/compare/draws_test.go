package main

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

// parseWorkload checks the bounds of each key, and the rules between the keys.
func TestDrawnWorkloadsAreValidAndSurviveTheirTextForm(t *testing.T) {
	for _, w := range drawWorkloads(1, 4000) {
		if parsed, err := parseWorkload(w.String()); err != nil || parsed != w {
			t.Fatalf("parsing %s: got %s, %v", w, parsed, err)
		}
		if cursors := max(w.groups, w.read) * w.queues; cursors > drawnCursorsMax {
			t.Fatalf("%s reads %d queues, want at most %d", w, cursors, drawnCursorsMax)
		}
	}
}

func TestDrawsReachTheirBounds(t *testing.T) {
	values := map[string][]int{}
	for _, w := range drawWorkloads(1, 4000) {
		for name, value := range map[string]int{"size": w.size, "topics": w.topics, "queues": w.queues, "groups": w.groups} {
			values[name] = append(values[name], value)
		}
	}
	for name, want := range map[string][2]int{"size": {100, 1e6}, "topics": {1, 200}, "queues": {4, 1024}, "groups": {1, 200}} {
		if got := [2]int{slices.Min(values[name]), slices.Max(values[name])}; got != want {
			t.Errorf("%s: got the range %v, want %v", name, got, want)
		}
	}
}

func TestSeedDeterminesTheDraws(t *testing.T) {
	first := drawWorkloads(7, 20)
	if again := drawWorkloads(7, 30)[:20]; !slices.Equal(first, again) {
		t.Errorf("the same seed drew %v, and then %v", first, again)
	}
	if slices.Equal(first, drawWorkloads(8, 20)) {
		t.Errorf("two seeds both drew %v", first)
	}
}

func TestBadWorkloadIsRejected(t *testing.T) {
	for text, want := range map[string]string{"group=1": "unknown key", "groups=0": "expected 1 to", "lag=far": "one of live",
		"queues=1024": "topics times queues", "topics=1": "shares=even", "first=203": "must not exceed"} {
		_, err := parseWorkload(text)
		testutil.Contains(t, text, fmt.Sprint(err), want)
	}
}

func TestEveryGroupAndEveryTopicOfADrawIsUsed(t *testing.T) {
	for want, w := range map[string]workload{"[[0 2 4] [1 3]]": {groups: 2, read: 5}, "[[0] [1] [0]]": {groups: 3, read: 2}} {
		topics := make([][]int, w.groups)
		for group := range w.groups {
			for topic := range w.read {
				if _, reads := w.startOf(group, topic); reads {
					topics[group] = append(topics[group], topic)
				}
			}
		}
		testutil.Equal(t, "the topics of each group", fmt.Sprint(topics), want)
	}
}

// reportOfRates has a draw for each rate of peregrine. With the rate 0, peregrine has failed.
func reportOfRates(rates ...float64) *drawsReport {
	var rep drawsReport
	for i, rate := range rates {
		apache, own := sideResult{Runs: []sample{{rate: 100, cpu: 12}}}, sideResult{}
		apache.summarize(apacheName, nil)
		own.summarize(peregrineName, errors.New("connection reset"))
		if rate > 0 {
			own.Runs = []sample{{rate: rate, cpu: float64(i + 1)}}
			own.summarize(peregrineName, nil)
		}
		rep.results = append(rep.results, drawResult{Number: i + 1, Workload: "groups=2", Sides: []sideResult{apache, own}})
	}
	return &rep
}

func TestWorstDrawIsFirst(t *testing.T) {
	got := regexp.MustCompile(`(?m)^\| \d`).FindAllString(reportOfRates(300, 50, 200, 0).markdown(), -1)
	if want := []string{"| 4", "| 2", "| 3", "| 1"}; !slices.Equal(got, want) {
		t.Errorf("got the rows %q, want %q", got, want)
	}
}

func TestFailedDrawIsReported(t *testing.T) {
	testutil.Contains(t, "the report", reportOfRates(300, 50, 200, 0).markdown(), "| 4 **failed** | 100 / – |",
		"--workload groups=2'`\n  - peregrine: connection reset",
		"3 of 4 draws with figures: worst rate ratio 0.50, median 2.00; median CPU ratio 6.00", "1 of 4 draws failed")
}

func TestPublishedDrawsShowEveryLossAndFailure(t *testing.T) {
	enterCopyOfThePages(t)
	testutil.Must(t, reportOfRates(300, 50, 200, 0).publish("Seed 1."))
	testutil.Contains(t, "the page", readText(t, resultsFile), "| 4 **failed** | 100 / – |", "| 2 | 100 / 50 |", "Seed 1.")
	image := readText(t, drawsChartFile)
	testutil.Contains(t, "the chart", image, "FAILED: pull, 2 groups", "simulated standard disk", ">0.50<")
	testutil.Equal(t, "the red bars", strings.Count(image, `class="loss"`), 1)
	testutil.Contains(t, "the README", readText(t, readmeFile), "In [4 random", "was 2.00 times", "0.50 times**",
		"peregrine failed in 1 of the workloads")
	testutil.Contains(t, "the Chinese README", readText(t, chineseReadmeFile), "[4 种", "2.00，**最差为 0.50**", "其中 1 种")
}

func TestPublishedDrawsLeaveOutAnEarlierRelease(t *testing.T) {
	enterCopyOfThePages(t)
	rep := reportOfRates(300)
	earlier := sideResult{Name: "earlier", Median: sample{rate: 7, problems: []string{"exited"}}}
	rep.results[0].Sides = slices.Insert(rep.results[0].Sides, 1, earlier)
	testutil.Must(t, rep.publish("Seed 1."))
	testutil.Contains(t, "the page", readText(t, resultsFile), "| 1 | 100 / 300 |", "Cells list Apache / peregrine.")
	testutil.Equal(t, "the chart shows a failure", strings.Contains(readText(t, drawsChartFile), "FAILED"), false)
	testutil.Contains(t, "the terminal", rep.markdown(), "earlier: exited")
}
