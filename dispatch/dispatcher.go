package dispatch

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/store"
	"peregrine/store/commitlog"
)

// Log is the reader's view of the CommitLog. *store.Store implements it.
type Log interface {
	// Confirmed returns the offset up to which records may become visible. It never decreases.
	Confirmed() message.PhyOffset
	// MinPhy returns the start offset of the oldest file.
	MinPhy() message.PhyOffset
	// IsHot reports whether the data at phy is expected to be in memory.
	IsHot(phy message.PhyOffset) bool
	// Slice returns n mapped bytes within one file, or nil if they are not mapped. The slice is not
	// pinned, so the caller must not block while holding it.
	Slice(pins *commitlog.Pins, phy message.PhyOffset, n int) []byte
	// ReadAt reads within one file. A read is short only on error or at the end of the file or log.
	ReadAt(buf []byte, phy message.PhyOffset) (int, error)
}

// Announcer is notified when messages become visible.
type Announcer interface {
	// Arrived reports that units are readable in q, starting at offset first. The queue's shard or
	// RunInline calls it in offset order, after updating q.Max. Units may be reported again after a
	// restart. Arrived must not block or retain units.
	Arrived(q *store.Queue, first message.QueueOffset, units []store.Unit)
}

// Options configure a Dispatcher.
type Options struct {
	Store *store.Store
	// Log defaults to Store.
	Log Log
	// Shards (peregrine.reputShards) is the number of goroutines that append to queues, 1 to
	// ShardsMax.
	Shards int
	// Announcer may be nil.
	Announcer Announcer
	// ScheduleTags returns the tags code of a SCHEDULE_TOPIC_XXXX record, which is its delivery
	// time. It must not block or retain v. If nil, the tag hash is used, which is correct only in a
	// store without delayed messages.
	ScheduleTags func(v *message.View) message.TagsCode
	// OnError, if set, is called whenever Err changes, including back to nil. The store must reject
	// sends while there is an error, since they would not become visible. Calls are serialized and
	// must not block or call Stop.
	OnError func(error)
	// Logger may be nil.
	Logger *slog.Logger
}

// Dispatcher builds the ConsumeQueues from the log. See the package documentation.
type Dispatcher struct {
	opts         Options
	log          Log
	logger       *slog.Logger
	progress     *progress
	shards       []*shard
	reader       *reader       // set by Start
	checkpointer *Checkpointer // nil or set before Start
	indexer      *Indexer      // nil or set before Start

	_ [cacheLinePad]byte
	// parked is set while the reader sleeps or makes its last check before sleeping. The goroutine
	// that clears it owns the reader's state, and must either set it again or write to wake.
	parked atomic.Bool
	// offered is set when RunInline has found the reader awake; see reader.rest.
	offered atomic.Bool
	// streaming is set when a writer has said that more records follow; see WakeForStream.
	streaming atomic.Bool
	// behind is the store time at the reader's position, or 0 once it has read everything.
	// behindSince is the steady time at which it last ceased to be 0.
	behind, behindSince atomic.Int64
	_                   [cacheLinePad]byte

	wake     chan struct{}   // capacity 1; written by the goroutine that clears parked
	stopping atomic.Bool     // drain up to Confirmed, then exit
	quit     context.Context // ends to exit immediately
	quitNow  context.CancelFunc
	done     chan struct{} // closed when reader and shards have ended
	started  bool

	alarm    alarm
	counters readerCounters
	// busy runs while the reader's goroutine or RunInline has records to dispatch. That includes a
	// wait for a shard, so it also shows when the shards are the limit.
	busy stagetime.Timer

	// recovered is the end of the log at recovery. Corruption before it is skipped, not fatal.
	recovered message.PhyOffset
}

// New returns a Dispatcher that does nothing until Start.
func New(opts Options) *Dispatcher {
	opts.Shards = max(1, min(opts.Shards, ShardsMax))
	d := &Dispatcher{
		opts:     opts,
		log:      opts.Log,
		logger:   opts.Logger,
		progress: newProgress(opts.Shards),
		wake:     make(chan struct{}, 1),
		done:     make(chan struct{}),
	}
	d.quit, d.quitNow = context.WithCancel(context.Background())
	if d.log == nil {
		d.log = opts.Store
	}
	if d.logger == nil {
		d.logger = slog.New(slog.DiscardHandler)
	}
	d.alarm.notify = opts.OnError
	for i := range opts.Shards {
		d.shards = append(d.shards, newShard(d, i))
	}
	return d
}

// Start dispatches from the record at offset from; all earlier records must already be in their
// queues. Units that a queue already has are skipped. Start must be called only once.
func (d *Dispatcher) Start(from message.PhyOffset) {
	if d.started {
		panic("BUG: dispatch: Start called twice")
	}
	d.started = true
	report := d.opts.Store.Recovery()
	d.recovered = report.End
	d.progress.begin(from)
	var all sync.WaitGroup
	for _, s := range d.shards {
		all.Go(s.run)
	}
	d.reader = newReader(d, from, report.Corrupt)
	all.Go(d.reader.run)
	go func() {
		all.Wait()
		d.progress.end(cmp.Or(d.Err(), ErrStopped))
		close(d.done)
	}()
}

