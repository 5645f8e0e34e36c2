package sysio

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestCopyCachedSurvivesATruncatedFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log")
	if err := os.WriteFile(path, []byte(strings.Repeat("0123456789", 10_000)), 0o644); err != nil {
		t.Fatal(err)
	}
	f, err := OS{}.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	dst := make([]byte, 4)
	if !CopyCached(f, dst, 90_003) || string(dst) != "3456" {
		t.Errorf("copied %q, want \"3456\"", dst)
	}
	if err := os.Truncate(path, 0); err != nil {
		t.Fatal(err)
	}
	if CopyCached(f, dst, 90_003) {
		t.Errorf("copied %q from a part that the file no longer has", dst)
	}
	f.Close()
	if n := copyMappings.Load(); n != 0 {
		t.Errorf("%d mappings are left after Close, want 0", n)
	}
}
