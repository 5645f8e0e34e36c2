package consumequeue

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// UnwrittenError reports that Flush could not write some units, typically because the disk is full.
// They remain readable in memory and the next Flush tries again. All other units were synced.
type UnwrittenError struct {
	From  message.PhyOffset // of the oldest record whose unit is not written
	Cause error
}

func (e *UnwrittenError) Error() string {
	return fmt.Sprintf("store: the ConsumeQueue entries from log offset %d are not written: %v", e.From, e.Cause)
}

func (e *UnwrittenError) Unwrap() error { return e.Cause }

func (t *Table) addDirty(q *Queue) {
	t.dirtyMu.Lock()
	t.dirtyQueues = append(t.dirtyQueues, q)
	t.dirtyMu.Unlock()
}

// Flush writes the pending units of all queues, and syncs the units and directory entries of those
// that have at least leastPages dirty pages or have filled a file. With 0 it syncs everything.
// Otherwise it does nothing while more than partialFlushQueuesMax queues are dirty, or if they are
// in a key-value store. Concurrent calls are serialized.
//
// Any error other than an *UnwrittenError is a failed sync; see SyncFailed.
func (t *Table) Flush(leastPages int) error {
	t.syncMu.Lock()
	defer t.syncMu.Unlock()
	t.dirtyMu.Lock()
	queues := t.dirtyQueues
	if leastPages > 0 && (len(queues) > partialFlushQueuesMax || t.set.KVQueues) {
		t.dirtyMu.Unlock()
		return nil
	}
	t.dirtyQueues = nil
	t.dirtyMu.Unlock()
	if t.set.KVQueues {
		return t.flushKV(queues)
	}

	p := &flushPass{leastPages: int64(leastPages), dirs: map[string]bool{}, pacer: t.log.Pacer(), began: time.Now()}
	groups := slices.Collect(slices.Chunk(queues, flushGroupQueues))
	err := base.Parallel(len(groups), flushWorkers, func(i int) error { return p.flush(groups[i]) })
	dirs := slices.Collect(slices.Chunk(slices.Collect(maps.Keys(p.dirs)), flushGroupQueues))
	err = errors.Join(err, base.Parallel(len(dirs), flushWorkers, func(i int) (err error) {
		for _, dir := range dirs[i] {
			// A missing directory is no failed sync. A full disk may have prevented its creation,
			// and the attempt that later creates it marks it as changed again.
			if failed := t.fsys.SyncDir(dir); !errors.Is(failed, fs.ErrNotExist) {
				err = cmp.Or(err, failed)
			}
		}
		return err
	}))
	if lost := t.lostWrites.Load(); lost != nil {
		err = errors.Join(err, *lost)
	}
	if err != nil {
		t.syncFailed.Store(true)
		return fmt.Errorf("store: sync consume queues: %w", err)
	}
	if p.unwritten != nil {
		return p.unwritten
	}
	return nil
}

// flushPass is the state that the workers of one Flush share.
type flushPass struct {
	leastPages int64
	pacer      *base.Pacer
	began      time.Time

	mu        sync.Mutex      // leaf
	dirs      map[string]bool // to be synced
	unwritten *UnwrittenError
}

// unsynced is what a queue has written since its last sync.
type unsynced struct {
	queue                     *Queue
	end                       message.QueueOffset
	units, ext                span
	dirChanged, extDirChanged bool
}

// flush writes and syncs a group of queues. It starts the writeback of all their files before it
// waits for the first, which takes a third of the time and half of the CPU.
func (p *flushPass) flush(queues []*Queue) (err error) {
	group := make([]unsynced, 0, len(queues))
	for _, q := range queues {
		if u, due := p.write(q); due {
			group = append(group, u)
		}
	}
	if len(group) > 1 {
		for i := range group {
			err = cmp.Or(err, group[i].eachFile(p.writeBack))
		}
	}
	for i := range group {
		err = cmp.Or(err, group[i].sync())
	}
	return err
}

// writeBack passes the dirty pages of a file to the disk. While there are producers, it waits for
// each file, or a send could have to wait behind the pages of a hundred queues.
func (p *flushPass) writeBack(file sysio.File) error {
	if p.pacer.HasProducers() && time.Since(p.began) < pacedFlushMax {
		return p.pacer.WriteBack(file, 0, 0)
	}
	_ = sysio.StartWriteback(file, 0, 0) // the sync reports any error
	return nil
}

