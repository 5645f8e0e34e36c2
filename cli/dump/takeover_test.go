package dump

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

// A repair works on Apache's directory as it is, and completes the takeover.
func TestRepairOfOtherStoreKinds(t *testing.T) {
	const dledger = "dledger-n0/data/00000000000000000000"
	for _, c := range []struct {
		fixture, file string
		at, bytes     int
		records       string // that are valid afterwards
	}{
		{"dledger", dledger, 584 + 30, 2, "243"},    // the header of an entry
		{"dledger", dledger, 584 + 200, 1, "243"},   // a body
		{"dledger", dledger, 584 + 48, 1500, "243"}, // three records, and the headers between them
		{"multipath", "log-c/00000000000000131072", 500, 1, "240"},
		{"propcrc", "commitlog/00000000000000000000", 19, 1, "10"},
		{"rocksdb", "commitlog/00000000000000065536", 300, 1, ""},
	} {
		dir := testutil.Unpack(t, "../../broker/testdata/kinds/"+c.fixture+".tar.gz", t.TempDir())
		log, err := os.ReadFile(filepath.Join(dir, c.file))
		copy(log[c.at:], strings.Repeat("X", c.bytes))
		if err != nil || os.WriteFile(filepath.Join(dir, c.file), log, 0o644) != nil {
			t.Fatal(c.file, err)
		}
		settings := []string{"--store", dir, "mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000", "maxHashSlotNum=200",
			"maxIndexNum=1000"}
		if c.fixture == "multipath" {
			settings = append(settings, "storePathCommitLog="+dir+"/log-a,"+dir+"/log-b", "readOnlyCommitLogStorePaths="+dir+"/log-c")
		}
		for i, args := range [][]string{{"--verify"}, {"--repair", "--fill", "--yes"}, {"--verify"}} {
			var out strings.Builder
			dump(append(args, settings...), &out, &out)
			if strings.Contains(out.String(), "\n0 findings") != (i > 0) ||
				i > 0 && !strings.Contains(out.String(), c.records+" valid records") {
				t.Fatalf("%+v, %v:\n%s", c, args, &out)
			}
		}
	}
}
