package sysio

import (
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

// osMapping is a mapping of a real file. Unmap waits for calls in progress, so that they cannot act
// on a reused address range.
type osMapping struct {
	mu       sync.RWMutex // guards data
	path     string
	data     []byte // nil after Unmap
	writable bool
}

func (m *osMapping) Bytes() []byte {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.data
}

// osPageSize is the alignment that msync, madvise and mlock require.
var osPageSize = int64(os.Getpagesize())

// pages returns the pages of the mapping that hold [off, off+n). The caller holds mu.
func (m *osMapping) pages(op string, off, n int64) ([]byte, error) {
	if m.data == nil {
		return nil, &fs.PathError{Op: op, Path: m.path, Err: fs.ErrClosed}
	}
	if off < 0 || n < 0 || off > int64(len(m.data)) || n > int64(len(m.data))-off {
		return nil, &fs.PathError{Op: op, Path: m.path, Err: ErrRange}
	}
	if n == 0 {
		return nil, nil
	}
	// The end needs no rounding: the kernel takes the whole last page.
	return m.data[off&^(osPageSize-1) : off+n], nil
}

// SyncRange implements Mapping.
// hot: 0 allocs, one msync
func (m *osMapping) SyncRange(off, n int64) error {
	return m.onPages("msync", off, n, func(b []byte) error { return unix.Msync(b, unix.MS_SYNC) })
}

// Populate implements Mapping.
func (m *osMapping) Populate(off, n int64) error {
	return m.onPages("populate", off, n, func(b []byte) error {
		if !m.writable {
			return fs.ErrPermission
		}
		err := populateWrite(b)
		if err == unix.EINVAL || err == unix.ENOSYS {
			touch(b)
			return nil
		}
		return err
	})
}

// touch dirties each page of the page-aligned b. It adds 0 atomically, so a concurrent write is not
// undone.
func touch(b []byte) {
	for i := int64(0); i < int64(len(b)); i += osPageSize {
		// Less than a word of the last page may belong to the file, but the whole page is mapped.
		atomic.AddUint32((*uint32)(unsafe.Add(unsafe.Pointer(unsafe.SliceData(b)), i)), 0)
	}
}

func (m *osMapping) AdviseRandom(off, n int64) error {
	return m.onPages("madvise", off, n, adviseRandom)
}

func (m *osMapping) BoundReadAhead(off, n int64) error {
	return m.onPages("madvise", off, n, func(b []byte) error { return boundReadAhead(m.path, b) })
}

func (m *osMapping) FolioBytesMax() int64 { return folioBytesMax(m.path) }

func (m *osMapping) Split(off int64) error { return m.onPages("madvise", off, 1, splitFolio) }

// Fetch implements Mapping.
func (m *osMapping) Fetch(off, n int64) error {
	return m.onPages("madvise", off, n, func(b []byte) error { return unix.Madvise(b, unix.MADV_WILLNEED) })
}

// Resident implements Mapping.
// hot: 0 allocs, one mincore for 256 pages
func (m *osMapping) Resident(off, n int64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	b, err := m.pages("mincore", off, n)
	return err == nil && resident(b)
}

// Forget implements Mapping.
// hot: 0 allocs, at most one madvise
func (m *osMapping) Forget(off, n int64) error {
	return m.onPages("madvise", off, n, func(b []byte) error {
		whole := int64(len(b)) &^ (osPageSize - 1)
		if whole == 0 {
			return nil
		}
		return unix.Madvise(b[:whole], unix.MADV_DONTNEED)
	})
}

func (m *osMapping) Lock(off, n int64) error { return m.onPages("mlock", off, n, unix.Mlock) }

func (m *osMapping) Unlock(off, n int64) error { return m.onPages("munlock", off, n, unix.Munlock) }

func (m *osMapping) onPages(op string, off, n int64, call func([]byte) error) error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	b, err := m.pages(op, off, n)
	if err != nil || len(b) == 0 {
		return err
	}
	if err := retryEINTR(func() error { return call(b) }); err != nil {
		return &fs.PathError{Op: op, Path: m.path, Err: err}
	}
	return nil
}

func (m *osMapping) Unmap() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.data == nil {
		return &fs.PathError{Op: "munmap", Path: m.path, Err: fs.ErrClosed}
	}
	err := unix.Munmap(m.data)
	m.data = nil
	if err != nil {
		return &fs.PathError{Op: "munmap", Path: m.path, Err: err}
	}
	return nil
}
