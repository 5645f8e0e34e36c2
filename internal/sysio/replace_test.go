package sysio_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/sysio"
)

func TestReplaceIsAllOrNothing(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "file")
	failure := errors.New("write failed")
	for _, step := range []struct {
		text, want string
		err        error
	}{{"the first", "the first", nil}, {"second", "second", nil}, {"third", "second", failure}} {
		err := sysio.Replace(sysio.OS{}, path, 0o600, func(f sysio.File) error {
			if _, err := f.WriteAt([]byte(step.text), 0); err != nil {
				return err
			}
			return step.err
		})
		got, _ := os.ReadFile(path)
		entries, _ := os.ReadDir(dir)
		if err != step.err || string(got) != step.want || len(entries) != 1 {
			t.Fatalf("writing %q: error %v, content %q, files %v", step.text, err, got, entries)
		}
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, error %v", info, err)
	}
}

func TestReplaceDoesNotWriteASecretIntoALeftover(t *testing.T) {
	path := filepath.Join(t.TempDir(), "acl.json")
	leftover, err := os.OpenFile(path+".tmp", os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		t.Fatal(err)
	}
	defer leftover.Close()
	err = sysio.Replace(sysio.OS{}, path, 0o600, func(f sysio.File) error {
		_, err := f.WriteAt([]byte("secret"), 0)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the file is %v: %v", info, err)
	}
	if n, _ := leftover.Read(make([]byte, 1)); n > 0 {
		t.Error("a reader of the leftover sees the content")
	}
}
