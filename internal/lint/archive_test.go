package lint

import (
	"archive/tar"
	"compress/gzip"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

func TestArchiveDoesNotDependOnItsBuilder(t *testing.T) {
	t.Parallel()
	name := filepath.Join(t.TempDir(), "release.tar.gz")
	pack := exec.Command("sh", "-c", `umask 077 && sh ../../deploy/archive.sh /bin/sh ../uplot/LICENSE "$0"`, name)
	if out, err := pack.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	file, err := os.Open(name)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	unzipped, err := gzip.NewReader(file)
	if err != nil {
		t.Fatal(err)
	}
	entries := tar.NewReader(unzipped)
	for {
		entry, err := entries.Next()
		if err == io.EOF {
			return
		}
		if err != nil {
			t.Fatal(err)
		}
		if entry.Uid != 0 || entry.Gid != 0 || entry.Mode&0o066 != 0o044 {
			t.Errorf("%s has owner %d:%d and mode %o", entry.Name, entry.Uid, entry.Gid, entry.Mode)
		}
	}
}
