//go:build !portable

package sysio

import "golang.org/x/sys/unix"

// PunchHole zeroes [off, off+n) and frees its blocks without changing the size, or fails with
// errors.ErrUnsupported. It is an optional method of File. Durable after Datasync.
func (o *osFile) PunchHole(off, n int64) error {
	if off < 0 || n <= 0 || off+n < off {
		return o.fail("punch", ErrRange)
	}
	return o.onDescriptor("punch", func() error {
		return unix.Fallocate(o.fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, off, n)
	})
}
