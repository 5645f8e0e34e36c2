package commitlog

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// allocator creates and allocates log files before they are needed. It is the only goroutine that
// adds to the file table.
//
// Files are sparse and get their blocks in steps; see lead. Allocation stops at
// diskSpaceWarningLevelRatio, and appends fail once the allocated space is used up.
type allocator struct {
	l      *CommitLog
	wakeup loop.Signal
	loops  *loop.Group

	origin message.PhyOffset // the write offset at start-up
	needed atomic.Int64      // the furthest log offset that an append has waited for, even in vain
	// These are the same for the last record that had at least this priority.
	retrying, draining, urgent atomic.Int64
	deliveryCredit             atomic.Int64 // see CommitLog.SetRoomPast
	// pastLimit is how much has been allocated for urgent records since both disk limits were
	// reached.
	pastLimit int64

	mu      sync.Mutex    // guards changed; leaf
	changed chan struct{} // closed and replaced when allocation makes progress or fails
}

func newAllocator(l *CommitLog) *allocator {
	return &allocator{l: l, wakeup: loop.NewSignal(), loops: loop.NewGroup(context.Background()), changed: make(chan struct{})}
}

// wake never blocks. It disarms allocateAt until the allocator has run.
//
// hot: once per quarter of the lead
func (a *allocator) wake() {
	a.l.allocateAt.Store(disarmed)
	a.wakeup.Notify()
}

// disarmed is a value for prefaultAt and allocateAt that no append reaches.
const disarmed = 1<<63 - 1

func (a *allocator) progressed() chan struct{} {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.changed
}

func (a *allocator) broadcast() {
	a.mu.Lock()
	close(a.changed)
	a.changed = make(chan struct{})
	a.mu.Unlock()
}

// wait blocks until the allocator makes progress. The caller must not hold the append lock.
func (a *allocator) wait(changed chan struct{}) error {
	a.wake()
	timer := time.NewTimer(allocateWaitMax)
	defer timer.Stop()
	select {
	case <-changed:
		return nil
	case <-a.loops.Context().Done():
		return base.ErrShutdown
	case <-timer.C:
		return base.ErrNotReady
	}
}

func (a *allocator) run(ctx context.Context) {
	for loop.Wait(ctx, a.wakeup) {
		a.work()
	}
}

// work allocates ahead and records any failure.
func (a *allocator) work() {
	err := a.fill()
	was := a.l.noSpaceCause()
	a.l.setCause(&a.l.noSpace, err)
	if err != nil {
		if was == nil {
			a.l.logger.Warn("commitlog preallocation failed", "err", err)
		}
		a.broadcast()
	} else if was != nil {
		a.l.logger.Info("commitlog preallocation resumed")
	}
	a.syncDir()
}

// prime allocates space for the first appends before the goroutine starts.
func (a *allocator) prime() {
	a.origin = a.l.Wrote()
	err := a.extend(a.origin, a.origin+1)
	a.l.setCause(&a.l.noSpace, err)
	if err != nil {
		a.l.logger.Warn("commitlog preallocation failed", "err", err)
	}
	a.syncDir()
}

// allocatedEnd returns the end of the allocated space that follows from.
func (a *allocator) allocatedEnd(from message.PhyOffset) message.PhyOffset {
	table := a.l.files.Load()
	for f := table.at(from); f != nil; f = table.at(from) {
		if from = f.start + message.PhyOffset(f.allocated.Load()); from < f.end() {
			break
		}
	}
	return from
}

// AllocatedEnd returns the offset up to which appends need no further disk space.
func (l *CommitLog) AllocatedEnd() message.PhyOffset { return l.alloc.allocatedEnd(l.Wrote()) }

