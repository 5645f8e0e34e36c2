//go:build !linux || portable

package sysio

import (
	"errors"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// The portable forms let developers build and test elsewhere. They are correct but slower, and the
// lock does not exclude a Java broker: production is Linux. The build tag "portable" selects them
// on Linux, so that they can be tested.

func preallocate(int, int64, int64) error { return errors.ErrUnsupported }

func datasync(fd int) error { return unix.Fsync(fd) }

func adviseReads(int, bool) error { return errors.ErrUnsupported }

func readCached(int, []byte, int64) (int, error) { return 0, errors.ErrUnsupported }

func boundReadAhead(string, []byte) error { return errors.ErrUnsupported }

func adviseRandom(b []byte) error { return unix.Madvise(b, unix.MADV_RANDOM) }

func folioBytesMax(string) int64 { return PageSize }

func splitFolio([]byte) error { return errors.ErrUnsupported }

func (o *osFile) continueWriteback() error { return nil }

func populateWrite([]byte) error { return unix.ENOSYS }

func resident([]byte) bool { return true }

func statfsUnit(st *unix.Statfs_t) int64 { return int64(st.Bsize) }

func lockByte0(f *os.File) (isProcessWide bool, err error) {
	err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if err == unix.EWOULDBLOCK {
		return false, &LockedError{Path: f.Name()}
	}
	if err != nil {
		return false, &fs.PathError{Op: "lock", Path: f.Name(), Err: err}
	}
	return false, nil
}
