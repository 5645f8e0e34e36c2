package dispatch

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
)

// QueueFiles is the Keeper's view of the store. *store.Store implements it.
type QueueFiles interface {
	// FlushQueues syncs the files of every queue that has at least leastPages unsynced pages (0: everything unsynced).
	// After an error, nothing of this call counts as durable.
	FlushQueues(leastPages int) error
	// Flushed is the durable end of the log.
	Flushed() message.PhyOffset
	// SaveCheckpoint durably records that the units of the record at phy and of all earlier records
	// are durable.
	SaveCheckpoint(storeTime message.Millis, phy message.PhyOffset) error
}

// KeeperPace controls how often queues are synced.
type KeeperPace struct {
	// Interval (flushIntervalConsumeQueue, 1 s) is the time between new units and the sync of queues with LeastPages.
	Interval time.Duration
	// LeastPages (flushConsumeQueueLeastPages, 2) is how many unsynced pages a queue needs to be synced then.
	LeastPages int
	// ThoroughInterval (flushConsumeQueueThoroughInterval, 60 s) is the time between two passes that sync everything and
	// move the checkpoint. The first pass after Start is one.
	ThoroughInterval time.Duration
}

// KeeperOptions configure a Keeper.
type KeeperOptions struct {
	// KeeperPace applies until Configure is called.
	KeeperPace
	// DistanceMax forces a thorough pass when dispatch is this many bytes past the checkpoint,
	// which bounds crash recovery. 0 means no limit.
	DistanceMax int64
	// Logger may be nil.
	Logger *slog.Logger
}

// Keeper syncs the queues and advances the checkpoint. A thorough pass reads the low-water mark,
// syncs all queues and then saves the mark, so the checkpoint never covers a unit that could be
// lost. The save also waits until the log is durable up to the mark, because recovery starts
// validating there. An idle Keeper runs no timer.
//
// A failed sync is permanent: the kernel may have dropped the pages, and a later success would move
// the checkpoint past a hole.
type Keeper struct {
	dispatcher *Dispatcher
	files      QueueFiles
	opts       KeeperOptions
	logger     *slog.Logger

	_ [cacheLinePad]byte
	// dirty is set by shards when they append units, and cleared at the start of a pass.
	dirty atomic.Bool
	// parked is set while the checkpointer waits for dirty.
	parked atomic.Bool
	_      [cacheLinePad]byte

	wake     chan struct{} // capacity 1; written by the goroutine that clears parked
	pace     atomic.Pointer[KeeperPace]
	stopping chan struct{}
	stopOnce sync.Once
	done     chan struct{}
	started  bool

	passes, thoroughPasses atomic.Int64
	saved                  atomic.Int64 // offset of the last saved mark
	failure                atomic.Pointer[error]

	// Owned by the checkpointer goroutine.
	unsynced     bool // units were appended since the last thorough pass began
	lastThorough time.Time
	waiting      Mark // durable in the queues but not yet in the log; Newest is NoRecord if none
}

// keeperIntervalMin keeps a configured interval of 0 from becoming a busy loop.
const keeperIntervalMin = time.Millisecond

// NewKeeper returns a Keeper for the queues that d fills. Call it before d.Start.
func NewKeeper(d *Dispatcher, files QueueFiles, opts KeeperOptions) *Keeper {
	if d.started {
		panic("BUG: dispatch: NewKeeper after Start")
	}
	k := &Keeper{
		dispatcher: d,
		files:      files,
		opts:       opts,
		logger:     opts.Logger,
		wake:       make(chan struct{}, 1),
		stopping:   make(chan struct{}),
		done:       make(chan struct{}),
		waiting:    Mark{Newest: NoRecord},
	}
	k.Configure(opts.KeeperPace)
	if k.logger == nil {
		k.logger = slog.New(slog.DiscardHandler)
	}
	d.keeper = k
	return k
}

// Configure changes the pace after the current sleep. It is safe for concurrent use.
func (k *Keeper) Configure(p KeeperPace) {
	p.Interval = max(p.Interval, keeperIntervalMin)
	k.pace.Store(&p)
}

// Start starts the checkpointer, treating all earlier units as unsynced. Call it once, after
// Dispatcher.Start.
func (k *Keeper) Start() {
	k.started = true
	k.saved.Store(int64(k.dispatcher.LowWater()))
	k.dirty.Store(true)
	go k.run()
}

// Stop runs a final thorough pass. Call it after Dispatcher.Stop. The shutdown is clean only if it
// returns nil.
func (k *Keeper) Stop() error {
	k.stopOnce.Do(func() { close(k.stopping) })
	if k.started {
		<-k.done
	}
	return k.Err()
}