// lead returns how many bytes to keep allocated past the write offset. It grows with the traffic
// since start-up, and takes only a small share of the remaining disk space, so that it does not
// itself bring on the disk limits.
func (a *allocator) lead(wrote message.PhyOffset) message.PhyOffset {
	set := &a.l.set
	least := int64(allocateAheadBytesMin)
	if set.Small {
		least = allocateAheadBytesSmall
	}
	lead := min(max(int64(wrote-a.origin), least), allocateAheadBytesMax)
	if set.Warm {
		// With warmMapedFileEnable, allocate at least the rest of the current file and the whole
		// next file.
		lead = max(lead, 2*set.SegmentBytes-int64(wrote)%set.SegmentBytes)
	}
	room, _ := set.Current().Reject.Check(a.l.fsys, set.EmptiestLogDir(a.l.fsys), 0)
	room += int64(a.allocatedEnd(wrote) - wrote)
	return message.PhyOffset(max(min(lead, AllocateAheadFiles*set.SegmentBytes, room/allocateRoomShare), sysio.PageSize))
}

// fill allocates the lead and arms allocateAt.
func (a *allocator) fill() error {
	l := a.l
	wrote := l.Wrote()
	lead := a.lead(wrote)
	want := max(wrote+lead, message.PhyOffset(a.needed.Load()))
	end := a.allocatedEnd(wrote)
	for ; end < want; end = a.allocatedEnd(l.Wrote()) {
		if a.loops.Stopping() {
			return nil
		}
		if err := a.extend(end, want); err != nil {
			return err
		}
		a.broadcast()
		if l.OnAllocation != nil {
			l.OnAllocation()
		}
		l.prefault.allocationGrew()
		l.prewrite.wake()
	}
	next := end - lead/4*3
	if size := message.PhyOffset(l.set.SegmentBytes); l.set.Warm {
		next = min(next, wrote-wrote%size+size)
	}
	l.allocateAt.Store(int64(next))
	if l.Wrote() >= next {
		// An append has passed next before allocateAt was set to it, and so has not woken the
		// allocator.
		a.wake()
	}
	return nil
}

// create adds the file at start to the table, in the first directory that takes it.
func (a *allocator) create(start message.PhyOffset) (f *mappedFile, err error) {
	l := a.l
	for _, dir := range l.set.LogDirsFor(l.fsys, int64(start)) {
		if l.set.SplitLog() {
			if err := l.removeStray(start); err != nil {
				return nil, fmt.Errorf("%w: %w", base.ErrWriteFailed, err)
			}
		}
		if f, err = a.createIn(dir, start); err == nil {
			break
		}
	}
	return f, err
}

