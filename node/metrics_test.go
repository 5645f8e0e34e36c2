package node

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/testutil"
	"peregrine/perf"
)

// Unknown disk usage must not appear as a negative value.
func TestUnknownDiskUseHasNoSeries(t *testing.T) {
	for percent, want := range map[int]string{-1: "", 0: "\nperegrine_disk_used_percent 0\n", 91: "\nperegrine_disk_used_percent 91\n"} {
		registry := perf.NewRegistry()
		s := &Node{cfg: &config.Config{}}
		snap := &snapshot{node: s}
		snap.stats.Retention.UsedPercent = percent
		registerDisks(registry, snap)
		var page bytes.Buffer
		if err := registry.Write(&page); err != nil {
			t.Fatal(err)
		}
		if want != "" && !strings.Contains(page.String(), want) ||
			want == "" && strings.Contains(page.String(), "\nperegrine_disk_used_percent") {
			t.Errorf("%d: %s", percent, page.String())
		}
	}
}

// emptyMetricsPage returns the page of a broker that has not started, which describes every metric.
func emptyMetricsPage(t *testing.T) string {
	t.Helper()
	registry := perf.NewRegistry()
	(&Node{log: perf.NewLog(&bytes.Buffer{}, nil)}).registerMetrics(registry)
	var page bytes.Buffer
	if err := registry.Write(&page); err != nil {
		t.Fatal(err)
	}
	return page.String()
}

func TestReferenceListsEveryMetric(t *testing.T) {
	var own, apache []string
	lines := strings.Split(emptyMetricsPage(t), "\n")
	for i, line := range lines {
		help, found := strings.CutPrefix(line, "# HELP ")
		if !found || !strings.HasPrefix(help, "peregrine_") && !strings.HasPrefix(help, "rocketmq_") {
			continue
		}
		name, text, _ := strings.Cut(help, " ")
		kind := lines[i+1][strings.LastIndexByte(lines[i+1], ' ')+1:]
		row := "| `" + name + "` | " + kind + " | " + text + " |\n"
		if strings.HasPrefix(name, "peregrine_") {
			own = append(own, row)
		} else {
			apache = append(apache, row)
		}
	}
	slices.Sort(own) // the others keep their order, because some of their texts refer to the row above
	table := "| metric | type | meaning |\n| --- | --- | --- |\n" + strings.Join(own, "") + strings.Join(apache, "")
	testutil.Golden(t, "../docs/reference/metrics.md",
		"# Metrics\n\nGenerated from the code by `make generate`. They are served at `/metrics` on the HTTP port.\n"+
			"Those that start with `rocketmq_` have the names and labels of Apache RocketMQ 5; see the\n"+
			"[differences](differences.md#metrics).\n\n"+table)
}

// A metric name is hard to change once dashboards use it, so it takes the field's standard term.
func TestMetricNamesUseStandardWords(t *testing.T) {
	standard := map[string]string{
		"refuse":    "rejected",
		"set_aside": "deferred",
		"answer":    "responses",
		"damage":    "corrupt",
		"given_up":  "discarded",
	}
	for _, line := range strings.Split(emptyMetricsPage(t), "\n") {
		if !strings.HasPrefix(line, "# TYPE ") {
			continue
		}
		for avoided, word := range standard {
			if strings.Contains(line, avoided) {
				t.Errorf("%s: write %q in place of %q", line, word, avoided)
			}
		}
	}
}
