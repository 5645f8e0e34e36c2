package sysio

import (
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// LockDir takes an exclusive flock(2) on a directory until Close or process exit. Unlike a lock
// file it cannot be deleted, and it catches two configurations that share only this directory. It
// does not exclude Apache RocketMQ; Lock does.
func (OS) LockDir(dir string) (io.Closer, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		f.Close()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return nil, &LockedError{Path: dir}
		}
		return nil, &os.PathError{Op: "flock", Path: dir, Err: err}
	}
	return f, nil
}

// Writable returns an error unless this process can list dir and create files in it. The error is
// ENOTDIR if dir is not a directory.
func Writable(dir string) error {
	if info, err := os.Stat(dir); err == nil && !info.IsDir() {
		return &os.PathError{Op: "access", Path: dir, Err: unix.ENOTDIR}
	}
	if err := unix.Access(dir, unix.R_OK|unix.W_OK|unix.X_OK); err != nil {
		return &os.PathError{Op: "access", Path: dir, Err: err}
	}
	return nil
}