// removeStray durably deletes what a failed create has left of the file at start.
func (l *CommitLog) removeStray(start message.PhyOffset) error {
	for _, dir := range l.set.WritableLogDirs() {
		path := format.DataPath(dir, int64(start))
		if _, err := l.fsys.Stat(path); errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err := l.remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return l.syncRemoval()
}

// createIn creates and maps a file, without blocks. A crash leaves an empty or a full-length file;
// recovery accepts both.
func (a *allocator) createIn(dir string, start message.PhyOffset) (*mappedFile, error) {
	l := a.l
	f := &mappedFile{start: start, size: l.set.SegmentBytes, path: format.DataPath(dir, int64(start))}
	file, err := l.fsys.OpenFile(f.path, os.O_RDWR|os.O_CREATE|os.O_EXCL, sysio.FileMode)
	// An earlier attempt has failed and left the file behind. Replace it.
	if errors.Is(err, fs.ErrExist) {
		if err = l.fsys.Remove(f.path); err == nil {
			file, err = l.fsys.OpenFile(f.path, os.O_RDWR|os.O_CREATE|os.O_EXCL, sysio.FileMode)
		}
	}
	if err != nil {
		return nil, a.failed(f, err)
	}
	if err = file.Truncate(f.size); err == nil && l.set.SplitLog() {
		err = l.fsys.SyncDir(dir)
	}
	if err == nil {
		err = f.attach(file)
	} else {
		file.Close()
	}
	if err != nil {
		_ = l.remove(f.path)
		return nil, a.failed(f, err)
	}
	l.tableMu.Lock()
	l.files.Store(l.files.Load().with(f))
	l.tableMu.Unlock()
	l.adviseReads(file)
	return f, nil
}

// roomPast returns the room behind the limit for sends that the record which waits at end may use.
func (a *allocator) roomPast(limit base.DiskLimit, dir string, end message.PhyOffset) int64 {
	u, _ := a.l.fsys.DiskUsage(dir) // unknown usage passes, as in DiskLimit.Check
	room := limit.Past(u, a.l.set.SegmentBytes, a.l.IsReplica())
	if int64(end) < a.draining.Load() {
		return room.Deliveries + a.deliveryCredit.Load()
	}
	return room.Retries
}

// extend allocates one step from end, the end of the allocated space, towards want.
func (a *allocator) extend(end, want message.PhyOffset) error {
	l := a.l
	size := l.set.SegmentBytes
	have := int64(end) % size
	least := base.AllocationEnd(have+1, size)
	// Check the disk limit of the emptiest directory. So with several log directories, a file that
	// was begun is completed even if its own disk is past the limit, as long as another directory
	// can take the next file.
	limit, dir := l.set.Current().Reject, l.set.EmptiestLogDir(l.fsys)
	room, err := limit.Check(l.fsys, dir, least-have)
	if err != nil && int64(end) < a.retrying.Load() {
		room = 0
		if a.roomPast(limit, dir, end) >= least-have {
			err = nil
		}
	}
	if err == nil {
		a.pastLimit = 0
	} else if int64(end) >= a.urgent.Load() || a.pastLimit >= urgentBytesMax {
		return err
	}
	overLimit := err != nil
	f := l.files.Load().at(end)
	if f == nil {
		if end < l.MinPhy() {
			// Since the caller computed end, appends have passed it and retention has deleted its
			// file. Do not create that file again.
			return nil
		}
		if f, err = a.create(end); err != nil {
			return err
		}
	}
	to := base.AllocationEnd(have+min(int64(want-end), allocateStepBytes), size)
	if to-have > room {
		to = least
	}
	v := f.view.Load()
	if v == nil {
		return base.ErrNotReady
	}
	if err := v.file.Allocate(have, to-have); err != nil {
		return a.failed(f, err)
	}
	f.allocated.Store(to)
	if overLimit {
		a.pastLimit += to - have
	}
	return nil
}

func (a *allocator) failed(f *mappedFile, err error) error {
	if sysio.IsNoSpace(err) {
		return base.DiskFull(a.l.fsys, f.path, a.l.set.Current().Reject, err)
	}
	return fmt.Errorf("%w: create %s: %w", base.ErrWriteFailed, f.path, err)
}

// syncDir makes new directory entries durable in the background, so that Sync rarely has to.
func (a *allocator) syncDir() {
	l := a.l
	last := l.files.Load().last()
	if last == nil || int64(last.end()) <= l.syncedDir.Load() {
		return
	}
	end := int64(last.end())
	if err := l.syncEntries(); err == nil {
		l.syncedDir.Store(end)
	}
}

// DropUnused deletes the preallocated files of a stopped log, as Apache RocketMQ does at shutdown.
// It starts with any file left by a failed create, works backwards and stops at the first error,
// because the next start would refuse a gap.
func (l *CommitLog) DropUnused() error {
	table := l.files.Load()
	keep := len(table.files)
	// Keep at least one file unless the log ends at 0. The name of that file is what preserves the
	// log's start offset.
	for keep > 0 && table.files[keep-1].start >= l.Wrote() && (keep > 1 || l.Wrote() == 0) {
		keep--
	}
	next := l.Wrote()
	if last := table.last(); last != nil {
		next = last.end()
	}
	err := l.removeStray(next)
	for _, f := range slices.Backward(table.files[keep:]) {
		if v := f.view.Swap(nil); v != nil {
			_ = v.close()
		}
		if err == nil {
			err = l.remove(f.path)
		}
	}
	l.files.Store(&fileTable{size: table.size, files: table.files[:keep:keep]})
	return errors.Join(err, l.syncRemoval(), l.syncEntries())
}

// AwaitAllocator spins until all files ahead of the write offset exist. It lets tests measure disk
// usage. No append may be in progress and the disk must have space.
func (l *CommitLog) AwaitAllocator() {
	// Two rounds are needed, because a round that was already running may have read the write
	// offset before the last append.
	for range 2 {
		l.alloc.wake()
		for l.allocateAt.Load() == disarmed || len(l.alloc.wakeup) > 0 {
			runtime.Gosched()
		}
	}
}
