package commitlog

import (
	"time"

	"peregrine/internal/message"
	"peregrine/internal/stagetime"
)

// prefaulter keeps a window of pages past the write offset present and writable, so that appends
// take no page faults. Appends wake it; it has no timer. If they use pwrite, it only reads
// prewritten pages back in, because a write to part of an evicted page would wait for the disk.
type prefaulter struct {
	l      *CommitLog
	wakeup chan struct{} // capacity 1
	quit   chan struct{}
	done   chan struct{}
	// populated is the end of the window. It is owned by the prefaulter's goroutine.
	populated message.PhyOffset
	took      stagetime.Stage // of steps
}

func newPrefaulter(l *CommitLog) *prefaulter {
	return &prefaulter{l: l, wakeup: make(chan struct{}, 1), quit: make(chan struct{}), done: make(chan struct{})}
}

// wake never blocks.
//
// hot: once per prefaultEveryBytes
func (p *prefaulter) wake() {
	p.l.prefaultAt.Store(disarmed)
	select {
	case p.wakeup <- struct{}{}:
	default:
	}
}

// allocationGrew extends a window that had reached the end of the allocated space.
func (p *prefaulter) allocationGrew() { p.wake() }

func (p *prefaulter) run() {
	defer close(p.done)
	for {
		select {
		case <-p.quit:
			return
		case <-p.wakeup:
		}
		p.work()
	}
}

// prime prefaults the first step before the goroutine starts.
func (p *prefaulter) prime() { p.step(p.populated + prefaultStepBytes) }

// work fills the window, following the write offset as it moves.
func (p *prefaulter) work() {
	l := p.l
	for {
		select {
		case <-p.quit:
			return
		default:
		}
		wrote := l.Wrote()
		p.populated = max(p.populated, wrote)
		if p.populated > wrote+prefaultWindowBytes-prefaultEveryBytes || !p.step(wrote+prefaultWindowBytes) {
			break
		}
	}
	// If the window was limited by allocation, allocationGrew wakes us too.
	next := l.Wrote() + prefaultEveryBytes
	l.prefaultAt.Store(int64(next))
	if l.Wrote() >= next {
		p.wake()
	}
	l.prewrite.wake()
}

// step populates up to prefaultStepBytes and reports whether it made progress.
func (p *prefaulter) step(limit message.PhyOffset) bool {
	f := p.l.files.Load().at(p.populated)
	if f == nil || p.l.set.Pwrite && p.l.prewrite == nil {
		return false
	}
	at := int64(p.populated - f.start)
	n := min(int64(limit-p.populated), f.allocated.Load()-at, prefaultStepBytes)
	v := f.view.Load()
	if n <= 0 || v == nil {
		return false
	}
	began := time.Now()
	if p.l.prewrite != nil {
		_ = v.mapping.Fetch(at, n) // prewritten pages may have been evicted
	}
	if p.l.set.Pwrite {
		p.populated += message.PhyOffset(n)
		return true
	}
	// The range is allocated, so a failure only costs page faults.
	if err := v.mapping.Populate(at, n); err != nil {
		p.l.logger.Debug("commitlog prefault failed", "err", err)
		return false
	}
	p.took.Took(time.Since(began), 1)
	p.populated += message.PhyOffset(n)
	return true
}

func (p *prefaulter) stop() {
	close(p.quit)
	<-p.done
}

// AddStageTimes adds the latencies of append lock contention and of prefault steps to the
// histograms.
func (l *CommitLog) AddStageTimes(lockWaits, populate *stagetime.Times) {
	l.lockWaits.AddTo(lockWaits)
	l.prefault.took.AddTo(populate)
}
