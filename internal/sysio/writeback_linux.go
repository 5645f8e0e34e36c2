//go:build !portable

package sysio

import "golang.org/x/sys/unix"

func (o *osFile) startWriteback() error {
	if err := o.acquire("sync_file_range"); err != nil {
		return err
	}
	defer o.release()
	if err := unix.SyncFileRange(o.fd, 0, 0, unix.SYNC_FILE_RANGE_WRITE); err != nil {
		return o.fail("sync_file_range", err)
	}
	return nil
}
