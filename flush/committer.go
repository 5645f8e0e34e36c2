package flush

import (
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
)

// Log is the append-only log that a Committer syncs.
type Log interface {
	// Wrote returns the end of the fully appended data. It never decreases and is safe for
	// concurrent use.
	Wrote() message.PhyOffset

	// Sync makes the log durable up to the offset to, an earlier result of Wrote, and returns the
	// offset reached. It may stop short, for example at the end of a file, but a successful call
	// must make progress. If it fails, nothing it covered counts as durable. Only the flusher calls
	// it.
	Sync(to message.PhyOffset) (upTo message.PhyOffset, err error)

	// WriteBack passes the appended data to the device and waits for it, without making it durable.
	// A failure counts as a failed sync. Only the flusher calls it.
	WriteBack() error
}

// Options controls when a Committer syncs. A zero duration or size disables that trigger.
type Options struct {
	// Sync selects SYNC_FLUSH: every request is synced immediately. Pace applies only to
	// ASYNC_FLUSH.
	Sync bool

	// Pace is the initial schedule; see Configure.
	Pace Pace

	// TailBytesMax bounds Committer.TailBytes, half of which triggers a sync ahead of schedule.
	TailBytesMax int64

	// WriteBackBytes is the growth of the log after which ASYNC_FLUSH calls Log.WriteBack.
	WriteBackBytes int64

	// Logger reports a failed sync. It may be nil.
	Logger *slog.Logger
}

// Pace is the sync schedule of ASYNC_FLUSH.
type Pace struct {
	// Interval (flushIntervalCommitLog, 500 ms) is the time between checks while data is unflushed.
	Interval time.Duration

	// LeastPages (flushCommitLogLeastPages, 4) is the smallest difference between the written and
	// the flushed page number at which a check syncs. A page is 4096 bytes.
	LeastPages int64

	// ThoroughInterval (flushCommitLogThoroughInterval, 10 s) is the age at which unflushed data is
	// synced regardless of LeastPages.
	ThoroughInterval time.Duration

	// LossWindow is the age at which data should be durable, whatever the other fields say. Its
	// sync begins early enough to end by then.
	LossWindow time.Duration
}

// These values of wakeAt exceed every real offset.
const (
	awake   = math.MaxInt64 // the flusher is running
	gathers = awake - 1     // the flusher waits for blocking senders; see gathering
	never   = awake - 2     // no offset wakes the flusher
)

// Committer performs group commit for one log.
type Committer struct {
	log         Log
	asyncLog    AsyncLog // the same, or nil
	opts        Options
	pace        atomic.Pointer[Pace]
	syncFlush   atomic.Bool  // see SetSync
	tailBytes   atomic.Int64 // see TailBytes
	logger      *slog.Logger
	subscribers []func(upTo message.PhyOffset, err error) // immutable after Start
	started     bool

	// turn is a lock for beginning and ending a sync. Unlike a mutex, a channel lets the virtual
	// time of tests pass while its holder waits for a slow disk.
	turn        chan struct{}
	onLoop      runningSync // the sync that an event loop has started, or zero; guarded by turn
	gathering   gathering
	fastestSync time.Duration // guarded by turn
	promptBytes atomic.Int64  // see PromptBytes

	wake     chan struct{} // capacity 1; one token per interrupted sleep
	done     chan struct{} // closed when the flusher exits
	stopping atomic.Bool

	_ [cacheLinePad]byte
	// requested is the highest offset passed to Request. Event loops raise it and the flusher reads
	// it.
	requested atomic.Int64
	_         [cacheLinePad]byte
	// flushed is the end of the durable data. Only the holder of turn writes it.
	flushed atomic.Int64
	_       [cacheLinePad]byte
	// wakeAt is the offset at which a request wakes the flusher, or awake.
	wakeAt atomic.Int64
	_      [cacheLinePad]byte
	// urgent is the highest offset passed to Wait, or the end of the log at a change to
	// ASYNC_FLUSH. It is synced immediately, even in ASYNC_FLUSH.
	urgent atomic.Int64
	// failure is the sticky error, or nil.
	failure atomic.Pointer[SyncError]

	// later runs while laterEnd is not 0; see RequestLater.
	later    *time.Timer
	laterEnd atomic.Int64

	counters counters

	mu      sync.Mutex // guards waiters and ended
	waiters []*waiter
	ended   bool // the flusher has exited

	pool sync.Pool // idle *waiter values with empty channels
}

