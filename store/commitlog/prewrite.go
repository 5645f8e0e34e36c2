package commitlog

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// prewriter writes zeros to the device ahead of the log, past the prefault window. The first write
// to an allocated block updates file system metadata, which would otherwise take more than half the
// time of a sync that producers wait for.
//
// With SYNC_FLUSH it stays prewriteBytes ahead, at the cost of writing every byte twice, for as
// long as that pays; see noteBacklog. It does nothing if the files are so small that they end
// inside the prefault window.
//
// With warmMapedFileEnable (DefaultMappedFile.warmMappedFile, 5.5.0) it writes all allocated files,
// in either flush mode, and locks the current and the next file in memory if permitted. Unlike in
// Apache RocketMQ, a file can be used before it is warm.
//
// Appends never wait for it; if they overtake it, it skips ahead. After each step it sleeps as long
// as the step took, leaving half of the device to others.
type prewriter struct {
	l      *CommitLog
	wakeup loop.Signal
	loops  *loop.Group

	ahead     int64 // maximum lead over the write offset
	stepBytes int64

	written     atomic.Int64 // end of the prewritten range
	lockedBytes atomic.Int64
	backlog     atomic.Int64 // see noteBacklog
	isWriting   atomic.Bool  // the file has dirty zeros

	// Owned by the prewriter's goroutine.
	rest   *time.Timer // after a step; loop.Sleep would allocate a timer each time
	side   sideView
	broken *mappedFile       // skipped after a failure
	locked []*mappedFile     // oldest first, at most lockedFilesMax
	tried  message.PhyOffset // locking was attempted for all files up to here
	warned bool              // a lock failure has been logged
}

func newPrewriter(l *CommitLog) *prewriter {
	w := &prewriter{l: l, wakeup: loop.NewSignal(), loops: loop.NewGroup(context.Background()), side: sideView{log: l},
		ahead: prewriteBytes, stepBytes: prewriteStepBytes, rest: time.NewTimer(0)}
	if l.set.Warm {
		w.ahead = disarmed / 2 // no limit
		w.stepBytes = l.set.WarmStepBytes
	}
	return w
}

func (w *prewriter) isOn() bool { return w.l.set.Warm || w.l.isSyncFlush() }

// noteBacklog follows each sync, with the bytes that were waiting for it or for the next sync.
//
// Zeros save each sync the same time, but cost as many bytes as the log has. When much is waiting,
// the syncs are bound by the device's bandwidth and not by its latency, and the zeros would take
// half of that bandwidth. So they pause while the mean backlog is large. That also happens when
// the zeros themselves overload the device.
//
// hot: 0 allocs
func (w *prewriter) noteBacklog(bytes int64) {
	mean := w.backlog.Load()
	// The cap keeps one stall of the disk from pausing the zeros.
	w.backlog.Store(mean + (min(bytes, 4*bulkBacklogBytes)-mean)/backlogSamples)
}

// noteGrowth is told once a second by how much the log has grown. A log that has become quiet has
// too few syncs to lower the mean backlog.
func (w *prewriter) noteGrowth(bytes int64) {
	if bytes < bulkBacklogBytes {
		w.backlog.Store(0)
	}
}

// wake never blocks.
func (w *prewriter) wake() {
	if w.isOn() {
		w.wakeup.Notify()
	}
}

func (w *prewriter) start() {
	w.loops.Go(w.run)
	w.wake()
}

func (w *prewriter) run(ctx context.Context) {
	defer w.side.close()
	for loop.Wait(ctx, w.wakeup) {
		for w.step() {
			w.lock()
		}
		w.lock()
	}
}

// margin returns how far past the write offset prewriting begins. For small files that is always
// the largest prefault window, so that the prewriter does not sync the file that is being appended
// to. Appends with pwrite have no prefaulted pages, and profit from the zeros from the next page
// on.
func (w *prewriter) margin() message.PhyOffset {
	switch {
	case w.l.set.SegmentBytes <= prefaultWindowBytes:
		return prefaultWindowBytes
	case w.l.usesPwrite.Load():
		return sysio.PageSize
	}
	return message.PhyOffset(w.l.prefault.window.Load())
}

