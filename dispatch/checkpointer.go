package dispatch

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// QueueFiles is the Checkpointer's view of the store. *store.Store implements it.
type QueueFiles interface {
	// FlushQueues writes the queues and syncs those with at least leastPages unsynced pages (0:
	// everything unsynced). After an error, nothing of this call counts as durable. Only a
	// *store.UnwrittenError is worth a retry.
	FlushQueues(leastPages int) error
	// Flushed is the durable end of the log.
	Flushed() message.PhyOffset
	// SaveCheckpoint durably records that the units of the record at phy and of all earlier records
	// are durable.
	SaveCheckpoint(storeTime message.Millis, phy message.PhyOffset) error
}

// CheckpointPace controls how often queues are synced.
type CheckpointPace struct {
	// Interval (flushIntervalConsumeQueue, 1 s) is the time between new units and the sync of
	// queues with LeastPages.
	Interval time.Duration
	// LeastPages (flushConsumeQueueLeastPages, 2) is how many unsynced pages a queue needs to be
	// synced then.
	LeastPages int
	// ThoroughInterval (flushConsumeQueueThoroughInterval, 60 s) is the time between two passes
	// that sync everything and move the checkpoint. The first pass after Start is one.
	ThoroughInterval time.Duration
}

// CheckpointerOptions configure a Checkpointer.
type CheckpointerOptions struct {
	// CheckpointPace applies until Configure is called.
	CheckpointPace
	// DistanceMax forces a thorough pass when dispatch is this many bytes past the checkpoint,
	// which bounds crash recovery. 0 means no limit.
	DistanceMax int64
	// Logger may be nil.
	Logger *slog.Logger
}

// Checkpointer writes and syncs the queues and advances the checkpoint. A thorough pass reads the
// low-water mark, syncs all queues and then saves the mark, so the checkpoint never covers a unit
// that could be lost. The save also waits until the log is durable up to the mark, because recovery
// starts validating there. An idle Checkpointer runs no timer.
//
// A failed sync is permanent: the kernel may have dropped the pages, and a later success would move
// the checkpoint past a hole. A failed write is retried, since the units are still in memory.
type Checkpointer struct {
	dispatcher *Dispatcher
	files      QueueFiles
	opts       CheckpointerOptions
	logger     *slog.Logger

	_ [cacheLinePad]byte
	// dirty is set by shards when they append units, and cleared at the start of a pass.
	dirty atomic.Bool
	// parked is set while the checkpointer waits for dirty.
	parked atomic.Bool
	_      [cacheLinePad]byte

	wake  chan struct{} // capacity 1; written by the goroutine that clears parked
	pace  atomic.Pointer[CheckpointPace]
	loops *loop.Group

	saved     atomic.Int64 // offset of the last saved mark
	failure   atomic.Pointer[error]
	unwritten atomic.Pointer[store.UnwrittenError] // until a thorough pass succeeds

	// Owned by the checkpointer goroutine.
	unsynced     bool // units were appended since the last thorough pass began
	lastThorough time.Time
	waiting      Mark // durable in the queues but not yet in the log; Newest is NoRecord if none
}

// checkpointIntervalMin keeps a configured interval of 0 from becoming a busy loop.
const checkpointIntervalMin = time.Millisecond

// NewCheckpointer returns a Checkpointer for the queues that d fills. Call it before d.Start.
func NewCheckpointer(d *Dispatcher, files QueueFiles, opts CheckpointerOptions) *Checkpointer {
	if d.started {
		panic("BUG: dispatch: NewCheckpointer after Start")
	}
	c := &Checkpointer{
		dispatcher: d,
		files:      files,
		opts:       opts,
		logger:     opts.Logger,
		wake:       make(chan struct{}, 1),
		loops:      loop.NewGroup(context.Background()),
		waiting:    Mark{Newest: NoRecord},
	}
	c.Configure(opts.CheckpointPace)
	if c.logger == nil {
		c.logger = slog.New(slog.DiscardHandler)
	}
	d.checkpointer = c
	return c
}

// Configure changes the pace after the current sleep. It is safe for concurrent use.
func (c *Checkpointer) Configure(p CheckpointPace) {
	p.Interval = max(p.Interval, checkpointIntervalMin)
	c.pace.Store(&p)
}

// Start starts the checkpointer, treating all earlier units as unsynced. Call it once, after
// Dispatcher.Start.
func (c *Checkpointer) Start() {
	c.saved.Store(int64(c.dispatcher.LowWater()))
	c.dirty.Store(true)
	c.loops.Go(c.run)
}

// Stop runs a final thorough pass. Call it after Dispatcher.Stop. The shutdown is clean only if it
// returns nil.
func (c *Checkpointer) Stop() error {
	c.loops.Stop()
	return c.Err()
}

// Err returns nil, the error that ended the syncing of queues, or a *store.UnwrittenError that is
// being retried.
func (c *Checkpointer) Err() error {
	if e := c.failure.Load(); e != nil {
		return *e
	}
	if e := c.unwritten.Load(); e != nil {
		return e
	}
	return nil
}

