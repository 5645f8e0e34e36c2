package commitlog

import (
	"errors"
	"io/fs"
	"os"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// oldestDeletable returns the oldest file if it may go: everything in it is durable, and so is a record behind it (else a power
// cut could leave a log without any). Nil: it may not, or there is none. The file of the write position and those made ahead
// never qualify.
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

// deleteLogFile deletes the oldest file of the log. Its name goes at once; its blocks stay until the last slice of it must
// have been let go of. False: it could not be deleted and is still part of the log. The caller holds passMu.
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
	if err := l.fsys.Remove(f.path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		l.restoreOldest(f)
		if own != nil {
			own.Close()
		}
		return nil, err
	}

	// The names must vanish in order, or a power cut would leave a log with a gap.
	if err := l.fsys.SyncDir(l.set.LogDir); err != nil {
		l.logger.Warn("sync the commitlog folder after a deletion", "error", err)
	}
	l.fdCache.Drop(base.FileKey{Start: int64(f.start)})
	if v := f.view.Swap(nil); v != nil {
		l.tableMu.Lock()
		l.orphans = append(l.orphans, retiredView{view: v, f: f})
		l.tableMu.Unlock()
	}
	if gone {
		return nil, nil
	}
	return &DeletedFile{f: f, file: own, size: f.size}, nil
}

// dropOldest takes f, the oldest file, out of the table: from here on MinPhy is its end and nobody gets a new slice of it.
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

// adoptOrphans takes over the mappings of deleted files, to be closed like those that left the hot window.
func (l *CommitLog) adoptOrphans() {
	l.tableMu.Lock()
	defer l.tableMu.Unlock()
	l.retired = append(l.retired, l.orphans...)
	l.orphans = nil
}

// isDeleted tells whether the bytes at phy were deleted by retention.
func (l *CommitLog) isDeleted(phy message.PhyOffset) bool { return phy < l.MinPhy() }

// DeletedFile is a log file without a name: its blocks go when nobody has it mapped any more.
type DeletedFile struct {
	f    *mappedFile
	file sysio.File // own descriptor: keeps the blocks until they are given back in steps
	size int64
}

// Mapped reports whether readers may still hold slices of the file. It must not be shrunk until they cannot.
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
