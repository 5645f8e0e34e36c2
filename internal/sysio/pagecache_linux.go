//go:build !portable

package sysio

import (
	"errors"

	"golang.org/x/sys/unix"
)

// IsCached implements the function of that name with mincore.
func (o *osFile) IsCached(off, n int64) bool {
	if off < 0 || n <= 0 || o.acquire("mincore") != nil {
		return true
	}
	defer o.release()
	o.probeOnce.Do(o.mapProbe)
	start := off - off%osPageSize
	if off+n <= int64(len(o.probe)) {
		return resident(o.probe[start : off+n])
	}

	// The file has grown since it was mapped, or too many files are mapped already.
	if size, err := o.Size(); err != nil || off+n > size {
		return true
	}
	pages, err := unix.Mmap(o.fd, start, int(off+n-start), unix.PROT_NONE, unix.MAP_SHARED)
	if err != nil {
		return true
	}
	defer unix.Munmap(pages)
	return resident(pages)
}

// mapProbe sets o.probe if it can.
func (o *osFile) mapProbe() {
	size, err := o.Size()
	if err != nil || probeMappings.Load() >= probeMappingsMax {
		return
	}
	o.probe, err = unix.Mmap(o.fd, 0, int(size), unix.PROT_NONE, unix.MAP_SHARED)
	if err == nil {
		probeMappings.Add(1)
	}
}

// probeMappingsMax is well below the kernel's default limit of 65,530 mappings for a process. At
// that limit the Go runtime could not get memory, and would end the process.
const probeMappingsMax = 8192

func (o *osFile) startRead(off, n int64) {
	if o.acquire("fadvise") == nil {
		defer o.release()
		_ = unix.Fadvise(o.fd, off, n, unix.FADV_WILLNEED) // the read that follows reports any error
	}
}

// WriteBack implements the function of that name.
func (o *osFile) WriteBack(off, n int64) error {
	return o.syncFileRange(off, n, unix.SYNC_FILE_RANGE_WRITE|unix.SYNC_FILE_RANGE_WAIT_AFTER)
}

// StartWriteback implements the function of that name.
func (o *osFile) StartWriteback(off, n int64) error {
	return o.syncFileRange(off, n, unix.SYNC_FILE_RANGE_WRITE)
}

func (o *osFile) continueWriteback() error {
	return o.syncFileRange(0, 0, unix.SYNC_FILE_RANGE_WAIT_BEFORE|unix.SYNC_FILE_RANGE_WRITE)
}

func (o *osFile) syncFileRange(off, n int64, flags int) error {
	err := o.onDescriptor("sync_file_range", func() error { return unix.SyncFileRange(o.fd, off, n, flags) })
	isRefusedBySandbox := errors.Is(err, errors.ErrUnsupported) || errors.Is(err, unix.EPERM) || errors.Is(err, unix.EINVAL)
	if isRefusedBySandbox {
		return nil
	}
	return err
}
