package commitlog

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"slices"
	"sync"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// allocator creates and allocates log files before they are needed. It is the only goroutine that
// adds to the file table.
//
// Normally files are allocated whole, one file ahead of the current one. If that would push the
// disk over diskSpaceCleanForciblyRatio, they are allocated in steps, up to
// diskSpaceWarningLevelRatio. Beyond that, appends fail once the allocated space is used up.
type allocator struct {
	l      *CommitLog
	wakeup chan struct{} // capacity 1
	quit   chan struct{}
	done   chan struct{}

	mu      sync.Mutex    // guards changed; leaf
	changed chan struct{} // closed and replaced when allocation makes progress or fails
}

func newAllocator(l *CommitLog) *allocator {
	return &allocator{l: l, wakeup: make(chan struct{}, 1), quit: make(chan struct{}), done: make(chan struct{}),
		changed: make(chan struct{})}
}

// wake never blocks. It disarms allocateAt until the allocator has run.
//
// hot: once per file, or per half of allocateAheadBytes
func (a *allocator) wake() {
	a.l.allocateAt.Store(disarmed)
	select {
	case a.wakeup <- struct{}{}:
	default:
	}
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
	case <-a.quit:
		return base.ErrShutdown
	case <-timer.C:
		return base.ErrNotReady
	}
}

