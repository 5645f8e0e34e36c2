//go:build !portable

package sysio

import (
	"bytes"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"testing"
)

// openUnwritable returns a file whose writes succeed, but whose writebacks fail.
func openUnwritable(t *testing.T, fsys OS) (file *osFile, repair func()) {
	opened, err := fsys.OpenFile(filepath.Join(t.TempDir(), "file"), os.O_RDWR|os.O_CREATE, FileMode)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { opened.Close() })
	file = opened.(*osFile)
	fd := file.fd
	file.fd = -1
	return file, func() { file.fd = fd }
}

func TestSteadyWriteKeepsItsContent(t *testing.T) {
	fsys, path := OS{WritesSteadily: true}, filepath.Join(t.TempDir(), "file")
	content := make([]byte, 3*WriteBackBytes+17)
	_, _ = rand.Read(content)
	if err := AtomicWriteFile(fsys, path, content, false); err != nil {
		t.Fatal(err)
	}
	if read, err := ReadFile(fsys, path); err != nil || !bytes.Equal(read, content) {
		t.Errorf("read %d bytes that differ from those written; %v", len(read), err)
	}
}

// The failure shows when the first writeback happens.
func TestSteadyWritesReachTheDeviceInSteps(t *testing.T) {
	for _, size := range []int{PageSize, 10 * WriteBackBytes} {
		file, repair := openUnwritable(t, OS{WritesSteadily: true})
		var written int
		var err error
		for err == nil && written <= WriteBackBytes {
			var n int
			n, err = file.WriteAt(make([]byte, size), int64(written))
			written += n
		}
		if written != WriteBackBytes || !errors.Is(err, ErrWriteBack) {
			t.Errorf("writes of %d bytes: %d were written, with the error %v", size, written, err)
		}
		repair()
		for _, err := range []error{file.Datasync(), file.Sync()} {
			if !errors.Is(err, ErrWriteBack) {
				t.Errorf("a sync after the failed writeback returned %v", err)
			}
		}
	}
}

// An event loop appends to the log with WriteAt, and must not wait for the device.
func TestMappedFileIsLeftToItsOwner(t *testing.T) {
	file, repair := openUnwritable(t, OS{WritesSteadily: true})
	repair()
	if err := file.Truncate(PageSize); err != nil {
		t.Fatal(err)
	}
	mapping, err := file.Map(PageSize)
	if err != nil {
		t.Fatal(err)
	}
	defer mapping.Unmap()
	file.fd = -1
	if _, err := file.WriteAt(make([]byte, 2*WriteBackBytes), 0); err != nil {
		t.Error(err)
	}
}
