package main

import (
	"encoding/xml"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"peregrine/internal/testutil"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func readText(t *testing.T, file string) string {
	t.Helper()
	text, err := os.ReadFile(file)
	must(t, err)
	return string(text)
}

// fullArchive changes to a directory with copies of the pages, and saves samples of every row.
// peregrine is twice as good as Apache, except in the rows for which own has a sample.
func fullArchive(t *testing.T, own map[string]sample) archive {
	dir := t.TempDir()
	for _, file := range []string{readmeFile, resultsFile, productionFile, chartFile} {
		must(t, os.MkdirAll(filepath.Join(dir, filepath.Dir(file)), 0o755))
		must(t, os.WriteFile(filepath.Join(dir, file), []byte(readText(t, filepath.Join("..", "..", file))), 0o644))
	}
	t.Chdir(dir)
	saved := archive(dir)
	for _, r := range productionRows {
		apache := sample{cpu: 20, rate: 500, offered: 1000, p50: 2, p99: 8}
		peregrine, ok := own[r.name]
		if !ok {
			peregrine = sample{cpu: 10, rate: 1000, offered: 1000, p50: 1, p99: 4}
		}
		must(t, saved.save(r, apacheName, series{Runs: "1 × 5 s", Samples: []sample{apache}}))
		must(t, saved.save(r, peregrineName, series{Runs: "1 × 5 s", Samples: []sample{peregrine}}))
	}
	return saved
}

func TestEachCommandKeepsTheOtherRowsOfTheReadme(t *testing.T) {
	saved := fullArchive(t, map[string]sample{"app-transaction": {cpu: 25}})
	rep := &report{sides: publishedSides}
	rep.add(rows[0], [][]sample{{{cpu: 3}}, {{cpu: 1}}})
	want := rep.summary() + `| production, worst: application, transactions, 1,000/s | 20 | 25 | **0.80×** | 2.0 / 8.0 |  |
| production: application, master of three replicas, 1,000/s | 20 | 10 | **2.0×** | 2.0 / 8.0 | 1.0 / 4.0 |
`
	must(t, saved.publish())
	for _, publish := range []func() error{rep.publish, saved.publish} {
		must(t, publish())
		if diff := cmp.Diff(want, comparisonTable.FindString(readText(t, readmeFile))); diff != "" {
			t.Errorf("the README's table (-want +got):\n%s", diff)
		}
	}
}

func TestPageStatesHowEachRowWasMeasured(t *testing.T) {
	saved := fullArchive(t, nil)
	repeated := []sample{{p50: 3, p99: 8}, {p50: 5, p99: 8, problems: []string{"1 failed"}}}
	must(t, saved.save(syncAloneRow, peregrineName, series{Began: time.Now(), Runs: "2 × 1 s", Samples: repeated}))
	must(t, saved.publish())
	testutil.Contains(t, "the page", readText(t, productionFile),
		"| SYNC_FLUSH, alone | 2.0 / 4.0 | 1.00 / 1.00 | – / – | 8.0 / 8.0 | 1.00 / 1.00 | – / – | – / – | "+
			"1 × 5 s / 2 × 1 s, not interleaved |",
		"1,624 queues | 2.0 / 1.0 | 1.00 / 0.25 | – / – | 8.0 / 4.0 | 1.00 / 0.50 | – / – | – / – | 1 × 5 s |",
		"- peregrine, SYNC_FLUSH, alone: 1 failed.",
	)
}

func TestChartOfRatesHasACurveForEachSideAndPercentile(t *testing.T) {
	must(t, fullArchive(t, nil).publish())
	type curve struct {
		Points string `xml:"points,attr"`
	}
	var image struct {
		Curves []curve `xml:"polyline"`
	}
	must(t, xml.Unmarshal([]byte(readText(t, ratesChartFile)), &image))
	// The axis runs from 1 ms at y = 360 to 10 ms at y = 100, so doubling a latency is 78 pixels.
	if diff := cmp.Diff([]curve{{"70,282 "}, {"70,360 "}, {"480,125 "}, {"480,203 "}}, image.Curves); diff != "" {
		t.Errorf("curves (-want +got):\n%s", diff)
	}
}

func TestAMissingRowPreventsPublishing(t *testing.T) {
	saved := fullArchive(t, nil)
	must(t, os.Remove(saved.file(takeoverRow, apacheName)))
	if err := saved.publish(); err == nil || !strings.HasSuffix(err.Error(), ": takeover") {
		t.Errorf("got %v, want an error that names the row takeover", err)
	}
}

func TestMemoryCgroupIsFoundInEitherVersion(t *testing.T) {
	for text, want := range map[string]cgroup{
		"5:cpu:/a\n4:memory:/b\n0::/c\n": {dir: "/sys/fs/cgroup/memory/b"},
		"1:name=systemd:/a\n0::/c\n":     {dir: "/sys/fs/cgroup/c", isV2: true},
	} {
		if got := parseCgroup(text); got != want {
			t.Errorf("%q: got %+v, want %+v", text, got, want)
		}
	}
}
