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

// enterCopyOfThePage changes to a directory in which the results can be published.
func enterCopyOfThePage(t *testing.T) {
	page := readText(t, filepath.Join("..", "..", resultsFile))
	t.Chdir(t.TempDir())
	must(t, os.MkdirAll(filepath.Dir(resultsFile), 0o755))
	must(t, os.MkdirAll(filepath.Dir(ratesChartFile), 0o755))
	must(t, os.WriteFile(resultsFile, []byte(page), 0o644))
}

// fullArchive saves samples of every row, in which peregrine is twice as good as Apache.
func fullArchive(t *testing.T) archive {
	enterCopyOfThePage(t)
	saved := archive(t.TempDir())
	for _, r := range productionRows {
		apache := sample{cpu: 20, rate: 500, offered: 1000, p50: 2, p99: 8}
		peregrine := sample{cpu: 10, rate: 1000, offered: 1000, p50: 1, p99: 4}
		must(t, saved.save(r, apacheName, series{Runs: "1 × 5 s", Samples: []sample{apache}}))
		must(t, saved.save(r, peregrineName, series{Runs: "1 × 5 s", Samples: []sample{peregrine}}))
	}
	return saved
}

func TestPageStatesHowEachRowWasMeasured(t *testing.T) {
	saved := fullArchive(t)
	repeated := []sample{{p50: 3, p99: 8}, {p50: 5, p99: 8, problems: []string{"1 failed"}}}
	must(t, saved.save(syncAloneRow, peregrineName, series{Began: time.Now(), Runs: "2 × 1 s", Samples: repeated}))
	must(t, saved.publish(productionRows))
	testutil.Contains(t, "the page", readText(t, resultsFile),
		"| SYNC_FLUSH, alone | 2.0 / 4.0 | 1.00 / 1.00 | – / – | 8.0 / 8.0 | 1.00 / 1.00 | – / – | – / – | "+
			"1 × 5 s / 2 × 1 s, not interleaved |",
		"1,624 queues | 2.0 / 1.0 | 1.00 / 0.25 | – / – | 8.0 / 4.0 | 1.00 / 0.50 | – / – | – / – | 1 × 5 s |",
		"- peregrine, SYNC_FLUSH, alone: 1 failed.",
	)
}

func TestChartOfRatesHasACurveForEachSideAndPercentile(t *testing.T) {
	must(t, fullArchive(t).publish(productionRows))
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
	saved := fullArchive(t)
	must(t, os.Remove(saved.file(takeoverRow, apacheName)))
	if err := saved.publish(productionRows); err == nil || !strings.HasSuffix(err.Error(), "--only takeover") {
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
