package sysio

import (
	"runtime/debug"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// A mapping keeps a page table entry for each page that was ever read through it, which is 2 MiB
// for each GiB. So CopyCached maps only a few files at a time, and each only for a while.
const (
	copyMappingsMax = 16
	copyMappingTime = 10 * time.Second
)

var copyMappings atomic.Int32

// CopyCached is ReadAt for a few bytes that IsCached has just reported. It copies them from a
// mapping, which takes a tenth of the time of a system call. If it returns false, use ReadAt.
//
// It must not run on an event loop, because the kernel may have evicted the page after all.
func CopyCached(f File, dst []byte, off int64) (ok bool) {
	o, isOS := f.(*osFile)
	if !isOS || o.acquire("mmap") != nil {
		return false
	}
	defer o.release()
	data := o.mapForCopies()
	if off+int64(len(dst)) > int64(len(data)) {
		return false
	}

	// Where ReadAt returns an error, as for a failing disk or a truncated file, the copy raises
	// SIGBUS. That would otherwise end the process.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() { _ = recover() }()
	copy(dst, data[off:])
	return true
}

// mapForCopies returns the mapping of CopyCached, or nil. It is valid until o.release.
func (o *osFile) mapForCopies() []byte {
	if data := o.forCopies.Load(); data != nil {
		return *data
	}
	if copyMappings.Load() >= copyMappingsMax {
		return nil
	}
	size, _ := o.Size() // after an error, the size of 0 makes Mmap fail
	data, err := unix.Mmap(o.fd, 0, int(size), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return nil
	}
	if !o.forCopies.CompareAndSwap(nil, &data) {
		_ = unix.Munmap(data) // another goroutine was first
		return nil
	}
	copyMappings.Add(1)
	time.AfterFunc(copyMappingTime, o.unmapForCopies)
	return data
}

func (o *osFile) unmapForCopies() {
	o.mu.Lock() // waits for the copies that are in progress
	data := o.forCopies.Swap(nil)
	o.mu.Unlock()
	if data != nil {
		_ = unix.Munmap(*data)
		copyMappings.Add(-1)
	}
}
