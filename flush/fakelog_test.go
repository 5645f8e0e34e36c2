package flush

import (
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"peregrine/internal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// syncResult scripts one sync of the fake log.
type syncResult struct {
	takes time.Duration
	skew  message.PhyOffset // added to the reported offset; a negative value also shortens the sync
	err   error
}

// fakeLog is a Log with scripted syncs. durable counts only bytes that were written before a
// successful sync began and were within its range.
type fakeLog struct {
	wrote   atomic.Int64
	durable atomic.Int64
	syncs   atomic.Int64
	plan    func(n int64) syncResult // n starts at 1; if nil, syncs succeed immediately

	mu      sync.Mutex
	began   []message.PhyOffset // Wrote at the start of each sync
	targets []message.PhyOffset
}

func (l *fakeLog) Wrote() message.PhyOffset { return message.PhyOffset(l.wrote.Load()) }

func (l *fakeLog) Sync(to message.PhyOffset) (message.PhyOffset, error) {
	n := l.syncs.Add(1)
	covers := min(to, l.Wrote())
	l.mu.Lock()
	l.began = append(l.began, l.Wrote())
	l.targets = append(l.targets, to)
	l.mu.Unlock()
	var a syncResult
	if l.plan != nil {
		a = l.plan(n)
	}
	if a.takes > 0 {
		time.Sleep(a.takes) // virtual time under synctest
	}
	if a.err != nil {
		return covers + a.skew, a.err
	}
	if a.skew < 0 {
		covers += a.skew
		a.skew = 0
	}
	raise(&l.durable, int64(covers))
	return covers + a.skew, nil
}

func (l *fakeLog) WriteBack() error { return nil }

// append writes n bytes and returns their end.
func (l *fakeLog) append(n int64) message.PhyOffset { return message.PhyOffset(l.wrote.Add(n)) }

// started returns a running Committer that is stopped when the test ends.
func started(t testing.TB, log Log, opts Options, subscribers ...func(message.PhyOffset, error)) *Committer {
	t.Helper()
	c := New(log, opts)
	for _, s := range subscribers {
		c.Subscribe(s)
	}
	c.Start(log.Wrote())
	t.Cleanup(func() { c.Stop() })
	return c
}
