//go:build !portable

package sysio_test

import (
	"errors"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

// Linux before 3.15 answers in this way.
func TestLockWithoutOpenFileDescriptionLocks(t *testing.T) {
	path := filepath.Join(t.TempDir(), "lock")
	isFree := func() bool {
		output, _, stop := startLockChild(t, "posix:"+path)
		stop()
		return output == "true false"
	}
	testutil.FailFcntl(t, unix.EINVAL, unix.F_OFD_GETLK, unix.F_OFD_SETLK)
	l, err := sysio.OS{}.Lock(path)
	testutil.Must(t, err)
	testutil.Must(t, create(t, sysio.OS{}, path, "run").Close())
	testutil.Equal(t, "the text of the lock file", content(t, sysio.OS{}, path), "run")
	if _, err := (sysio.OS{}).Lock(path); !errors.Is(err, sysio.ErrLocked) {
		t.Errorf("a second lock in this process: %v, want ErrLocked", err)
	}
	testutil.Equal(t, "whether the lock is free after the file was written and read", isFree(), false)
	testutil.Must(t, l.Close())
	testutil.Equal(t, "whether the lock is free after Close", isFree(), true)

	_, child, _ := startLockChild(t, "posix:"+path)
	_, holder, err := sysio.LockState(path)
	testutil.Must(t, err)
	testutil.Equal(t, "the holder of the lock", holder, child)
}