func (a *allocator) run() {
	defer close(a.done)
	for {
		select {
		case <-a.quit:
			return
		case <-a.wakeup:
		}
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

func (a *allocator) stop() {
	close(a.quit)
	<-a.done
}

// prime allocates space for the first appends before the goroutine starts.
func (a *allocator) prime() {
	f, err := a.nextToExtend(a.l.Wrote())
	if err == nil && f != nil {
		err = a.extend(f)
	}
	a.l.setCause(&a.l.noSpace, err)
	if err != nil {
		a.l.logger.Warn("commitlog preallocation failed", "err", err)
	}
	a.syncDir()
}

// fill creates and extends files until enough is allocated past the write offset.
func (a *allocator) fill() error {
	l := a.l
	for {
		select {
		case <-a.quit:
			return nil
		default:
		}
		wrote := l.Wrote()
		f, err := a.nextToExtend(wrote)
		if f == nil && err == nil {
			return nil
		}
		if err == nil {
			err = a.extend(f)
		}
		if err != nil {
			return err
		}
		a.broadcast()
		l.prefault.allocationGrew()
		l.prewrite.wake()
	}
}

// nextToExtend returns the first file that needs more blocks, creating it if necessary. If enough
// is allocated, it arms allocateAt and returns nil.
func (a *allocator) nextToExtend(wrote message.PhyOffset) (*mappedFile, error) {
	l := a.l
	table := l.files.Load()
	whole := a.checkSpace(l.set.SegmentBytes, l.set.Current().ForcePct) == nil
	f := table.at(wrote)
	if f == nil {
		return a.create(wrote, whole)
	}
	// Cover the current and the next file, or more if files are tiny.
	ahead := message.PhyOffset(min(allocateAheadBytes, AllocateAheadFiles*l.set.SegmentBytes))
	want := wrote + ahead
	if whole {
		want = max(want, f.end()+message.PhyOffset(l.set.SegmentBytes))
	}
	covered := f.start
	for covered < want {
		g := table.at(covered)
		if g == nil {
			return a.create(covered, whole)
		}
		have := g.allocated.Load()
		covered = g.start + message.PhyOffset(have)
		if have < g.size && covered < want {
			return g, nil
		}
	}
	next := covered - ahead/2
	if whole && f.size >= allocateAheadBytes {
		next = f.end()
	}
	l.allocateAt.Store(int64(next))
	if l.Wrote() >= next {
		a.wake() // an append passed next before it was armed
	}
	return nil, nil
}

// create creates and maps the file at start and adds it to the table. If whole is set it tries to
// allocate all blocks. The length is set first, so a crash leaves an empty or a full-length file;
// recovery accepts both.
func (a *allocator) create(start message.PhyOffset, whole bool) (*mappedFile, error) {
	l := a.l
	if err := a.checkSpace(1, l.set.Current().WarnPct); err != nil {
		return nil, err
	}
	f := &mappedFile{start: start, size: l.set.SegmentBytes, path: format.DataPath(l.set.LogDir, int64(start))}
	file, err := l.fsys.OpenFile(f.path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o644)
	if errors.Is(err, fs.ErrExist) { // left by an attempt that failed
		if err = l.fsys.Remove(f.path); err == nil {
			file, err = l.fsys.OpenFile(f.path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o644)
		}
	}
	if err != nil {
		return nil, a.failed(f, err)
	}
	err = file.Truncate(f.size)
	if err == nil && whole {
		if err = file.Allocate(0, f.size); err == nil {
			f.allocated.Store(f.size)
		} else if sysio.IsNoSpace(err) {
			err = nil // extend tries a smaller piece
		}
	}
	if err == nil {
		err = f.attach(file, &l.set)
	} else {
		file.Close()
	}
	if err != nil {
		_ = l.fsys.Remove(f.path)
		return nil, a.failed(f, err)
	}
	l.tableMu.Lock()
	l.files.Store(l.files.Load().with(f))
	l.tableMu.Unlock()
	return f, nil
}

// extend allocates the rest of f, or one step if space is short.
func (a *allocator) extend(f *mappedFile) error {
	l := a.l
	have := f.allocated.Load()
	n := f.size - have
	if n == 0 {
		return nil
	}
	if a.checkSpace(n, l.set.Current().ForcePct) != nil {
		n = min(n, allocateStepBytes)
	}
	// Shrink the step to use all space below the threshold.
	for err := a.checkSpace(n, l.set.Current().WarnPct); err != nil; err = a.checkSpace(n, l.set.Current().WarnPct) {
		if n /= 2; n < sysio.PageSize {
			return err
		}
	}
	v := f.view.Load()
	if v == nil {
		return base.ErrNotReady
	}
	if err := v.file.Allocate(have, n); err != nil {
		return a.failed(f, err)
	}
	f.allocated.Store(have + n)
	return nil
}

func (a *allocator) checkSpace(n int64, percent int) error {
	return base.CheckSpace(a.l.fsys, a.l.set.LogDir, n, percent)
}

func (a *allocator) failed(f *mappedFile, err error) error {
	if sysio.IsNoSpace(err) {
		return base.DiskFull(a.l.fsys, f.path, a.l.set.Current().WarnPct, err)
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
	if err := l.fsys.SyncDir(l.set.LogDir); err == nil {
		l.syncedDir.Store(end)
	}
}

// DropUnused deletes the preallocated files of a stopped log, as Apache RocketMQ does at shutdown.
// It starts with any file left by a failed create, works backwards and stops at the first error,
// because the next start would refuse a gap.
func (l *CommitLog) DropUnused() error {
	table := l.files.Load()
	keep := len(table.files)
	for keep > 0 && table.files[keep-1].start >= l.Wrote() && (keep > 1 || l.Wrote() == 0) { // keep one file to preserve the start offset
		keep--
	}
	next := l.Wrote()
	if last := table.last(); last != nil {
		next = last.end()
	}
	err := l.fsys.Remove(format.DataPath(l.set.LogDir, int64(next)))
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	for _, f := range slices.Backward(table.files[keep:]) {
		if v := f.view.Swap(nil); v != nil {
			_ = v.close()
		}
		if err == nil {
			err = l.fsys.Remove(f.path)
		}
	}
	l.files.Store(&fileTable{size: table.size, files: table.files[:keep:keep]})
	return errors.Join(err, l.fsys.SyncDir(l.set.LogDir))
}

// AwaitAllocator spins until all files ahead of the write offset exist. It lets tests measure disk
// usage. No append may be in progress and the disk must have space.
func (l *CommitLog) AwaitAllocator() {
	for range 2 { // the first round may have read the write offset before the last append
		l.alloc.wake()
		for l.allocateAt.Load() == disarmed || len(l.alloc.wakeup) > 0 {
			runtime.Gosched()
		}
	}
}
