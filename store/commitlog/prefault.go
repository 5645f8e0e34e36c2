package commitlog

import (
	"time"

	"peregrine/internal/message"
	"peregrine/internal/stagetime"
)

// prefaulter keeps the pages of a small window ahead of the write position present and writable, so that an append takes no
// page fault. It is woken by position, never by time.
type prefaulter struct {
	l      *CommitLog
	wakeup chan struct{} // capacity 1
	quit   chan struct{}
	done   chan struct{}
	// populated is how far pages were populated. Only the toucher's goroutine.
	populated message.PhyOffset
	took      stagetime.Stage // of steps
}

func newPrefaulter(l *CommitLog) *prefaulter {
	return &prefaulter{l: l, wakeup: make(chan struct{}, 1), quit: make(chan struct{}), done: make(chan struct{})}
}

// wake wakes the toucher; it never blocks.
// hot: once per prefaultEveryBytes
func (t *prefaulter) wake() {
	t.l.prefaultAt.Store(disarmed)
	select {
	case t.wakeup <- struct{}{}:
	default:
	}
}

// allocationGrew tells that more is allocated now: a window that ended at the allocation may go on.
func (t *prefaulter) allocationGrew() {
	if !t.l.set.Pwrite {
		t.wake()
	}
}

func (t *prefaulter) run() {
	defer close(t.done)
	for {
		select {
		case <-t.quit:
			return
		case <-t.wakeup:
		}
		t.work()
	}
}

// prime touches the first step, before the goroutine starts: the first appends take no page fault.
func (t *prefaulter) prime() {
	if !t.l.set.Pwrite {
		t.step(t.populated + prefaultStepBytes)
	}
}

// work populates in steps up to a window ahead of the write position, which moves meanwhile.
func (t *prefaulter) work() {
	l := t.l
	for {
		select {
		case <-t.quit:
			return
		default:
		}
		wrote := l.Wrote()
		t.populated = max(t.populated, wrote)
		if t.populated > wrote+prefaultWindowBytes-prefaultEveryBytes || !t.step(wrote+prefaultWindowBytes) {
			break
		}
	}
	// At the end of the allocation the window is short; allocationGrew comes when that moves.
	next := l.Wrote() + prefaultEveryBytes
	l.prefaultAt.Store(int64(next))
	if l.Wrote() >= next {
		t.wake()
	}
	l.prewrite.wake()
}

// step populates up to prefaultStepBytes at touched and tells whether it got further.
func (t *prefaulter) step(limit message.PhyOffset) bool {
	f := t.l.files.Load().at(t.populated)
	if f == nil {
		return false
	}
	at := int64(t.populated - f.start)
	n := min(int64(limit-t.populated), f.allocated.Load()-at, prefaultStepBytes)
	v := f.view.Load()
	if n <= 0 || v == nil {
		return false
	}
	began := time.Now()
	if t.l.prewrite != nil {
		_ = v.mapping.Fetch(at, n) // what was written ahead may have left memory
	}
	// A failure costs page faults during appends and nothing else: the range has its blocks.
	if err := v.mapping.Populate(at, n); err != nil {
		t.l.logger.Debug("populate the commitlog ahead", "error", err)
		return false
	}
	t.took.Took(time.Since(began), 1)
	t.populated += message.PhyOffset(n)
	return true
}

func (t *prefaulter) stop() {
	close(t.quit)
	<-t.done
}

// AddStageTimes adds how long appends waited for the append lock when it was taken, and how long the kernel took to give the pages ahead of
// the log. Any goroutine.
func (l *CommitLog) AddStageTimes(lockWaits, populate *stagetime.Times) {
	l.lockWaits.AddTo(lockWaits)
	l.prefault.took.AddTo(populate)
}
