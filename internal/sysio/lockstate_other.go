//go:build !linux || portable

package sysio

import (
	"errors"
	"os"
)

// LockState is unsupported because flock(2) cannot be queried.
func LockState(path string) (held bool, pid int, err error) {
	return false, 0, &os.PathError{Op: "query lock", Path: path, Err: errors.ErrUnsupported}
}
