// Package storetest holds fixtures for tests of the store. Only tests import it.
package storetest

import (
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/sysio"
)

// SupportsCachedReads reports whether the file system of dir supports non-blocking reads
// (sysio.File.ReadCachedAt).
func SupportsCachedReads(t testing.TB, dir string) bool {
	t.Helper()
	f, err := sysio.OS{}.OpenFile(filepath.Join(dir, "cached"), os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt([]byte("here"), 0); err != nil {
		t.Fatal(err)
	}
	return f.ReadCachedAt(make([]byte, 4), 0) == 4
}
