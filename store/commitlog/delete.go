package commitlog

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// OldestDeletable returns the oldest file if a later file holds a durable record, and nil
// otherwise. The log therefore never becomes empty, even after a power loss.
func (l *CommitLog) OldestDeletable() *format.Segment {
	table := l.files.Load()
	if len(table.files) < 2 {
		return nil
	}
	f := table.files[0]
	if f.end() >= l.Flushed() {
		return nil
	}
	return f.segment()
}

// DeleteOldest unlinks the file that OldestDeletable returned; the caller must serialize the two
// and close the result. gone means that the file was already deleted externally, in which case the
// result is nil. After an error the file is still part of the log.
func (l *CommitLog) DeleteOldest(gone bool) (*DeletedFile, error) {
	f := l.files.Load().files[0]
	var own sysio.File
	if !gone {
		var err error
		if own, err = l.fsys.OpenFile(f.path, os.O_RDWR, 0); err != nil {
			return nil, err
		}
	}
	l.dropOldest(f)
	if err := l.remove(f.path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		l.restoreOldest(f)
		if own != nil {
			own.Close()
		}
		return nil, err
	}

	// Sync each deletion before the next. Otherwise a power loss could bring this file back but not
	// a later file, and leave a gap in the log.
	if err := errors.Join(l.syncRemoval(), l.syncEntries()); err != nil {
		l.logger.Warn("commitlog directory sync failed after deletion", "err", err)
	}
	l.fdCache.Drop(base.FileKey{Start: int64(f.start)})
	l.retire(f)
	l.closeUnpinned()
	if gone {
		return nil, nil
	}
	return &DeletedFile{f: f, file: own, size: f.size}, nil
}

// remove deletes a file of the log.
func (l *CommitLog) remove(path string) error {
	return l.unlink(path, func() error { return l.fsys.Remove(path) })
}

// unlink lets act take path out of its directory. In a split log it first makes the previous such
// change durable; syncRemoval does that for the last.
func (l *CommitLog) unlink(path string, act func() error) error {
	if !l.set.SplitLog() {
		return act()
	}
	l.removing <- struct{}{}
	defer func() { <-l.removing }()
	if err := l.syncRemovalLocked(); err != nil {
		return err
	}
	l.removedFrom = filepath.Dir(path)
	return act()
}

func (l *CommitLog) syncRemoval() error {
	l.removing <- struct{}{}
	defer func() { <-l.removing }()
	return l.syncRemovalLocked()
}

func (l *CommitLog) syncRemovalLocked() error {
	if l.removedFrom != "" {
		if err := l.fsys.SyncDir(l.removedFrom); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	l.removedFrom = ""
	return nil
}

// dropOldest removes f from the table, which advances MinPhy and prevents new slices of it.
func (l *CommitLog) dropOldest(f *mappedFile) {
	l.tableMu.Lock()
	defer l.tableMu.Unlock()
	t := l.files.Load()
	if len(t.files) > 0 && t.files[0] == f {
		l.files.Store(&fileTable{size: t.size, files: t.files[1:]})
	}
}

// restoreOldest undoes dropOldest.
func (l *CommitLog) restoreOldest(f *mappedFile) {
	l.tableMu.Lock()
	defer l.tableMu.Unlock()
	t := l.files.Load()
	l.files.Store(&fileTable{size: t.size, files: append([]*mappedFile{f}, t.files...)})
}

// isDeleted reports whether the bytes at phy were deleted by retention.
func (l *CommitLog) isDeleted(phy message.PhyOffset) bool { return phy < l.MinPhy() }

// DeletedFile is an unlinked log file whose blocks have not been freed yet.
type DeletedFile struct {
	f    *mappedFile
	file sysio.File // keeps the blocks allocated so that they can be freed in steps
	size int64
}

// Mapped reports whether readers may still hold slices of the file. It must not be shrunk until
// they cannot.
func (d *DeletedFile) Mapped() bool { return d.f.mapped.Load() }

// Size returns the number of bytes not yet freed.
func (d *DeletedFile) Size() int64 { return d.size }

// Shrink frees the last n bytes.
func (d *DeletedFile) Shrink(n int64) error {
	if err := d.file.Truncate(d.size - n); err != nil {
		return err
	}
	d.size -= n
	return nil
}

// Close frees the rest.
func (d *DeletedFile) Close() { _ = d.file.Close() }
