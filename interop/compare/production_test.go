package main

import (
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/testutil"
)

func readText(t *testing.T, file string) string {
	t.Helper()
	text, err := os.ReadFile(file)
	testutil.Must(t, err)
	return string(text)
}

// enterCopyOfThePages changes to a directory in which the results can be published.
func enterCopyOfThePages(t *testing.T) {
	dir := t.TempDir()
	testutil.Must(t, os.MkdirAll(filepath.Join(dir, filepath.Dir(latencyChartFile)), 0o755))
	for _, file := range []string{readmeFile, chineseReadmeFile, resultsFile} {
		copied := filepath.Join(dir, file)
		testutil.Must(t, os.MkdirAll(filepath.Dir(copied), 0o755))
		testutil.Must(t, os.WriteFile(copied, []byte(readText(t, filepath.Join("..", "..", file))), 0o644))
	}
	t.Chdir(dir)
}

func TestProductionRowsAreComparedWithTheirBaseline(t *testing.T) {
	queuesRow := productionRows[2]
	rep := &productionReport{runs: map[*row]string{syncAloneRow: "2 × 1 s", queuesRow: "1 × 5 s"}}
	rep.sides = []string{apacheName, peregrineName}
	rep.results = []result{
		resultOf(syncAloneRow, [][]sample{{{p50: 2, p99: 8}}, {{p50: 3, p99: 8}, {p50: 5, p99: 8, problems: []string{"1 failed"}}}}),
		resultOf(queuesRow, [][]sample{{{p50: 2, p99: 8}}, {{p50: 1, p99: 4}}}),
	}
	testutil.Contains(t, "the report", rep.markdown(),
		"| SYNC_FLUSH, alone | 2.0 / 4.0 | 1.00 / 1.00 | – / – | 8.0 / 8.0 | 1.00 / 1.00 | – / – | – / – | 2 × 1 s |",
		"1,624 queues | 2.0 / 1.0 | 1.00 / 0.25 | – / – | 8.0 / 4.0 | 1.00 / 0.50 | – / – | – / – | 1 × 5 s |",
		"- peregrine, SYNC_FLUSH, alone: 1 failed.",
	)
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