// CheckpointerStats is a snapshot for metrics.
type CheckpointerStats struct {
	// SavedTo is the low-water mark of the last saved checkpoint.
	SavedTo message.PhyOffset
}

// Stats is safe for concurrent use.
func (c *Checkpointer) Stats() CheckpointerStats {
	return CheckpointerStats{SavedTo: message.PhyOffset(c.saved.Load())}
}

// dirtied is called by a shard after each batch.
//
// hot: 0 allocs, no locks, two atomic loads in the common case.
func (c *Checkpointer) dirtied() {
	if !c.dirty.Load() {
		c.dirty.Store(true)
	}
	if c.parked.Load() && c.parked.CompareAndSwap(true, false) {
		c.wake <- struct{}{}
	}
}

func (c *Checkpointer) run(ctx context.Context) {
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()
	for c.sleep(ctx, timer) {
		// Clear the flag before the pass, so that units which are appended during the pass trigger
		// another pass.
		if c.dirty.Swap(false) {
			c.unsynced = true
		}
		c.saveWaiting()
		if c.unsynced {
			now := time.Now()
			c.pass(now.Sub(c.lastThorough) >= c.pace.Load().ThoroughInterval || c.tooFar() || c.unwritten.Load() != nil, now)
		}
	}
	c.pass(true, time.Now())
}

// sleep waits until a pass is due. It returns false when stopping.
func (c *Checkpointer) sleep(ctx context.Context, timer *time.Timer) bool {
	for {
		if c.failure.Load() != nil {
			<-ctx.Done()
			return false
		}
		if c.dirty.Load() || c.waiting.Newest != NoRecord {
			timer.Reset(c.pace.Load().Interval)
			return loop.Wait(ctx, timer.C)
		}
		// There are no new units. Queues that earlier passes have skipped, for having too few dirty
		// pages, still need the timer for the next thorough pass.
		var expired <-chan time.Time
		if c.unsynced {
			timer.Reset(max(0, c.pace.Load().ThoroughInterval-time.Since(c.lastThorough)))
			expired = timer.C
		}
		c.parked.Store(true)
		// Check dirty again after setting parked. A shard that appended just before parked was set
		// has sent no wakeup.
		if c.dirty.Load() {
			c.unpark()
			continue
		}
		select {
		case <-c.wake:
		case <-expired:
			c.unpark()
			return true
		case <-ctx.Done():
			return false
		}
	}
}

// unpark clears parked, or consumes the token if a waker cleared it first.
func (c *Checkpointer) unpark() {
	if !c.parked.CompareAndSwap(true, false) {
		<-c.wake
	}
}

// tooFar reports whether dispatch is DistanceMax or more past the checkpoint.
func (c *Checkpointer) tooFar() bool {
	return c.opts.DistanceMax > 0 && int64(c.dispatcher.LowWater())-c.saved.Load() >= c.opts.DistanceMax
}

// pass syncs queues; a thorough one syncs all of them and moves the checkpoint.
func (c *Checkpointer) pass(thorough bool, now time.Time) {
	if c.failure.Load() != nil {
		return
	}
	leastPages := c.pace.Load().LeastPages
	if thorough {
		leastPages = 0
	}
	// Take the mark before the queues are synced. A mark taken afterwards could cover units that
	// were appended during the sync and are not durable.
	mark := c.dispatcher.LowMark()
	err := c.files.FlushQueues(leastPages)
	if unwritten, ok := errors.AsType[*store.UnwrittenError](err); ok {
		if c.unwritten.Swap(unwritten) == nil {
			c.logger.Warn("queue write failed; the checkpoint waits for a retry", "err", err)
		}
		c.dirty.Store(true)
		return
	}
	if err != nil {
		c.fail("queue sync failed; the checkpoint will not advance", err)
		return
	}
	if !thorough {
		return
	}
	if c.unwritten.Swap(nil) != nil {
		c.logger.Info("queue writes resumed")
	}
	c.unsynced = false
	c.lastThorough = now
	if mark.Newest == NoRecord {
		return
	}
	// If an earlier mark still waits for the log to become durable, keep it and drop the new mark.
	// Under steady load the newest mark is never durable yet, so replacing the earlier mark would
	// keep the checkpoint from ever advancing.
	c.saveWaiting()
	if c.waiting.Newest == NoRecord {
		c.waiting = mark
		c.saveWaiting()
	}
}

// saveWaiting saves the waiting mark if the log is durable up to it.
func (c *Checkpointer) saveWaiting() {
	mark := c.waiting
	if mark.Newest == NoRecord || c.failure.Load() != nil || c.files.Flushed() < mark.Pos {
		return
	}
	c.waiting = Mark{Newest: NoRecord}
	if err := c.files.SaveCheckpoint(mark.StoreTime, mark.Newest); err != nil {
		c.fail("checkpoint write failed", err)
		return
	}
	c.saved.Store(int64(mark.Pos))
}

func (c *Checkpointer) fail(what string, err error) {
	c.failure.Store(&err)
	c.logger.Error(what, "err", err)
}
