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

// Flush syncs the units and directory entries of every queue that has at least leastPages dirty
// pages or has filled a file. With 0 it syncs everything. Concurrent calls are serialized. See also
// SyncFailed.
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

// flush syncs the queue's files and adds the directories that need a sync to dirs.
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
		q.table.addDirty(q) // stays dirty
		return nil
	}
	dirChanged := q.dirChanged && q.firstFile >= 0 // a purged queue has no directory
	q.dirChanged, q.dirty = false, false
	lo = max(lo, q.firstFile)
	ext, extDirChanged := q.ext.dirty, q.ext.dirChanged
	q.ext.dirty, q.ext.dirChanged = span{}, false
	q.writeMu.Unlock()

	if dirChanged {
		dirs[q.dir()] = true
		dirs[filepath.Dir(q.dir())] = true
		dirs[q.table.set.QueueDir] = true
	}
	if extDirChanged {
		dirs[q.extDir()] = true
		dirs[filepath.Dir(q.extDir())] = true
		dirs[q.table.set.ExtDir] = true
	}
	// Sync ext units before the units that point to them.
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
	q.dirChanged = q.dirChanged || dirChanged
	q.ext.dirChanged = q.ext.dirChanged || extDirChanged
	q.ext.dirty.add(ext.from, ext.to)
	q.markDirty()
	return err
}

func (q *Queue) syncFile(key base.FileKey) error {
	open := q.table.fdCache.Acquire(key)
	if open == nil {
		file, err := q.table.fsys.OpenFile(q.path(key), os.O_RDWR, 0)
		if errors.Is(err, fs.ErrNotExist) {
			return nil // deleted concurrently
		}
		if err != nil {
			return err
		}
		open = q.cacheFile(key, file)
	}
	defer q.table.fdCache.Release(open)
	return open.File.Datasync()
}

// SyncFailed reports whether a Flush has ever failed. The kernel may have dropped the pages, so a
// later success proves nothing.
func (t *Table) SyncFailed() bool { return t.syncFailed.Load() }

// markDirty schedules the queue for the next Flush. The caller holds writeMu.
func (q *Queue) markDirty() {
	if !q.dirty {
		q.dirty = true
		q.table.addDirty(q)
	}
}
