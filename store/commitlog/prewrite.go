package commitlog

import (
	"fmt"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// prewriter writes the log's files to the device once before the log reaches them, beyond the toucher's window. The first write of an
// allocated block changes the file system's metadata, which would else be part of a sync that somebody waits for: more than half of its time.
//
// In SYNC_FLUSH it stays prewriteBytes ahead of the log; the device writes twice the bytes. Files that are so small that the newest ends before the
// toucher's window does are not written ahead.
//
// warmMapedFileEnable (DefaultMappedFile.warmMappedFile, 5.5.0) asks for everything to the end of the newest file at once, in both flush modes,
// and for the file being written and the next one to be locked into memory where that is allowed. The original does all of this before the
// file is used, and writes in between in SYNC_FLUSH only.
//
// Nobody waits for it: where appends overtake it, it goes on ahead of them. One step of its pages is dirty at a time, and it rests as long as
// the device took to write them, so that half of the device is left to others.
//
// A nil *warmer does nothing.
type prewriter struct {
	l      *CommitLog
	wakeup chan struct{} // capacity 1
	quit   chan struct{}
	done   chan struct{}

	ahead     int64 // that far beyond the write position at most
	stepBytes int64 // bytes of one step

	written     atomic.Int64 // how far the files are written ahead, from the end of the toucher's window on
	lockedBytes atomic.Int64

	// Only the warmer's goroutine.
	side   sideView
	broken *mappedFile       // is not warmed any further: something failed
	locked []*mappedFile     // oldest first, at most lockedFilesMax
	tried  message.PhyOffset // files that end here or before were locked, or not allowed to be
	warned bool              // it was said that a file cannot be locked
}

func newPrewriter(l *CommitLog) *prewriter {
	w := &prewriter{l: l, wakeup: make(chan struct{}, 1), quit: make(chan struct{}), done: make(chan struct{}), side: sideView{log: l},
		ahead: prewriteBytes, stepBytes: prewriteStepBytes}
	if l.set.Warm {
		w.ahead, w.stepBytes = disarmed/2, l.set.WarmStepBytes // all that is allocated
	}
	return w
}

// wake wakes the warmer; it never blocks.
func (w *prewriter) wake() {
	if w == nil {
		return
	}
	select {
	case w.wakeup <- struct{}{}:
	default:
	}
}

func (w *prewriter) start() {
	if w != nil {
		go w.run()
		w.wake()
	}
}

func (w *prewriter) stop() {
	if w != nil {
		close(w.quit)
		<-w.done
	}
}

func (w *prewriter) run() {
	defer close(w.done)
	defer w.side.close()
	for {
		select {
		case <-w.quit:
			return
		case <-w.wakeup:
		}
		for w.step() {
			w.lock()
		}
		w.lock()
	}
}

// step writes a step ahead if all of it, or the rest of a file, lies within ahead. It tells whether there may be more to do.
func (w *prewriter) step() bool {
	l := w.l
	wrote := l.Wrote()
	from := max(message.PhyOffset(w.written.Load()), (wrote+prefaultWindowBytes)&^(sysio.PageSize-1))
	f := l.files.Load().at(from)
	if f == nil || f == w.broken || !mayWrite(f) {
		return false
	}
	at := int64(from - f.start)
	n := min(w.stepBytes, f.size-at)
	if int64(from-wrote)+n > w.ahead {
		return false
	}
	began := time.Now()
	if err := w.write(f, at, n); err != nil {
		w.broken = f
		l.logger.Warn("a commitlog file is not written ahead completely", "file", f.path, "position", int64(from), "error", err)
		return false
	}
	w.written.Store(int64(from) + n)
	timer := time.NewTimer(time.Since(began))
	defer timer.Stop()
	select {
	case <-w.quit:
		return false
	case <-timer.C:
		return true
	}
}

// write touches n bytes of f at at and brings them to the device.
func (w *prewriter) write(f *mappedFile, at, n int64) error {
	v := f.view.Load()
	if v == nil {
		return base.ErrNotReady
	}
	for from := at; from < at+n; from += prefaultStepBytes {
		if err := v.mapping.Populate(from, min(prefaultStepBytes, at+n-from)); err != nil {
			return err
		}
	}
	_ = v.mapping.Forget(at, n) // as in mappedFile.syncRange
	return w.side.sync(f, at, n)
}

// lock unlocks what is full and durable, and locks the file being written and the next one once they are warm (warmMapedFileEnable).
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
			_ = v.mapping.Unlock(0, f.size) // its unmapping unlocks it at the latest
		}
		w.lockedBytes.Add(-f.size)
	}
	clear(w.locked[len(kept):])
	w.locked = kept
	table := l.files.Load()
	warm := max(message.PhyOffset(w.written.Load()), wrote+prefaultWindowBytes)
	for f := table.at(max(wrote, w.tried)); f != nil && f.end() <= warm && len(w.locked) < lockedFilesMax; f = table.at(f.end()) {
		v := f.view.Load()
		if v == nil {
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
		return fmt.Errorf("%d bytes are more than %d %% of the available memory", f.size+locked, lockedMemoryPercent)
	}
	return v.mapping.Lock(0, f.size)
}

// warnNotLocked says once that files are not locked. The log works without, and the next file is tried again without a line.
func (w *prewriter) warnNotLocked(f *mappedFile, err error) {
	if w.warned {
		return
	}
	w.warned = true
	limit := "unknown"
	if n, lerr := sysio.MemLockLimit(); lerr == nil {
		limit = fmt.Sprintf("%d bytes", n)
	}
	w.l.logger.Warn("files of the log are warmed but not locked into memory (raise ulimit -l or LimitMEMLOCK to have them locked)",
		"file", f.path, "bytes", f.size, "RLIMIT_MEMLOCK", limit, "error", err)
}

// WarmStats is what is written ahead, for metrics; all 0 in ASYNC_FLUSH without warmMapedFileEnable.
type WarmStats struct {
	AheadBytes  int64 // written once ahead of the write position, the toucher's window included
	LockedBytes int64 // of the log's files locked into memory
}

// Warm may be called by any goroutine.
func (l *CommitLog) Warm() WarmStats {
	w := l.prewrite
	if w == nil {
		return WarmStats{}
	}
	return WarmStats{AheadBytes: max(0, w.written.Load()-int64(l.Wrote())), LockedBytes: w.lockedBytes.Load()}
}
