//go:build !portable

package sysio

import "golang.org/x/sys/unix"

// NextData returns the first offset at or after off that may hold data (SEEK_DATA), or the file
// size if there is none. File systems that do not track holes return off. It is an optional method
// of File.
func (o *osFile) NextData(off int64) (int64, error) {
	if off < 0 {
		return 0, o.fail("seek", ErrRange)
	}
	if err := o.acquire("seek"); err != nil {
		return 0, err
	}
	defer o.release()
	// This moves the file position, which no other method uses.
	at, err := unix.Seek(o.fd, off, unix.SEEK_DATA)
	switch err {
	case nil:
		return at, nil
	case unix.ENXIO: // no data after off
		var st unix.Stat_t
		if err := unix.Fstat(o.fd, &st); err != nil {
			return 0, o.fail("seek", err)
		}
		return max(off, st.Size), nil
	case unix.EINVAL, unix.EOPNOTSUPP:
		return off, nil
	}
	return 0, o.fail("seek", err)
}
