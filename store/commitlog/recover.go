package commitlog

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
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

// TruncateTo zeroes the rest of the file that contains end, maps that file and removes later ones.
// Stale records must not remain: one would look valid again once a new record ended where it
// begins. The zeros are synced if data was removed or forceSync is set. Call it between Load and
// Resume.
func (l *CommitLog) TruncateTo(end message.PhyOffset, forceSync bool) (removed Truncation, err error) {
	table := l.files.Load()
	keep := len(table.files)
	for keep > 0 && table.files[keep-1].start >= end {
		keep--
	}
	// Always keep one file, because its name preserves the log's start offset. Also, if a crash
	// came before the queues are truncated, a store without any log file would look as if it had
	// lost its log.
	keep = max(keep, min(1, len(table.files)))
	// Remove the newest file first, so that a crash cannot leave a gap among the files.
	for _, f := range slices.Backward(table.files[keep:]) {
		removed.Files++
		if err := l.unlink(f.path, func() error { return l.discardFile(f) }); err != nil {
			return removed, err
		}
	}
	if keep < len(table.files) {
		l.files.Store(&fileTable{size: table.size, files: table.files[:keep:keep]})
		if err := errors.Join(l.syncRemoval(), l.syncEntries()); err != nil {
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
		// Sync the zeros, or a power loss could bring the truncated records back.
		err = file.Datasync()
	}
	if err != nil {
		file.Close()
		return removed, fmt.Errorf("store: truncate the commit log by zeroing %s from byte %d: %w", f.path, at, err)
	}
	removed.Bytes = n
	if err := f.attach(file); err != nil {
		return removed, err
	}
	l.adviseReads(file)
	f.allocated.Store(at)
	return removed, nil
}

// discardFile removes a file past the end of the log. If it holds data it is moved aside, for
// manual salvage.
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
	// Use a subdirectory of the log's directory. It is on the same file system, so a rename is
	// enough, and Apache RocketMQ ignores subdirectories there.
	dir := filepath.Join(filepath.Dir(f.path), format.CutDirName)
	if err := fsys.MkdirAll(dir, sysio.DirMode); err != nil {
		return err
	}
	to := filepath.Join(dir, fmt.Sprintf("%s-%d", filepath.Base(f.path), time.Now().UnixNano()))
	l.logger.Warn("moved non-empty commitlog file found after the end of the log", "file", f.path, "to", to)
	if err := fsys.Rename(f.path, to); err == nil {
		return nil
	}
	if err := base.CopyFile(fsys, f.path, to, f.size); err != nil {
		return err
	}
	return fsys.Remove(f.path)
}

// Rewrite writes [from, to) back in place and, with SYNC_FLUSH, syncs it. After a failed sync the
// kernel may mark pages clean that never reached the disk; another sync would skip them and report
// success.
func (l *CommitLog) Rewrite(from, to message.PhyOffset) error {
	buf := make([]byte, max(0, min(1<<20, to-from)))
	for from < to {
		f := l.files.Load().at(from)
		if f == nil {
			return fmt.Errorf("%w: no commit log file has offset %d, which was to be written again", base.ErrOutOfRange, from)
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
		err = cmp.Or(err, file.Close())
		if err != nil {
			return fmt.Errorf("store: rewrite %s: %w", f.path, err)
		}
	}
	return l.syncEntries()
}

// ResumePoint is the state from which a recovered log continues.
type ResumePoint struct {
	End              message.PhyOffset // as passed to TruncateTo
	Flushed          message.PhyOffset // end of the durable part
	ResidentFrom     message.PhyOffset // pages from here on were just read and are probably cached
	LastStoreTime    message.Millis    // of the newest record
	FlushedStoreTime message.Millis    // of the newest record known to be durable
	ClockSteps       format.ClockSteps
}

// Resume positions the log for appending. Call it after TruncateTo and before Start.
func (l *CommitLog) Resume(p ResumePoint) {
	end := p.End
	l.pos = end
	l.pendingAt = end
	l.writtenBack = 0
	if f := l.files.Load().at(end); f != nil {
		l.cur = f
		l.curData = f.view.Load().data
		// Recovery has read the end of the log, and the kernel has read ahead of that.
		l.largeFoliosTo.Store(int64(end) + readAheadFolios*f.view.Load().folioBytes)
	}
	l.steps.Store(&p.ClockSteps)
	l.lastStore = p.LastStoreTime
	l.storeTime.Store(int64(p.LastStoreTime))
	l.flushedTime.Store(int64(p.FlushedStoreTime))
	l.wrote.Store(int64(end))
	l.flushed.Store(int64(p.Flushed))
	l.validateBelow.Store(int64(end))
	l.residentFrom = min(p.ResidentFrom, end)
	l.mappedFrom.Store(int64(l.MinPhy()))
	if f := l.cur; f != nil {
		l.mappedFrom.Store(int64(f.start))
	} else if last := l.files.Load().last(); last != nil {
		l.mappedFrom.Store(int64(last.end()))
	}
	l.hotFrom.Store(max(int64(l.residentFrom), l.mappedFrom.Load()))
	l.prefault.claimed = end
}
