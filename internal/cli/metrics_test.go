package cli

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
		s := &service{cfg: &config.Config{}}
		snap := &snapshot{service: s}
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

func TestReferenceListsEveryMetric(t *testing.T) {
	registry := perf.NewRegistry()
	(&service{log: perf.NewLog(&bytes.Buffer{}, nil)}).registerMetrics(registry)
	var page bytes.Buffer
	if err := registry.Write(&page); err != nil {
		t.Fatal(err)
	}
	var own, apache []string
	lines := strings.Split(page.String(), "\n")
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
	testutil.Golden(t, "../../docs/reference/metrics.md",
		"# Metrics\n\nGenerated from the code by `make generate`. They are served at `/metrics` on the HTTP port.\n"+
			"Those that start with `rocketmq_` have the names and labels of Apache RocketMQ 5; see the\n"+
			"[differences](../compatibility.md#metrics).\n\n"+table)
}
