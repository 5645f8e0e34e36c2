package sysio_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"go.uber.org/goleak"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

// lockChildEnv makes the test binary a second process that takes the lock of the file named by it.
const lockChildEnv = "SYSIO_TEST_LOCK_CHILD"

func TestMain(m *testing.M) {
	if path := os.Getenv(lockChildEnv); path != "" {
		lockChild(path)
		return
	}
	code := m.Run()
	if err := goleak.Find(); err != nil && code == 0 {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	if left := mappedFiles(os.TempDir()); len(left) > 0 && code == 0 {
		fmt.Fprintln(os.Stderr, "mappings left:", left)
		code = 1
	}
	os.Exit(code)
}

// mappedFiles returns the lines of /proc/self/maps that name a file below dir.
func mappedFiles(dir string) []string {
	data, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		return nil // not Linux
	}
	var found []string
	for line := range strings.Lines(string(data)) {
		if strings.Contains(line, " "+dir+"/Test") {
			found = append(found, strings.TrimSpace(line))
		}
	}
	return found
}

// eachFS runs a test on both the real and the simulated file system.
func eachFS(t *testing.T, run func(t *testing.T, fsys sysio.FS, dir string)) {
	t.Run("os", func(t *testing.T) { run(t, sysio.OS{}, t.TempDir()) })
	t.Run("fault", func(t *testing.T) {
		x := faultfs.New()
		if err := x.MkdirAll("dir", 0o755); err != nil {
			t.Fatal(err)
		}
		run(t, x, "dir")
		if files, mappings := x.Open(); files != 0 || mappings != 0 {
			t.Errorf("%d files and %d mappings left open", files, mappings)
		}
	})
}

func create(t *testing.T, fsys sysio.FS, path string, data string) sysio.File {
	t.Helper()
	f, err := fsys.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o644)
	testutil.Must(t, err)
	if data != "" {
		_, err = f.WriteAt([]byte(data), 0)
		testutil.Must(t, err)
	}
	return f
}

func content(t *testing.T, fsys sysio.FS, path string) string {
	t.Helper()
	data, err := sysio.ReadFile(fsys, path)
	testutil.Must(t, err)
	return string(data)
}

func at(t *testing.T, fsys sysio.FS, path string, off int64, n int) string {
	t.Helper()
	f, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	testutil.Must(t, err)
	defer f.Close()
	b := make([]byte, n)
	_, err = f.ReadAt(b, off)
	testutil.Must(t, err)
	return string(b)
}
