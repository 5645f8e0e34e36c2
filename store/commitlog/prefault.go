package commitlog

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
)

// prefaulter keeps a window of pages past the write offset present and writable, so that appends
// take no page faults. Appends wake it; it has no timer. If they use pwrite, it only reads
// prewritten pages back in, because a write to part of an evicted page would wait for the disk.
//
// Its cost is the kernel's clearing of new pages, which grows with the bytes written. One of its
// goroutines does the work, and wakes another only when the appends have used up half the window.
type prefaulter struct {
	l       *CommitLog
	workers int
	wakeup  loop.Signal
	loops   *loop.Group

	window atomic.Int64 // its present size; see resize

	mu sync.Mutex // guards the rest; leaf
	// The end of the log and the time at the last resize.
	resizedEnd message.PhyOffset
	resizedAt  time.Time
	// claimed is the end of the window. The pages before it are populated, or a worker is at it.
	claimed message.PhyOffset
	took    stagetime.Stage // of steps
}

// pageRange is n bytes of a file's mapping at the file offset at.
type pageRange struct {
	view  *mappedView
	at, n int64
}

func newPrefaulter(l *CommitLog) *prefaulter {
	p := &prefaulter{l: l, workers: max(l.set.Prefaulters, 1), wakeup: loop.NewSignal(), loops: loop.NewGroup(context.Background())}
	p.window.Store(prefaultWindowBytesMin)
	return p
}

// wake never blocks.
//
// hot: once per prefaultEveryBytes
func (p *prefaulter) wake() {
	p.l.prefaultAt.Store(disarmed)
	p.wakeup.Notify()
}

// allocationGrew extends a window that had reached the end of the allocated space.
func (p *prefaulter) allocationGrew() { p.wake() }

func (p *prefaulter) start() {
	for range p.workers {
		p.loops.Go(p.run)
	}
	p.wake()
}

func (p *prefaulter) run(ctx context.Context) {
	for loop.Wait(ctx, p.wakeup) {
		p.work()
	}
}

// prime prefaults the first step before the goroutines start.
func (p *prefaulter) prime() { p.populate(p.claim(prefaultStepBytes)) }

// work fills the window, following the write offset as it moves.
func (p *prefaulter) work() {
	l := p.l
	for {
		if p.loops.Stopping() {
			return
		}
		if !p.populate(p.claim(prefaultStripeBytes)) {
			break
		}
	}
	// Have an append wake the prefaulter again after prefaultEveryBytes. If the window has stopped
	// at the end of the allocated space, allocationGrew wakes it too.
	next := l.Wrote() + prefaultEveryBytes
	l.prefaultAt.Store(int64(next))
	if l.Wrote() >= next {
		p.wake()
	}
	l.prewrite.wake()
}

// claim takes up to bytesMax of the window for the caller to populate. The result is empty if the
// window is full or has reached the end of the allocated space.
func (p *prefaulter) claim(bytesMax int64) pageRange {
	p.mu.Lock()
	defer p.mu.Unlock()
	wrote := p.l.Wrote()
	p.claimed = max(p.claimed, wrote)
	window := p.resize(wrote)
	missing := int64(wrote-p.claimed) + window
	view, _ := p.l.folioAt(p.claimed)
	if view == nil {
		return pageRange{}
	}
	p.l.adviseFolios(view, window, wrote)
	if missing < prefaultEveryBytes || (p.l.usesPwrite.Load() && !p.l.prewrite.isOn()) {
		return pageRange{}
	}
	needsHelp := p.workers > 1 && missing > prefaultWindowBytes/2
	if !needsHelp {
		// Without a second worker, claim only one step. The appends could overtake a longer range
		// while it is being populated.
		bytesMax = prefaultStepBytes
	}
	r := pageRange{view: view, at: int64(p.claimed - view.of.start)}
	r.n = min(missing, view.of.allocated.Load()-r.at, bytesMax)
	if r.n <= 0 {
		return pageRange{}
	}
	p.claimed += message.PhyOffset(r.n)
	if needsHelp {
		p.wake()
	}
	return r
}

// resize fits the window to the rate of the appends since the last resize, and returns its size.
// The window grows by at most twice the bytes that were appended. So a flood has the largest window
// after 8 MiB, while a short burst does not leave 16 MiB of dirty zeros behind. The caller holds
// mu.
func (p *prefaulter) resize(wrote message.PhyOffset) int64 {
	window, appended := p.window.Load(), int64(wrote-p.resizedEnd)
	if appended >= 0 && appended < prefaultEveryBytes {
		return window
	}
	wanted := float64(appended) * float64(prefaultWindowTime) / float64(max(time.Since(p.resizedAt), 1))
	window = max(int64(min(wanted, float64(min(window+2*appended, prefaultWindowBytes)))), prefaultWindowBytesMin)
	window &^= sysio.PageSize - 1
	p.window.Store(window)
	p.resizedEnd = wrote
	p.resizedAt = time.Now()
	return window
}

// populate prefaults r in steps and reports whether it made progress.
func (p *prefaulter) populate(r pageRange) bool {
	for at, end := r.at, r.at+r.n; at < end; at += prefaultStepBytes {
		n := min(end-at, prefaultStepBytes)
		began := time.Now()
		if p.l.prewrite.isOn() {
			// Read the pages back in, in case the kernel has evicted them since the prewriter wrote
			// them.
			_ = r.view.mapping.Fetch(at, n)
		}
		if p.l.usesPwrite.Load() {
			continue
		}
		// An error is harmless. The range has its disk blocks, so the appends merely take the page
		// faults themselves.
		if err := r.view.mapping.Populate(at, n); err != nil {
			p.l.logger.Debug("commitlog prefault failed", "err", err)
			return false
		}
		p.mu.Lock()
		p.took.Took(time.Since(began), 1)
		p.mu.Unlock()
	}
	return r.n > 0
}

// AddStageTimes adds the latencies of append lock contention and of prefault steps to the
// histograms.
func (l *CommitLog) AddStageTimes(lockWaits, populate *stagetime.Times) {
	l.lockWaits.AddTo(lockWaits)
	l.prefault.took.AddTo(populate)
}