// Err returns nil or the error that ended the syncing of queues.
func (k *Keeper) Err() error {
	if e := k.failure.Load(); e != nil {
		return *e
	}
	return nil
}

// KeeperStats is a snapshot for metrics.
type KeeperStats struct {
	Passes, ThoroughPasses int64
	// SavedTo is the low-water mark of the last saved checkpoint.
	SavedTo message.PhyOffset
	Failed  bool
}

// Stats is safe for concurrent use.
func (k *Keeper) Stats() KeeperStats {
	return KeeperStats{
		Passes:         k.passes.Load(),
		ThoroughPasses: k.thoroughPasses.Load(),
		SavedTo:        message.PhyOffset(k.saved.Load()),
		Failed:         k.failure.Load() != nil,
	}
}

// dirtied is called by a shard after each batch.
//
// hot: 0 allocs, no locks, two atomic loads in the common case.
func (k *Keeper) dirtied() {
	if !k.dirty.Load() {
		k.dirty.Store(true)
	}
	if k.parked.Load() && k.parked.CompareAndSwap(true, false) {
		k.wake <- struct{}{}
	}
}

func (k *Keeper) run() {
	defer close(k.done)
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()
	for k.sleep(timer) {
		if k.dirty.Swap(false) { // clear first, so that units appended during the pass trigger the next one
			k.unsynced = true
		}
		k.saveWaiting()
		if k.unsynced {
			now := time.Now()
			k.pass(now.Sub(k.lastThorough) >= k.pace.Load().ThoroughInterval || k.tooFar(), now)
		}
	}
	k.pass(true, time.Now())
}

// sleep waits until a pass is due. It returns false when stopping.
func (k *Keeper) sleep(timer *time.Timer) bool {
	for {
		if k.Err() != nil {
			<-k.stopping
			return false
		}
		if k.dirty.Load() || k.waiting.Newest != NoRecord {
			timer.Reset(k.pace.Load().Interval)
			select {
			case <-timer.C:
				return true
			case <-k.stopping:
				return false
			}
		}
		// There are no new units. Any that earlier passes skipped wait for the thorough pass.
		var expired <-chan time.Time
		if k.unsynced {
			timer.Reset(max(0, k.pace.Load().ThoroughInterval-time.Since(k.lastThorough)))
			expired = timer.C
		}
		k.parked.Store(true)
		// Recheck after setting parked: an earlier append sent no wakeup.
		if k.dirty.Load() {
			k.unpark()
			continue
		}
		select {
		case <-k.wake:
		case <-expired:
			k.unpark()
			return true
		case <-k.stopping:
			return false
		}
	}
}

// unpark clears parked, or consumes the token if a waker cleared it first.
func (k *Keeper) unpark() {
	if !k.parked.CompareAndSwap(true, false) {
		<-k.wake
	}
}

// tooFar reports whether dispatch is DistanceMax or more past the checkpoint.
func (k *Keeper) tooFar() bool {
	return k.opts.DistanceMax > 0 && int64(k.dispatcher.LowWater())-k.saved.Load() >= k.opts.DistanceMax
}

// pass syncs queues; a thorough one syncs all of them and moves the checkpoint.
func (k *Keeper) pass(thorough bool, now time.Time) {
	if k.Err() != nil {
		return
	}
	leastPages := k.pace.Load().LeastPages
	if thorough {
		leastPages = 0
		k.thoroughPasses.Add(1)
	}
	k.passes.Add(1)
	mark := k.dispatcher.LowMark() // before the queues are synced
	if err := k.files.FlushQueues(leastPages); err != nil {
		k.fail("queue sync failed; the checkpoint will not advance", err)
		return
	}
	if !thorough {
		return
	}
	k.unsynced = false
	k.lastThorough = now
	if mark.Newest == NoRecord {
		return
	}
	// Do not replace a waiting mark: under steady load the newest one is never durable yet.
	k.saveWaiting()
	if k.waiting.Newest == NoRecord {
		k.waiting = mark
		k.saveWaiting()
	}
}

// saveWaiting saves the waiting mark if the log is durable up to it.
func (k *Keeper) saveWaiting() {
	mark := k.waiting
	if mark.Newest == NoRecord || k.Err() != nil || k.files.Flushed() < mark.Pos {
		return
	}
	k.waiting = Mark{Newest: NoRecord}
	if err := k.files.SaveCheckpoint(mark.StoreTime, mark.Newest); err != nil {
		k.fail("checkpoint write failed", err)
		return
	}
	k.saved.Store(int64(mark.Pos))
}

func (k *Keeper) fail(what string, err error) {
	k.failure.Store(&err)
	k.logger.Error(what, "err", err)
}
