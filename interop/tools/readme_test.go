//go:build integration

package tools

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/interop"
)

func TestReadmeCommandsWork(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	quickStart := interop.ReadPage(t, "../README.md")[0]
	dir := t.TempDir()
	interop.Must(t, os.Mkdir(filepath.Join(dir, "bin"), 0o755))
	interop.Must(t, os.Symlink(interop.PeregrineBinary(t), filepath.Join(dir, "bin", "peregrine")))
	shell := interop.Command(dir, "/bin/sh", "-ec", quickStart.Text)
	// No PATH: the binary must suffice.
	shell.Env = []string{"NAMESRV_ADDR=" + interop.StartBroker(t, interop.BrokerConfig{}, true).NameServer()}
	out, err := shell.CombinedOutput()
	if text := string(out); err != nil || !strings.Contains(text, "  hello\n") || !strings.HasSuffix(text, "total lag: 2\n") {
		t.Errorf("%v; the commands printed:\n%s", err, out)
	}
	interop.Must(t, quickStart.CheckOutput(string(out)))
}