// Wake must be called after Confirmed advances: after an append in ASYNC_FLUSH, after a sync in
// SYNC_FLUSH. It is safe for concurrent use.
//
// hot: 0 allocs, no locks, one atomic load unless the reader sleeps.
func (d *Dispatcher) Wake() {
	if d.parked.Load() && d.parked.CompareAndSwap(true, false) {
		d.wake <- struct{}{}
	}
}

// LowWater returns the offset before which every record is queued and announced. It never
// decreases.
//
// hot: one atomic load.
func (d *Dispatcher) LowWater() message.PhyOffset {
	return message.PhyOffset(d.progress.low.Load())
}

// lowMoved wakes the indexer: LowWater may have moved.
func (d *Dispatcher) lowMoved() {
	if d.indexer != nil {
		d.indexer.advanced()
	}
}

// LowMark returns LowWater and the last record before it.
func (d *Dispatcher) LowMark() Mark { return d.progress.mark() }

// LagBytes returns the bytes confirmed but not dispatched
// (DefaultMessageStore.dispatchBehindBytes).
//
// hot: two atomic loads.
func (d *Dispatcher) LagBytes() int64 {
	return max(0, int64(d.log.Confirmed()-d.LowWater()))
}

// LagMs returns the age of the last dispatched record in milliseconds, or 0 if dispatch has caught
// up.
func (d *Dispatcher) LagMs() int64 {
	mark := d.LowMark()
	if mark.Newest == NoRecord || d.log.Confirmed() <= mark.Pos {
		return 0
	}
	return max(0, int64(d.opts.Store.Now()-mark.StoreTime))
}

// Backlog returns the milliseconds of store time between the reader's position and the newest
// record, or 0 if the reader keeps up. Unlike LagMs, it is not inflated by an idle period before
// the newest records. It is at most the time for which the reader has been behind, because a clock
// step or a slow sync also separates store times.
//
// hot: atomic loads, and the clock while the reader is behind.
func (d *Dispatcher) Backlog() int64 {
	at := d.behind.Load()
	if at == 0 {
		return 0
	}
	return max(0, min(int64(d.opts.Store.LastStoreTime())-at, int64(message.SteadyNow())-d.behindSince.Load()))
}

// CaughtUp blocks until LowWater reaches target. A zero deadline means no limit. It returns nil,
// ErrTimeout, ErrStopped or the error that stopped the dispatcher.
func (d *Dispatcher) CaughtUp(target message.PhyOffset, deadline time.Time) error {
	return d.progress.wait(target, deadline)
}

// Err returns nil, a *RecordError or a *QueueError. Only a full-disk error ever clears.
//
// hot: one atomic load.
func (d *Dispatcher) Err() error { return d.alarm.err() }

// RetriedError returns the *QueueError of a write that is being retried, or nil. Err reports such
// a write only after retryTimeMax.
func (d *Dispatcher) RetriedError() error {
	for _, s := range d.shards {
		if failure := s.failure.Load(); failure != nil {
			return failure
		}
	}
	return nil
}

// Stop drains the confirmed records until the deadline and stops the dispatcher. The shutdown is
// clean only if it returns true.
func (d *Dispatcher) Stop(deadline time.Time) (drained bool) {
	d.stopping.Store(true)
	if !d.started {
		d.progress.end(ErrStopped)
		return false
	}
	d.Wake()
	select {
	case <-d.done:
	case <-time.After(time.Until(deadline)):
		d.abort()
		select {
		case <-d.done:
		case <-time.After(stopGrace):
			d.logger.Error("dispatch is blocked on a queue write at shutdown", "lagBytes", d.LagBytes())
			return false
		}
	}
	return d.Err() == nil && d.LagBytes() == 0
}

// abort makes all goroutines exit without draining.
func (d *Dispatcher) abort() {
	d.quitNow()
	d.Wake()
}

// fail records a permanent error.
func (d *Dispatcher) fail(err error) {
	d.logger.Error("dispatch stopped; new messages will not become visible", "err", err)
	d.alarm.final(err)
}

// alarm holds the result of Err.
type alarm struct {
	current atomic.Pointer[error]

	mu      sync.Mutex // guards the fields below; held during notify to keep calls in order
	stalled int        // shards that wait for space
	ended   bool       // final was called
	notify  func(error)
}

func (a *alarm) err() error {
	if e := a.current.Load(); e != nil {
		return *e
	}
	return nil
}

// final sets a permanent error, unless there already is one.
func (a *alarm) final(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.ended {
		a.ended = true
		a.set(err)
	}
}

// raise records that a shard is waiting for disk space.
func (a *alarm) raise(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.stalled++
	if a.stalled == 1 && !a.ended {
		a.set(err)
	}
}

// clear undoes one raise.
func (a *alarm) clear() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.stalled--
	if a.stalled == 0 && !a.ended {
		a.set(nil)
	}
}

func (a *alarm) set(err error) {
	if err == nil {
		a.current.Store(nil)
	} else {
		a.current.Store(&err)
	}
	if a.notify != nil {
		a.notify(err)
	}
}
