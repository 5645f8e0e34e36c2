package transaction

import (
	"errors"
	"io"
	"io/fs"
	"os"

	"peregrine/internal/testutil"
)

// sysioRead reads a file from the fixture's disk.
func sysioRead(b *fixture, path string) ([]byte, error) {
	f, err := b.fs.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	size, err := f.Size()
	testutil.Must(b.t, err)
	data := make([]byte, size)
	if _, err := f.ReadAt(data, 0); err != nil && err != io.EOF {
		b.t.Fatal(err)
	}
	return data, nil
}

// sysioWrite restores the result of sysioRead.
func sysioWrite(b *fixture, path string, data []byte, err error) {
	if errors.Is(err, fs.ErrNotExist) {
		testutil.Must(b.t, b.fs.Remove(path))
		if err := b.fs.Remove(path + ".bak"); err != nil && !errors.Is(err, fs.ErrNotExist) {
			b.t.Fatal(err)
		}
		return
	}
	testutil.Must(b.t, err)
	f, err := b.fs.OpenFile(path, os.O_RDWR|os.O_TRUNC, 0o644)
	testutil.Must(b.t, err)
	defer f.Close()
	_, err = f.WriteAt(data, 0)
	testutil.Must(b.t, err)
}