// write writes the queue's pending units. If a sync is due, it marks the queue as clean and returns
// what must be synced.
func (p *flushPass) write(q *Queue) (u unsynced, due bool) {
	q.writeMu.Lock()
	defer q.writeMu.Unlock()
	if q.gone.Load() {
		return u, false
	}
	q.dirty = false
	if err := q.writePending(); err != nil {
		p.failed(q, err)
		q.markDirty()
	}
	lo, hi := int64(q.synced)*format.UnitBytes, int64(q.written())*format.UnitBytes
	fileBytes := q.table.set.QueueFileBytes
	if hi/sysio.PageSize-lo/sysio.PageSize < p.leastPages && hi/fileBytes == lo/fileBytes {
		q.markDirty()
		return u, false
	}
	u = unsynced{queue: q, end: q.written(), units: span{max(lo, q.firstFile), hi}, ext: q.ext.dirty, extDirChanged: q.ext.dirChanged}
	q.ext.dirty = span{}
	q.ext.dirChanged = false
	// A queue without files, such as a purged queue, has no directory to sync.
	u.dirChanged = q.dirChanged && q.firstFile >= 0
	q.dirChanged = false
	if u.dirChanged && !q.table.set.KVQueues {
		p.addDirs(q.dir(), filepath.Dir(q.dir()), q.table.set.QueueDir)
	}
	if u.extDirChanged {
		p.addDirs(q.extDir(), filepath.Dir(q.extDir()), q.table.set.ExtDir)
	}
	return u, true
}

// failed records that q's pending units could not be written. The caller holds writeMu.
func (p *flushPass) failed(q *Queue, err error) {
	from := q.table.log.Wrote()
	for o := q.written(); o < q.Max(); o++ {
		if u := q.ring.units[int(o)&(len(q.ring.units)-1)]; !u.IsPreBlank() {
			from = u.Phy
			break
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.unwritten == nil || from < p.unwritten.From {
		p.unwritten = &UnwrittenError{From: from, Cause: err}
	}
}

func (p *flushPass) addDirs(dirs ...string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, dir := range dirs {
		p.dirs[dir] = true
	}
}

// eachFile calls do for the files that u covers. Ext units come before the units that point to
// them.
func (u *unsynced) eachFile(do func(sysio.File) error) (err error) {
	q, set := u.queue, &u.queue.table.set
	for start := q.extKey(u.ext.from).Start; start < u.ext.to && err == nil; start += set.ExtFileBytes {
		err = q.withFile(base.FileKey{Queue: q.key, Start: start, Ext: true}, do)
	}
	for start := u.units.from - u.units.from%set.QueueFileBytes; start < u.units.to && err == nil; start += set.QueueFileBytes {
		err = q.withFile(base.FileKey{Queue: q.key, Start: start}, do)
	}
	return err
}

// sync makes u durable, apart from directory entries.
func (u *unsynced) sync() error {
	err := u.eachFile(sysio.File.Datasync)
	u.finish(err)
	return err
}

// finish records the result of the sync. After an error the queue is dirty again.
func (u *unsynced) finish(err error) {
	q := u.queue
	q.writeMu.Lock()
	defer q.writeMu.Unlock()
	if err == nil {
		q.synced = max(q.synced, u.end)
		return
	}
	q.dirChanged = q.dirChanged || u.dirChanged
	q.ext.dirChanged = q.ext.dirChanged || u.extDirChanged
	q.ext.dirty.add(u.ext.from, u.ext.to)
	q.markDirty()
}

// withFile calls do for one of the queue's files, unless it has been deleted.
func (q *Queue) withFile(key base.FileKey, do func(sysio.File) error) error {
	open, err := q.openExisting(key)
	if err != nil {
		return sysio.IgnoreMissing(err)
	}
	defer q.table.fdCache.Release(open)
	return do(open.File)
}

// openExisting acquires a file without creating it. The caller releases it.
func (q *Queue) openExisting(key base.FileKey) (*base.CachedFile, error) {
	if open := q.table.fdCache.Acquire(key); open != nil {
		return open, nil
	}
	// Open the file for writing too, because the cache may later hand this descriptor to a writer.
	file, err := q.table.fsys.OpenFile(q.path(key), os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	// Read-ahead would mostly fill the page cache with the zeros after the last unit.
	_ = file.AdviseRandom()
	return q.cacheFile(key, file), nil
}

// SyncFailed reports whether a sync has ever failed. The kernel may have dropped the pages, so a
// later success proves nothing.
func (t *Table) SyncFailed() bool { return t.syncFailed.Load() }

// markDirty schedules the queue for the next Flush. The caller holds writeMu.
func (q *Queue) markDirty() {
	if !q.dirty {
		q.dirty = true
		q.table.addDirty(q)
	}
}