// step prewrites the next range if it lies entirely within the lead, and reports whether to
// continue.
func (w *prewriter) step() bool {
	l := w.l
	wrote := l.Wrote()
	from := max(message.PhyOffset(w.written.Load()), (wrote+w.margin())&^(sysio.PageSize-1))
	f := l.files.Load().at(from)
	isWanted := l.set.Warm || (l.isSyncFlush() && w.backlog.Load() < bulkBacklogBytes)
	if f == nil || f == w.broken || !isWanted {
		return false
	}
	at := int64(from - f.start)
	n := min(w.stepBytes, f.allocated.Load()-at)
	if n <= 0 || int64(from-wrote)+n > w.ahead {
		return false
	}
	began := time.Now()
	if err := w.write(f, at, n); err != nil {
		w.broken = f
		l.logger.Warn("commitlog prewrite failed", "file", f.path, "position", int64(from), "err", err)
		return false
	}
	w.written.Store(int64(from) + n)
	w.rest.Reset(time.Since(began))
	return loop.Wait(w.loops.Context(), w.rest.C)
}

// write dirties and syncs n bytes of f at offset at.
func (w *prewriter) write(f *mappedFile, at, n int64) error {
	v := f.view.Load()
	if v == nil {
		return base.ErrNotReady
	}
	w.isWriting.Store(true)
	defer w.isWriting.Store(false)
	// Right after a change to SYNC_FLUSH, the mapping may still read ahead.
	w.l.prefault.mu.Lock()
	v.setReadAhead(false)
	w.l.prefault.mu.Unlock()
	for from := at; from < at+n; from += prefaultStepBytes {
		if err := v.mapping.Populate(from, min(prefaultStepBytes, at+n-from)); err != nil {
			return err
		}
	}
	v.forget(at, n)
	return w.side.sync(f, at, n)
}

// lock unlocks the files that are full and durable, and locks the current and the next file once
// they are warm.
func (w *prewriter) lock() {
	l := w.l
	if !l.set.Warm {
		return
	}
	wrote := l.Wrote()
	kept := w.locked[:0]
	for _, f := range w.locked {
		if f.end() > wrote || f.end() > l.Flushed() {
			kept = append(kept, f)
			continue
		}
		if v := f.view.Load(); v != nil {
			// An error is ignored, because unmapping the file later unlocks it too.
			_ = v.mapping.Unlock(0, f.size)
		}
		w.lockedBytes.Add(-f.size)
	}
	clear(w.locked[len(kept):])
	w.locked = kept
	table := l.files.Load()
	warm := max(message.PhyOffset(w.written.Load()), wrote+w.margin())
	for f := table.at(max(wrote, w.tried)); f != nil && f.end() <= warm && len(w.locked) < lockedFilesMax; f = table.at(f.end()) {
		v := f.view.Load()
		if v == nil || f.allocated.Load() < f.size {
			return
		}
		w.tried = f.end()
		if err := w.lockFile(f, v); err != nil {
			w.warnNotLocked(f, err)
			continue
		}
		w.locked = append(w.locked, f)
		w.lockedBytes.Add(f.size)
	}
}

func (w *prewriter) lockFile(f *mappedFile, v *mappedView) error {
	locked := w.lockedBytes.Load()
	if avail, err := sysio.MemAvailable(); err == nil && f.size+locked > (avail+locked)/100*lockedMemoryPercent {
		return fmt.Errorf("locking %d bytes of the commit log in memory would take more than %d %% of available memory",
			f.size+locked, lockedMemoryPercent)
	}
	return v.mapping.Lock(0, f.size)
}

// warnNotLocked logs the first lock failure. Later files are still tried, silently.
func (w *prewriter) warnNotLocked(f *mappedFile, err error) {
	if w.warned {
		return
	}
	w.warned = true
	limit := "unknown"
	if n, lerr := sysio.MemLockLimit(); lerr == nil {
		limit = fmt.Sprintf("%d bytes", n)
	}
	w.l.logger.Warn("commitlog files are not locked into memory",
		"hint", "raise ulimit -l or LimitMEMLOCK",
		"file", f.path, "bytes", f.size, "RLIMIT_MEMLOCK", limit, "err", err)
}

// WarmStats describes the prewriter. It is zero with ASYNC_FLUSH unless warmMapedFileEnable is set.
type WarmStats struct {
	// AheadBytes includes the prefault window.
	AheadBytes  int64 `metric:"commitlog_warm_bytes" help:"bytes prewritten past the end of the log (SYNC_FLUSH, warmMapedFileEnable)"`
	LockedBytes int64 `metric:"commitlog_locked_bytes" help:"log bytes locked in memory (limit RLIMIT_MEMLOCK)"`
}

// Warm returns the statistics of the prewriter.
func (l *CommitLog) Warm() WarmStats {
	w := l.prewrite
	return WarmStats{AheadBytes: max(0, w.written.Load()-int64(l.Wrote())), LockedBytes: w.lockedBytes.Load()}
}