// New returns a Committer that does nothing until Start.
func New(log Log, opts Options) *Committer {
	logger := opts.Logger
	if logger == nil {
		logger = slog.New(slog.DiscardHandler)
	}
	c := &Committer{log: log, opts: opts, logger: logger, wake: make(chan struct{}, 1), done: make(chan struct{})}
	c.asyncLog, _ = log.(AsyncLog)
	c.turn = make(chan struct{}, 1)
	c.pace.Store(&opts.Pace)
	c.syncFlush.Store(opts.Sync)
	c.setTailBytes(tailBytesFirst)
	c.wakeAt.Store(awake)
	c.later = time.AfterFunc(time.Hour, c.checkLater)
	c.later.Stop()
	return c
}

// Configure changes the schedule from the next check on. It is safe for concurrent use.
func (c *Committer) Configure(p Pace) { c.pace.Store(&p) }

// SetSync changes Options.Sync. It is safe for concurrent use.
func (c *Committer) SetSync(on bool) {
	c.syncFlush.Store(on)
	if !on {
		// From now on no event loop ends a sync that it has started, so the flusher must.
		raise(&c.urgent, int64(c.log.Wrote()))
	}
	c.wakeFlusher(c.wakeAt.Load())
}

// Subscribe registers f to be called with the flushed offset after each sync. A failed sync results
// in a final call with the sticky error. f runs on the flusher or on an event loop, and delays the
// next sync, so it must not block or call Wait or Stop. Subscribe must be called before Start.
func (c *Committer) Subscribe(f func(upTo message.PhyOffset, err error)) {
	if c.started {
		panic("BUG: flush: Subscribe after Start")
	}
	c.subscribers = append(c.subscribers, f)
}

// Start launches the flusher for a log that is durable up to flushed. Call it once, before the
// first Request.
func (c *Committer) Start(flushed message.PhyOffset) {
	if c.started {
		panic("BUG: flush: Start called twice")
	}
	c.started = true
	c.flushed.Store(int64(flushed))
	raise(&c.requested, int64(flushed))
	go c.run()
}

// Request reports an append that ends at end, which Log.Wrote must already include. Every append
// must call it: it makes one-way sends visible in SYNC_FLUSH and starts the timer in ASYNC_FLUSH.
// It never blocks.
//
// hot: 0 allocs, no locks, two atomic loads and one store in the common case.
func (c *Committer) Request(end message.PhyOffset) {
	raise(&c.requested, int64(end))
	if at := c.wakeAt.Load(); int64(end) >= at {
		c.wakeFlusher(at)
	}
}

// RequestLater is Request for a record that no client waits for, such as an ack. In SYNC_FLUSH that
// goes with the next sync, or else after laterMax. If it began a sync of its own, the next send
// would have to wait for two.
//
// hot: 0 allocs; at most one timer is set in laterMax.
func (c *Committer) RequestLater(end message.PhyOffset) {
	if !c.syncFlush.Load() {
		c.Request(end)
	} else if c.laterEnd.Load() == 0 && c.laterEnd.CompareAndSwap(0, int64(end)) {
		c.later.Reset(laterMax)
	}
}

// checkLater runs laterMax after the record that ends at laterEnd. No sync stops the timer, because
// setting it again for nearly every ack would wake a thread each time.
func (c *Committer) checkLater() {
	// Clear laterEnd before reading the end of the log. A later record then sets the timer itself.
	awaited := c.laterEnd.Swap(0)
	switch wrote := c.log.Wrote(); {
	case c.flushed.Load() < awaited:
		c.Request(wrote)
	case c.Flushed() < wrote:
		c.RequestLater(wrote)
	}
}

// Flushed returns the offset below which the log is durable.
//
// hot: one atomic load.
func (c *Committer) Flushed() message.PhyOffset { return message.PhyOffset(c.flushed.Load()) }

// Err returns nil, or the *SyncError of the sync that failed.
//
// hot: one atomic load.
func (c *Committer) Err() error {
	if e := c.failure.Load(); e != nil {
		return e
	}
	return nil
}

// Stop syncs the remaining data, releases all waiters, stops the flusher and returns the sticky
// error, if any. Appends must have finished. It may be called more than once.
func (c *Committer) Stop() error {
	c.stopping.Store(true)
	if !c.started {
		c.release(ErrStopped)
		return nil
	}
	c.wakeFlusher(c.wakeAt.Load())
	<-c.done
	return c.Err()
}

// raise sets a to max(a, v).
//
// hot: one load, and one compare-and-swap if it moves.
func raise(a *atomic.Int64, v int64) {
	for {
		old := a.Load()
		if old >= v || a.CompareAndSwap(old, v) {
			return
		}
	}
}

// wakeFlusher interrupts the sleep published as at. One attempt is enough: if the flusher has since
// started another sleep, it checked for work after the caller published its offset.
//
// hot: at most once per sleep of the flusher.
func (c *Committer) wakeFlusher(at int64) {
	if at != awake && c.wakeAt.CompareAndSwap(at, awake) {
		c.wake <- struct{}{}
	}
}
