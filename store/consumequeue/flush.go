package consumequeue

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

func (t *Table) addDirty(q *Queue) {
	t.dirtyMu.Lock()
	t.dirtyQueues = append(t.dirtyQueues, q)
	t.dirtyMu.Unlock()
}

// Flush makes the visible units durable, with the names of their files, of every queue that has at least leastPages
// unsynced pages or filled a file (0: everything unsynced). After a failure SaveCheckpoint does not move any more in this
// run: what follows is dispatched again after the next start. Any goroutine; one at a time does the work.
func (t *Table) Flush(leastPages int) error {
	t.syncMu.Lock()
	defer t.syncMu.Unlock()
	t.dirtyMu.Lock()
	queues := t.dirtyQueues
	t.dirtyQueues = nil
	t.dirtyMu.Unlock()

	dirs := map[string]bool{}
	var first error
	for _, q := range queues {
		if err := q.flush(int64(leastPages), dirs); err != nil && first == nil {
			first = err
		}
	}
	for dir := range dirs {
		if err := t.fsys.SyncDir(dir); err != nil && first == nil {
			first = err
		}
	}
	if first != nil {
		t.syncFailed.Store(true)
		return fmt.Errorf("store: sync consume queues: %w", first)
	}
	return nil
}

// flush makes the queue's units durable. Directories that got new names are added to dirs.
func (q *Queue) flush(leastPages int64, dirs map[string]bool) error {
	q.writeMu.Lock()
	if q.gone.Load() {
		q.writeMu.Unlock()
		return nil
	}
	from, end := q.synced, q.Max()
	lo, hi := int64(from)*format.UnitBytes, int64(end)*format.UnitBytes
	fileBytes := q.table.set.QueueFileBytes
	if hi/sysio.PageSize-lo/sysio.PageSize < leastPages && hi/fileBytes == lo/fileBytes {
		q.writeMu.Unlock()
		q.table.addDirty(q) // later
		return nil
	}
	names := q.dirChanged && q.firstFile >= 0 // without files there may be no folder: recovery has ended a deletion
	q.dirChanged, q.dirty = false, false
	lo = max(lo, q.firstFile)
	ext, extNames := q.ext.dirty, q.ext.dirChanged
	q.ext.dirty, q.ext.dirChanged = span{}, false
	q.writeMu.Unlock()

	if names {
		dirs[q.dir()] = true
		dirs[filepath.Dir(q.dir())] = true
		dirs[q.table.set.QueueDir] = true
	}
	if extNames {
		dirs[q.extDir()] = true
		dirs[filepath.Dir(q.extDir())] = true
		dirs[q.table.set.ExtDir] = true
	}
	// Ext units before the units that name them.
	var err error
	for start := q.extKey(ext.from).Start; start < ext.to && err == nil; start += q.table.set.ExtFileBytes {
		err = q.syncFile(base.FileKey{Queue: q.key, Start: start, Ext: true})
	}
	for start := lo - lo%fileBytes; start < hi && err == nil; start += fileBytes {
		err = q.syncFile(base.FileKey{Queue: q.key, Start: start})
	}
	q.writeMu.Lock()
	defer q.writeMu.Unlock()
	if err == nil {
		q.synced = max(q.synced, end)
		return nil
	}
	q.dirChanged = q.dirChanged || names
	q.ext.dirChanged = q.ext.dirChanged || extNames
	q.ext.dirty.add(ext.from, ext.to)
	q.markDirty()
	return err
}

func (q *Queue) syncFile(key base.FileKey) error {
	open := q.table.fdCache.Acquire(key)
	if open == nil {
		file, err := q.table.fsys.OpenFile(q.path(key), os.O_RDWR, 0)
		if errors.Is(err, fs.ErrNotExist) {
			return nil // deleted meanwhile: nothing to keep
		}
		if err != nil {
			return err
		}
		open = q.cacheFile(key, file)
	}
	defer q.table.fdCache.Release(open)
	return open.File.Datasync()
}

// SyncFailed reports whether a Flush has ever failed. The kernel may have dropped the pages, so a later success proves nothing.
func (t *Table) SyncFailed() bool { return t.syncFailed.Load() }

// markDirty schedules the queue for the next Flush. The caller holds writeMu.
func (q *Queue) markDirty() {
	if !q.dirty {
		q.dirty = true
		q.table.addDirty(q)
	}
}
