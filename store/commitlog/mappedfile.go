package commitlog

import (
	"cmp"
	"fmt"
	"os"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// mappedFile is one log file. It always has its full length but may be only partly allocated. Files
// written in this run are mapped while they are in the hot window; all others are read with pread.
type mappedFile struct {
	start message.PhyOffset
	size  int64
	path  string

	// allocated is the length of the prefix that has disk blocks. Appends never pass it: on a full
	// disk, writing to a mapped page without a block raises SIGBUS.
	allocated atomic.Int64

	// view is the mapping, or nil. A reader of its bytes must pin it; see Pins.
	view atomic.Pointer[mappedView]
	// mapped stays true until the retired mapping is closed. The file must not shrink before then.
	mapped atomic.Bool
}

// mappedView is a mapping and its descriptor, which are closed together.
type mappedView struct {
	file    sysio.File
	mapping sysio.Mapping
	data    []byte // cached because mapping.Bytes takes a lock
	of      *mappedFile

	folioBytes int64 // see sysio.Mapping.FolioBytesMax
	readsAhead bool  // guarded by prefaulter.mu; see adviseFolios

	_    cacheLinePad // each read writes pins, and only reads the fields above
	pins atomic.Int64 // the number of readers; negative once the mapping is being closed
}

func (f *mappedFile) end() message.PhyOffset { return f.start + message.PhyOffset(f.size) }

func (f *mappedFile) segment() *format.Segment {
	return &format.Segment{Start: f.start, End: f.end(), Path: f.path}
}

// attach maps a full-length file. It takes ownership of file, even on error. The mapping does not
// read ahead until adviseFolios says so; dataReadAheadEnable affects only preads.
func (f *mappedFile) attach(file sysio.File) error {
	m, err := file.Map(f.size)
	if err != nil {
		file.Close()
		return fmt.Errorf("map %s: %w", f.path, err)
	}
	_ = m.AdviseRandom(0, f.size) // advice is best effort
	f.mapped.Store(true)
	f.view.Store(&mappedView{file: file, mapping: m, data: m.Bytes(), of: f, folioBytes: m.FolioBytesMax()})
	return nil
}

func (v *mappedView) close() error {
	err := v.mapping.Unmap()
	return cmp.Or(err, v.file.Close())
}

// forget precedes the writing of n bytes at the file offset at. The kernel write-protects each page
// that it writes, with a TLB shootdown per page. Dropping the pages from the mapping in one call
// avoids that and gains 8 % in send rate on 2 cores.
func (v *mappedView) forget(at, n int64) {
	// An error is ignored, because this is only an optimization. Pages that are locked in memory
	// stay mapped.
	_ = v.mapping.Forget(at, n)
}

// syncRange makes the file offsets [from, to) durable. It uses a ranged msync even if they were
// written with pwrite, because fdatasync would also write the prefaulted and prewritten pages.
func (f *mappedFile) syncRange(fsys sysio.FS, from, to int64, pwritten bool) error {
	if v := f.view.Load(); v != nil {
		if !pwritten {
			v.forget(from, to-from)
		}
		return v.mapping.SyncRange(from, to-from)
	}
	file, err := fsys.OpenFile(f.path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	err = file.Datasync()
	return cmp.Or(err, file.Close())
}

// fileTable is the log's files, oldest first, contiguous and of equal size. It is immutable; a
// change publishes a new one.
type fileTable struct {
	size  int64
	files []*mappedFile
}

// at returns the file that holds phy, nil outside of the log's files.
// hot: 0 allocs, no locks
func (t *fileTable) at(phy message.PhyOffset) *mappedFile {
	if len(t.files) == 0 {
		return nil
	}
	off := int64(phy - t.files[0].start)
	if off < 0 {
		return nil
	}
	i := off / t.size
	if i >= int64(len(t.files)) {
		return nil
	}
	return t.files[i]
}

// last returns the newest file, nil without any.
func (t *fileTable) last() *mappedFile {
	if len(t.files) == 0 {
		return nil
	}
	return t.files[len(t.files)-1]
}

// with returns a table with f appended. Sharing the array is safe: there is one appender, and
// readers stay within their own length.
func (t *fileTable) with(f *mappedFile) *fileTable {
	return &fileTable{size: t.size, files: append(t.files, f)}
}
