//go:build integration

package interop

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestReadmeCommandsWork(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	script := readPage(t, "../README.md")[0].text
	dir := t.TempDir()
	must(t, os.Mkdir(filepath.Join(dir, "bin"), 0o755))
	must(t, os.Symlink(peregrineBinary(t), filepath.Join(dir, "bin", "peregrine")))
	shell := command(dir, "/bin/sh", "-ec", script)
	shell.Env = []string{"NAMESRV_ADDR=" + startBroker(t, settings{}, true).NameServer()} // no PATH: the binary must suffice
	out, err := shell.CombinedOutput()
	if text := string(out); err != nil || !strings.Contains(text, "  hello\n") || !strings.HasSuffix(text, "total lag: 2\n") {
		t.Errorf("%v; the commands printed:\n%s", err, out)
	}
}
