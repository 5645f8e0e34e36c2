package dump

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

// A repair replaces a corrupt batch record, and leaves files of the size that Apache RocketMQ had.
func TestRepairOfABatchTopic(t *testing.T) {
	dir := testutil.Unpack(t, "../../broker/testdata/kinds/batchcq.tar.gz", t.TempDir())
	log, err := os.OpenFile(filepath.Join(dir, "commitlog/00000000000000000000"), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	if _, err := log.WriteAt([]byte("X"), 3500); err != nil {
		t.Fatal(err)
	}
	for i, args := range [][]string{{"--verify"}, {"--repair", "--fill", "--yes"}, {"--verify"}} {
		cmd := Command()
		cmd.SetArgs(append(args, "--store", dir))
		var out strings.Builder
		cmd.SetOut(&out)
		cmd.SetErr(&out)
		if err := cmd.Execute(); strings.Contains(out.String(), "\n0 findings") != (i > 0) {
			t.Fatalf("%v: %v\n%s", args, err, &out)
		}
	}
	if files, _ := filepath.Glob(filepath.Join(dir, "batchconsumequeue/KBatch/0/*")); len(files) != 3 {
		t.Errorf("files: %v", files)
	}
}
