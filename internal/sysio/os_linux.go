//go:build !portable

package sysio

import (
	"fmt"
	"io"
	"io/fs"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"
)

// preallocate also sets the final size, so that later fdatasync calls have no size change to
// record.
func preallocate(fd int, off, n int64) error {
	return unix.Fallocate(fd, 0, off, n)
}

func datasync(fd int) error { return unix.Fdatasync(fd) }

func adviseReads(fd int, random bool) error {
	if random {
		return unix.Fadvise(fd, 0, 0, unix.FADV_RANDOM)
	}
	return unix.Fadvise(fd, 0, 0, unix.FADV_NORMAL)
}

func readCached(fd int, p []byte, off int64) (int, error) {
	return unix.Preadv2(fd, [][]byte{p}, off, unix.RWF_NOWAIT)
}

// resident reports whether all of the page-aligned b is in memory.
func resident(b []byte) bool {
	var states [256]byte
	for page := int(osPageSize); len(b) > 0; {
		n := min(len(b), len(states)*page)
		// x/sys has no wrapper. Neither pointer outlives the call.
		if _, _, errno := unix.Syscall(unix.SYS_MINCORE, uintptr(unsafe.Pointer(&b[0])), uintptr(n),
			uintptr(unsafe.Pointer(&states))); errno != 0 {
			return true
		}
		for _, state := range states[:(n+page-1)/page] {
			if state&1 == 0 {
				return false
			}
		}
		b = b[n:]
	}
	return true
}

func populateWrite(b []byte) error { return unix.Madvise(b, unix.MADV_POPULATE_WRITE) }

func statfsUnit(st *unix.Statfs_t) int64 {
	if st.Frsize > 0 {
		return st.Frsize
	}
	return st.Bsize
}

// lockByte0 takes an "open file description" lock on byte 0. It excludes a Java broker, whose
// FileChannel.tryLock(0, 1, false) is a POSIX record lock on the same byte; flock(2) would not.
//
// Linux before 3.15 and some sandboxes lack such locks. There it takes a POSIX lock and sets
// isProcessWide: the caller must then keep the process from closing any descriptor of the file, and
// from locking it twice.
func lockByte0(f *os.File) (isProcessWide bool, err error) {
	_, err = fcntlByte0(f, unix.F_OFD_SETLK)
	if err == unix.EINVAL {
		isProcessWide = true
		_, err = fcntlByte0(f, unix.F_SETLK)
	}
	return isProcessWide, lockError(f, err)
}

func fcntlByte0(f *os.File, command int) (unix.Flock_t, error) {
	lk := unix.Flock_t{Type: unix.F_WRLCK, Whence: io.SeekStart, Start: 0, Len: 1}
	err := retryEINTR(func() error { return unix.FcntlFlock(f.Fd(), command, &lk) })
	return lk, err
}

func lockError(f *os.File, err error) error {
	switch {
	case err == nil:
		return nil
	case err == unix.EAGAIN || err == unix.EACCES:
		_, pid, _ := lockHolder(f)
		return &LockedError{Path: f.Name(), PID: pid}
	case err == unix.ENOLCK || err == unix.EINVAL || err == unix.ENOSYS || err == unix.EOPNOTSUPP:
		return &fs.PathError{Op: "lock", Path: f.Name(), Err: fmt.Errorf("%w: %w", ErrNoLocks, err)}
	}
	return &fs.PathError{Op: "lock", Path: f.Name(), Err: err}
}

// lockHolder reports whether another process holds byte 0. The kernel knows the process only for a
// POSIX lock, and pid is otherwise 0.
func lockHolder(f *os.File) (held bool, pid int, err error) {
	lk, err := fcntlByte0(f, unix.F_OFD_GETLK)
	if err == unix.EINVAL {
		lk, err = fcntlByte0(f, unix.F_GETLK)
	}
	if err != nil || lk.Type == unix.F_UNLCK {
		return false, 0, err
	}
	return true, max(int(lk.Pid), 0), nil
}

// LockState reports whether byte 0 of a file is locked, without creating or locking the file. pid
// is as in LockedError. The error matches ErrNoLocks if Lock would fail for that reason. The
// process that holds the lock must not call it.
func LockState(path string) (held bool, pid int, err error) {
	f, err := os.Open(path)
	if err != nil {
		return false, 0, err
	}
	defer f.Close()
	held, pid, err = lockHolder(f)
	return held, pid, lockError(f, err)
}
