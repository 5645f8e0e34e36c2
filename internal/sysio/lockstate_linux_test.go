package sysio_test

import (
	"errors"
	"io/fs"
	"path/filepath"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

func TestLockStateDoesNotLock(t *testing.T) {
	path := filepath.Join(t.TempDir(), "lock")
	if _, _, err := sysio.LockState(path); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a missing file: %v", err)
	}
	l, err := sysio.OS{}.Lock(path)
	testutil.Must(t, err)
	if held, pid, err := sysio.LockState(path); !held || pid != 0 || err != nil {
		t.Errorf("with an OFD lock: %v %d %v", held, pid, err)
	}
	testutil.Must(t, l.Close())
	for range 2 {
		if held, _, err := sysio.LockState(path); held || err != nil {
			t.Errorf("a free lock: %v %v", held, err)
		}
	}
	_, child, stop := startLockChild(t, "posix:"+path)
	if held, pid, err := sysio.LockState(path); !held || pid != child || err != nil {
		t.Errorf("with a POSIX lock: %v %d %v, want pid %d", held, pid, err, child)
	}
	stop()
}
