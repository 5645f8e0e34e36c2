package commitlog

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// IsHot reports whether phy is probably in memory: it was written or scanned in this run and lies
// in the hot window, which Tick updates.
//
// hot: 0 allocs, no locks
func (l *CommitLog) IsHot(phy message.PhyOffset) bool {
	return int64(phy) >= l.hotFrom.Load()
}

// ReadAt reads the log at phy with pread and may wait for the disk. A short read at the end of a
// file or of the log is not an error. It returns io.EOF at or past the end of the log and
// ErrOutOfRange before its start.
func (l *CommitLog) ReadAt(buf []byte, phy message.PhyOffset) (int, error) {
	wrote := l.Wrote()
	if phy >= wrote {
		return 0, io.EOF
	}
	f := l.files.Load().at(phy)
	if f == nil {
		return 0, fmt.Errorf("%w: commitlog position %d, the log begins at %d", base.ErrOutOfRange, phy, l.MinPhy())
	}
	n := min(int64(len(buf)), int64(min(f.end(), wrote)-phy))
	if err := l.readFile(f, buf[:n], int64(phy-f.start)); err != nil {
		// Retention has deleted the file during the read. Report that as an expired position, not
		// as an I/O error.
		if l.isDeleted(phy) {
			return 0, fmt.Errorf("%w: commitlog position %d was deleted, the log begins at %d", base.ErrOutOfRange, phy, l.MinPhy())
		}
		return 0, err
	}
	return int(n), nil
}

// readFile reads from one file, through its own descriptor if it has one.
func (l *CommitLog) readFile(f *mappedFile, buf []byte, at int64) error {
	if v := f.view.Load(); v != nil {
		n, err := l.copyOrRead(f, v.file, buf, at)
		if n == len(buf) {
			return nil
		}
		if !errors.Is(err, fs.ErrClosed) {
			return readFailed(f, at, err)
		}
		// The view was closed concurrently. Fall back to the descriptor cache.
	}
	open, err := l.acquire(f)
	if err != nil {
		return err
	}
	defer l.fdCache.Release(open)
	n, err := l.copyOrRead(f, open.File, buf, at)
	if n == len(buf) {
		return nil
	}
	return readFailed(f, at, err)
}

// copyOrRead is file.ReadAt, where file is a descriptor of f. It saves the system call for a small
// record in the page cache. A filter looks at every record of a backlog, and those calls would cost
// more than all the rest.
func (l *CommitLog) copyOrRead(f *mappedFile, file sysio.File, buf []byte, at int64) (int, error) {
	from := f.start + message.PhyOffset(at)
	isSmall := len(buf) <= RecordFirstBytes
	if isSmall && l.residency.remembers(Range{from, from + message.PhyOffset(len(buf))}) && sysio.CopyCached(file, buf, at) {
		return len(buf), nil
	}
	return file.ReadAt(buf, at)
}

// acquire returns a descriptor of f from the cache. The caller releases it.
func (l *CommitLog) acquire(f *mappedFile) (*base.CachedFile, error) {
	key := base.FileKey{Start: int64(f.start)}
	open := l.fdCache.Acquire(key)
	if open == nil {
		file, err := l.fsys.OpenFile(f.path, os.O_RDONLY, 0)
		if err != nil {
			return nil, err
		}
		open = l.fdCache.Insert(key, file)
		l.adviseReads(open.File)
		if l.isDeleted(f.start) {
			// DeleteOldest may have cleared the cache just before the Insert above. Drop the
			// descriptor, or it would keep the deleted file open.
			l.fdCache.Drop(key)
		}
	}
	return open, nil
}

func readFailed(f *mappedFile, at int64, err error) error {
	if err == nil || err == io.EOF {
		err = io.ErrUnexpectedEOF
	}
	return fmt.Errorf("read %s at byte %d: %w", f.path, at, err)
}

// HotWindow returns how many bytes at the end of the log are assumed to fit in memory.
func (l *CommitLog) HotWindow() int64 {
	if l.set.HotWindowBytes > 0 {
		return l.set.HotWindowBytes
	}
	if l.Wrote()-l.residentFrom <= hotBytesMin {
		// Even the smallest window covers all that this run has read or written, so there is no
		// need to ask the kernel how much memory is available.
		return hotBytesMin
	}
	avail, err := sysio.MemAvailable()
	if err != nil {
		return hotBytesMin
	}
	return max(avail/100*hotMemoryPercent, hotBytesMin)
}
