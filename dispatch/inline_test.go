package dispatch

import (
	"errors"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// awaitIdle waits until everything is dispatched and the reader is parked.
func (d *Dispatcher) awaitIdle(t testing.TB) {
	t.Helper()
	testutil.Eventually(t, "a parked reader", func() bool { return d.LagBytes() == 0 && d.parked.Load() })
}

// beginInline returns an idle dispatcher whose log has n unconfirmed records of a queue that has a
// file.
func beginInline(t testing.TB, n int, tweak func(*Options)) *fixture {
	b := begin(t, 2, tweak)
	for range n + 1 {
		b.log.put(sample{topic: "T"})
	}
	b.log.confirm(b.log.starts[1])
	b.Start(0)
	b.awaitIdle(t)
	return b
}

func TestInlineRunMakesRecordsVisibleWithoutAWakeUp(t *testing.T) {
	b := beginInline(t, 200, nil)
	next := 2
	allocs := testing.AllocsPerRun(100, func() {
		end := b.log.starts[next]
		next++
		b.log.confirm(end)
		b.RunInline()
		if b.LowWater() != end {
			t.Fatalf("dispatched to %d of %d", b.LowWater(), end)
		}
	})
	if s := b.Stats(); s.Inline != 101 || s.Parks > 1 || allocs != 0 {
		t.Errorf("%v allocations per run; %+v", allocs, s)
	}
	b.log.checkUnits(t, b.store, b.log.Confirmed())
}

func TestInlineRunLeavesAColdLogToTheReader(t *testing.T) {
	b := beginInline(t, 1, nil)
	b.log.cold.Store(true)
	b.log.confirm(b.log.end())
	b.RunInline()
	b.mustCatchUp(t, b.log.end())
	if s := b.Stats(); s.Inline != 0 || s.ColdBytes == 0 {
		t.Errorf("%+v", s)
	}
}

// The first unit of a queue is written at once, and so is a full ring. RunInline must return while
// such a write hangs, and later units must not overtake it.
func TestInlineRunNeverWaitsForAQueueFile(t *testing.T) {
	disk, r, _ := faulty(t, 1)
	appendTo := func(topic string) {
		batch := []store.Message{{Record: message.Record{Topic: []byte(topic), Body: []byte("x"), BornHost: message.Host{IPLen: 4},
			StoreHost: message.Host{IPLen: 4}}, Queue: r.store.Queue(topic, 0).Sequence()}}
		r.store.Append(batch)
		if batch[0].Err != nil {
			t.Fatal(batch[0].Err)
		}
		r.dispatcher.RunInline()
	}
	appendTo("Old")
	r.dispatcher.awaitIdle(t)
	gate := faultfs.NewGate()
	fault := queueWrites(nil, 0)
	fault.Gate = gate
	disk.Inject(fault)
	before := r.dispatcher.LowWater()
	appendTo("New")
	gate.Await(t, 1)

	// The shard is busy, so even a unit that needs no file has to wait behind it.
	appendTo("Old")
	if low := r.dispatcher.LowWater(); low != before {
		t.Errorf("the low-water mark has moved from %d to %d, past a unit that is not written", before, low)
	}
	for range 49 {
		appendTo("New")
	}
	if end := r.store.Queue("New", 0).Max(); end != 0 {
		t.Errorf("%d units are visible before the first is written", end)
	}
	gate.Open()
	r.dispatcher.awaitIdle(t)
	if end := r.store.Queue("New", 0).Max(); end != 50 {
		t.Errorf("the queue ends at %d", end)
	}
	r.stop(t, false)
}

// Several writers race with each other and with the reader. The checker fails on a unit that is
// announced out of order, and a lost wake-up leaves the log undispatched.
func TestInlineRunsLoseNoRecord(t *testing.T) {
	b := begin(t, 3, nil)
	b.log.fill(rand.New(rand.NewPCG(3, 3)), testutil.Scale(5_000, 30_000))
	ends := append(b.log.starts[1:len(b.log.starts):len(b.log.starts)], b.log.end())
	b.Start(0)
	for len(ends) > 0 {
		var mu sync.Mutex
		var writers sync.WaitGroup
		for range 3 {
			writers.Go(func() {
				mu.Lock()
				if len(ends) > 0 {
					b.log.confirm(ends[0])
					ends = ends[1:]
				}
				mu.Unlock()
				b.RunInline()
			})
		}
		writers.Wait()
		b.mustCatchUp(t, b.log.Confirmed())
	}
	b.log.checkUnits(t, b.store, b.log.end())
	if b.Stats().Inline == 0 {
		t.Error("nothing was dispatched inline")
	}
}

type panickingAnnouncer struct{}

func (panickingAnnouncer) Arrived(_ *store.Queue, first message.QueueOffset, _ []store.Unit) {
	if first > 0 {
		panic("on purpose")
	}
}

func TestPanicInAnInlineRunStopsDispatch(t *testing.T) {
	b := beginInline(t, 1, func(o *Options) { o.Announcer = panickingAnnouncer{} })
	b.log.confirm(b.log.end())
	b.RunInline()
	err := b.CaughtUp(b.log.end(), soon())
	if err == nil || errors.Is(err, ErrTimeout) || !strings.Contains(err.Error(), "on purpose") {
		t.Errorf("CaughtUp: %v", err)
	}
}
