package commitlog

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Load sets the files of a new log. They must have their full length.
func (l *CommitLog) Load(segments format.Segments) {
	table := &fileTable{size: l.set.SegmentBytes}
	for _, s := range segments {
		table = table.with(&mappedFile{start: s.Start, size: table.size, path: s.Path})
	}
	l.files.Store(table)
}

// Truncation describes what TruncateTo removed.
type Truncation struct {
	Bytes int64 // of data after the new end, in the file that contains it
	Files int   // deleted, or moved to the "cut" directory
}

// cutLog removes what lies behind the end: the rest of the file that holds it becomes zero, later files go. A stale record
// there would be taken for a real one as soon as new records end where it begins.
func (l *CommitLog) TruncateTo(end message.PhyOffset, forceSync bool) (removed Truncation, err error) {
	table := l.files.Load()
	keep := len(table.files)
	for keep > 0 && table.files[keep-1].start >= end {
		keep--
	}
	// A log never loses its last file: where it began would be forgotten, and queues that are cut below would have no log at all if the
	// machine went down before that.
	keep = max(keep, min(1, len(table.files)))
	// From the newest on: a crash in between must not leave a gap in front of those that are still there.
	for _, f := range slices.Backward(table.files[keep:]) {
		removed.Files++
		if err := l.discardFile(f); err != nil {
			return removed, err
		}
	}
	if keep < len(table.files) {
		l.files.Store(&fileTable{size: table.size, files: table.files[:keep:keep]})
		if err := l.fsys.SyncDir(l.set.LogDir); err != nil {
			return removed, err
		}
	}
	f := l.files.Load().at(end)
	if f == nil {
		return removed, nil
	}
	file, err := l.fsys.OpenFile(f.path, os.O_RDWR, 0)
	if err != nil {
		return removed, err
	}
	at := int64(end - f.start)
	n, err := base.DataLength(file, at, f.size)
	if err == nil {
		err = base.ZeroTail(file, at, f.size)
	}
	if err == nil && (forceSync || n > 0) {
		err = file.Datasync() // before new records end where an old one begins, which a power cut would bring back
	}
	if err != nil {
		file.Close()
		return removed, fmt.Errorf("store: clear %s behind %d: %w", f.path, at, err)
	}
	removed.Bytes = n
	if err := f.attach(file, &l.set); err != nil {
		return removed, err
	}
	f.allocated.Store(at)
	return removed, nil
}

// discardFile deletes a file that was made ahead and never used. One that holds something is moved out of the way
// instead: what cannot be read here may still be worth something to somebody.
func (l *CommitLog) discardFile(f *mappedFile) error {
	fsys := l.fsys
	file, err := fsys.OpenFile(f.path, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	n, err := base.DataLength(file, 0, min(f.size, format.ScanBlockBytes))
	file.Close()
	if err != nil {
		return err
	}
	if n == 0 {
		return fsys.Remove(f.path)
	}
	dir := filepath.Join(l.set.LogDir, format.CutDirName) // the original ignores folders there, and a rename stays on the disk
	if err := fsys.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	to := filepath.Join(dir, fmt.Sprintf("%s-%d", filepath.Base(f.path), time.Now().UnixNano()))
	l.logger.Warn("a commitlog file behind the end of the log is not empty; moved", "file", f.path, "to", to)
	if err := fsys.Rename(f.path, to); err == nil {
		return nil
	}
	if err := base.CopyFile(fsys, f.path, to, f.size); err != nil {
		return err
	}
	return fsys.Remove(f.path)
}

// rewrite reads [from, to) of the log and writes the same bytes again; in SYNC_FLUSH it syncs them too. After a sync that failed
// the kernel may hold pages for clean that never reached the disk; a later sync alone would skip them and report success.
func (l *CommitLog) Rewrite(from, to message.PhyOffset) error {
	buf := make([]byte, max(0, min(1<<20, to-from)))
	for from < to {
		f := l.files.Load().at(from)
		if f == nil {
			return fmt.Errorf("%w: rewrite at %d", base.ErrOutOfRange, from)
		}
		file, err := l.fsys.OpenFile(f.path, os.O_RDWR, 0)
		if err != nil {
			return err
		}
		stop := min(to, f.end())
		for from < stop && err == nil {
			n := min(int64(stop-from), int64(len(buf)))
			if _, err = file.ReadAt(buf[:n], int64(from-f.start)); err == nil {
				_, err = file.WriteAt(buf[:n], int64(from-f.start))
			}
			from += message.PhyOffset(n)
		}
		if err == nil && l.set.SyncFlush {
			err = file.Datasync()
		}
		if cerr := file.Close(); err == nil {
			err = cerr
		}
		if err != nil {
			return fmt.Errorf("store: rewrite %s: %w", f.path, err)
		}
	}
	return l.fsys.SyncDir(l.set.LogDir)
}

// ResumePoint is the state from which a recovered log continues.
type ResumePoint struct {
	End              message.PhyOffset // as passed to TruncateTo
	Flushed          message.PhyOffset // end of the durable part
	ResidentFrom     message.PhyOffset // pages from here on were just read and are probably cached
	LastStoreTime    message.Millis    // of the newest record
	FlushedStoreTime message.Millis    // of the newest record known to be durable
}

// Resume positions the log for appending. Call it after TruncateTo and before Start.
func (l *CommitLog) Resume(p ResumePoint) {
	end := p.End
	l.pos, l.pendingAt = end, end
	if f := l.files.Load().at(end); f != nil {
		l.cur, l.curData = f, f.view.Load().data
	}
	l.lastStore = p.LastStoreTime
	l.storeTime.Store(int64(p.LastStoreTime))
	l.flushedTime.Store(int64(p.FlushedStoreTime))
	l.wrote.Store(int64(end))
	l.flushed.Store(int64(p.Flushed))
	l.residentFrom = min(p.ResidentFrom, end)
	l.mappedFrom.Store(int64(l.MinPhy()))
	if f := l.cur; f != nil {
		l.mappedFrom.Store(int64(f.start))
	} else if last := l.files.Load().last(); last != nil {
		l.mappedFrom.Store(int64(last.end()))
	}
	l.hotFrom.Store(max(int64(l.residentFrom), l.mappedFrom.Load()))
	l.prefault.populated = end
}
