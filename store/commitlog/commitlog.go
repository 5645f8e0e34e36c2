package commitlog

import (
	"log/slog"
	"sync"
	"sync/atomic"

	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// cacheLinePad prevents false sharing. It spans two cache lines because x86 prefetches them in
// pairs.
type cacheLinePad [128]byte

// CommitLog is the append-only message log. It implements flush.Log. Appends, syncs and reads are
// safe for concurrent use.
type CommitLog struct {
	// OnAllocation, if it is set before Start, is called whenever the log has taken more disk
	// space. The next allocation waits for it.
	OnAllocation func()

	fsys   sysio.FS
	set    base.Settings
	logger *slog.Logger
	now    func() message.Millis

	// mu is the append lock. It guards the fields up to the padding and every Sequence. The normal
	// path takes no other lock and makes no system call under it, except one pwrite per batch if
	// usesPwrite is set.
	mu             sync.Mutex
	appending      stagetime.Timer // runs while an append holds mu
	awaitingSpace  stagetime.Timer // runs while an append waits for the allocator
	recent         recentAppends
	lockWaits      stagetime.Stage   // contended acquisitions of mu
	pos            message.PhyOffset // where the next record goes; equals wrote whenever mu is free
	cur            *mappedFile       // contains pos; nil if pos is at the start of a file not yet entered
	curData        []byte            // its mapping
	lastStore      message.Millis    // store time of the newest record
	scratch        []byte            // Pwrite: encoded but unwritten records
	pendingAt      message.PhyOffset // Pwrite: log offset of scratch
	failedWriteEnd message.PhyOffset // Pwrite: end of a failed write not yet zeroed, or 0
	replica        atomic.Bool       // see SetReplica
	rawView        message.View      // owned by the caller of AppendRaw
	rawSyncEnd     message.PhyOffset // likewise

	_ cacheLinePad
	// wrote is the end of the completely written records. It is stored once per batch, under mu.
	wrote atomic.Int64
	_     cacheLinePad
	// flushed is the end of the durable records.
	flushed atomic.Int64
	// confirmLimit is the end of the records that the other replicas have, or Unlimited.
	confirmLimit atomic.Int64
	syncFrom     atomic.Int64 // where SYNC_FLUSH began, or Unlimited
	_            cacheLinePad

	// storeTime mirrors lastStore. It is stored before wrote, and Sync loads it before wrote.
	storeTime atomic.Int64
	steps     atomic.Pointer[format.ClockSteps] // written under mu
	// flushedTime is the store time of the newest record known to be durable
	// (checkpoint.physicMsgTimestamp).
	flushedTime atomic.Int64
	// clearedTo is the end of the zeros of zeroFailedWrite that may not be durable, or 0.
	clearedTo atomic.Int64
	// gate holds the error that appends fail with, or nil. See publishGate.
	gate atomic.Pointer[error]
	// lastFailure is the latest transient failure, until a probe write succeeds. See Health.
	lastFailure atomic.Pointer[error]
	// An append that passes prefaultAt or allocateAt wakes the prefaulter or the allocator.
	prefaultAt atomic.Int64
	allocateAt atomic.Int64
	files      atomic.Pointer[fileTable]
	// mappedFrom is the start of the oldest mapped file; hotFrom is where the hot window begins.
	mappedFrom atomic.Int64
	hotFrom    atomic.Int64
	// tickedAt and recentFrom are the write offsets at the last Tick and at the one before.
	tickedAt   message.PhyOffset
	recentFrom atomic.Int64
	// residentFrom is the oldest position that this run has read or written: older pages may not be
	// in memory.
	residentFrom message.PhyOffset
	// validateBelow is the offset below which records may have come from the disk; see
	// NeedsValidation.
	validateBelow atomic.Int64

	syncMu    sync.Mutex // serializes Sync
	syncedDir atomic.Int64
	// started is the sync of StartSync until its result is taken, and otherwise zero. It and
	// asyncSyncer are guarded by syncMu.
	started     logSync
	asyncSyncer sysio.AsyncSyncer
	// writtenBack is the end of the last WriteBack; guarded by syncMu.
	writtenBack message.PhyOffset
	steppedAt   atomic.Int64 // see SinceLastStep; a result of stagetime.Now
	// largeFoliosTo is the offset from which the page cache has only single pages; see folios.go.
	largeFoliosTo atomic.Int64
	// usesPwrite says how records are appended; see pwrite.go. It is stored under mu.
	usesPwrite atomic.Bool

	refusesRetries, refusesDeliveries atomic.Bool // see SetRoomPast

	gateMu      sync.Mutex // guards the causes; leaf
	closed      bool
	failed      error  // sticky: a failed sync
	full        error  // disk over the threshold
	dispatchErr error  // queues cannot be written
	noSpace     error  // the allocator's last error
	holder      string // see SetHolder

	tableMu sync.Mutex    // guards retired and updates of files; leaf
	retired []*mappedView // the mappings of cold and deleted files that are still pinned

	// removing is a leaf lock, held while a file of a split log is removed. Unlike a mutex, a
	// channel lets the virtual time of tests pass while its holder waits for a slow disk.
	removing    chan struct{}
	removedFrom string // the directory of the last removal, until it is synced

	alloc    *allocator
	prefault *prefaulter
	prewrite *prewriter
	fdCache  *base.FileCache

	pacer *base.Pacer
	// prefetches has the reads that are in flight or wait for the Pacer. It maps a Range to a
	// channel that is closed when the read has ended.
	prefetches sync.Map
	residency  residency

	adviceMu  sync.Mutex // guards readAhead, and is held while it is applied
	readAhead bool
}

// New returns a log without files that takes its store times from now. See the package comment for
// the start-up sequence.
func New(env base.Env, now func() message.Millis) *CommitLog {
	set := env.Settings
	l := &CommitLog{fsys: env.FS, set: set, logger: env.Logger, now: now, fdCache: env.Files, readAhead: set.ReadAhead}
	l.files.Store(&fileTable{size: set.SegmentBytes})
	l.confirmLimit.Store(int64(Unlimited))
	l.syncFrom.Store(int64(Unlimited))
	l.SetSyncFlush(set.SyncFlush)
	l.steppedAt.Store(stagetime.Now())
	l.removing = make(chan struct{}, 1)
	l.pacer = base.NewPacer()
	l.alloc = newAllocator(l)
	l.prefault = newPrefaulter(l)
	l.prewrite = newPrewriter(l)
	return l
}

// Wrote returns the end of the appended records.
//
// hot: 0 allocs, no locks
func (l *CommitLog) Wrote() message.PhyOffset { return message.PhyOffset(l.wrote.Load()) }

// Flushed returns the end of the durable records.
//
// hot: 0 allocs, no locks
func (l *CommitLog) Flushed() message.PhyOffset { return message.PhyOffset(l.flushed.Load()) }

// Confirmed returns the end of the records that consumers may see: Flushed with SYNC_FLUSH, Wrote
// otherwise, and at most ConfirmLimit.
//
// hot: 0 allocs, no locks
func (l *CommitLog) Confirmed() message.PhyOffset {
	// Load the end of the log before the limits. SetSyncFlush and HoldConfirmed can set a limit at
	// any time. In the other order, a call could miss the new limit but see records appended after
	// it, and the next call would return a lower offset.
	end := l.wrote.Load()
	if from := l.syncFrom.Load(); from < end {
		end = max(from, l.flushed.Load())
	}
	return message.PhyOffset(min(end, l.confirmLimit.Load()))
}

// SetSyncFlush says whether records are confirmed only once they are flushed. Those that are
// confirmed already stay so. The way of appending and the prewriter follow the mode.
func (l *CommitLog) SetSyncFlush(on bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if on {
		l.syncFrom.CompareAndSwap(int64(Unlimited), l.wrote.Load())
	} else {
		l.syncFrom.Store(int64(Unlimited))
	}
	// Only the next pwrite would erase the remains of a failed write; see zeroFailedWrite.
	l.usesPwrite.Store(on || l.set.Pwrite || l.failedWriteEnd > 0)
	if l.usesPwrite.Load() && l.scratch == nil {
		l.scratch = make([]byte, 0, l.scratchBytes())
	}
}

func (l *CommitLog) isSyncFlush() bool { return l.syncFrom.Load() != int64(Unlimited) }

// MinPhy returns the start of the oldest file, or 0 if there is none.
func (l *CommitLog) MinPhy() message.PhyOffset {
	if t := l.files.Load(); len(t.files) > 0 {
		return t.files[0].start
	}
	return 0
}

// Prime allocates and prefaults the space for the first appends.
func (l *CommitLog) Prime() {
	l.alloc.prime()
	l.prefault.prime()
}

// Start starts the background goroutines.
func (l *CommitLog) Start() {
	l.asyncSyncer.Open(l.fsys)
	l.alloc.loops.Go(l.alloc.run)
	l.alloc.wake()
	l.prefault.start()
	l.prewrite.start()
}

// RejectAppends makes all further appends fail with ErrShutdown.
func (l *CommitLog) RejectAppends() {
	l.gateMu.Lock()
	l.closed = true
	l.gateMu.Unlock()
	l.publishGate()
}

// Stop rejects further appends and waits for the background goroutines to exit.
func (l *CommitLog) Stop() {
	l.RejectAppends()
	l.alloc.loops.Stop()
	l.prefault.loops.Stop()
	l.prewrite.loops.Stop()
	// Taking the lock waits for an append that had already passed its check of the gate.
	l.mu.Lock()
	defer l.mu.Unlock()
}

// fail records the first sync error permanently.
func (l *CommitLog) fail(err error) {
	l.gateMu.Lock()
	if l.failed == nil {
		l.failed = err
	}
	l.gateMu.Unlock()
	l.publishGate()
}

// Err returns the error of the first failed sync, or nil.
func (l *CommitLog) Err() error {
	l.gateMu.Lock()
	defer l.gateMu.Unlock()
	return l.failed
}

// AppendError returns the error that appends currently fail with, or nil.
//
// hot: 0 allocs, no locks
func (l *CommitLog) AppendError() error {
	if p := l.gate.Load(); p != nil {
		return *p
	}
	return nil
}

// setCause sets or clears a transient cause of failure.
func (l *CommitLog) setCause(cause *error, err error) {
	l.gateMu.Lock()
	if full, ok := err.(*base.DiskFullError); ok {
		full.Holder = l.holder
	}
	if err != nil {
		l.lastFailure.Store(&err)
	}
	*cause = err
	l.gateMu.Unlock()
	l.publishGate()
}

// SetHolder sets the DiskFullError.Holder of the errors with which appends fail. A full disk gets a
// new error with each tick.
func (l *CommitLog) SetHolder(text string) {
	l.gateMu.Lock()
	defer l.gateMu.Unlock()
	l.holder = text
}

func (l *CommitLog) noSpaceCause() error {
	l.gateMu.Lock()
	defer l.gateMu.Unlock()
	return l.noSpace
}

// isDiskLimit reports whether err is that of SetDiskFull, and no other cause is hidden behind it.
func (l *CommitLog) isDiskLimit(err error) bool {
	l.gateMu.Lock()
	defer l.gateMu.Unlock()
	return err == l.full && l.dispatchErr == nil
}

// publishGate publishes the most severe cause. It ignores noSpace, because space that is already
// allocated can still be used.
func (l *CommitLog) publishGate() {
	l.gateMu.Lock()
	defer l.gateMu.Unlock()
	var err error
	switch {
	case l.failed != nil:
		err = l.failed
	case l.closed:
		err = base.ErrShutdown
	case l.full != nil:
		err = l.full
	case l.dispatchErr != nil:
		err = l.dispatchErr
	}
	if err == nil {
		l.gate.Store(nil)
		return
	}
	l.gate.Store(&err)
}

// moveHotWindow retires the mappings that have left the hot window.
func (l *CommitLog) moveHotWindow(hotBytes int64) {
	wrote := l.Wrote()
	table := l.files.Load()
	hot := max(int64(wrote)-hotBytes, int64(l.residentFrom))
	from := max(message.PhyOffset(l.mappedFrom.Load()), l.MinPhy())
	newest := table.last()
	// Only half of the allowed mappings are for the hot window. The other half is for retired
	// mappings that wait to be closed.
	mappedMax := int64(budget.Files().MappedLog / 2)
	for f := table.at(from); f != nil; f = table.at(f.end()) {
		tooMany := newest != nil && int64(newest.start-f.start)/table.size >= mappedMax
		staysHot := f.end() > message.PhyOffset(hot) && !tooMany
		if staysHot || f.end() > l.Flushed() {
			break
		}
		from = f.end()
		l.mappedFrom.Store(int64(from)) // before the view is removed
		l.retire(f)
	}
	l.hotFrom.Store(max(hot, int64(from)))
}

// LastStoreTime returns the store time of the newest record, or 0.
//
// hot: 0 allocs, no locks
func (l *CommitLog) LastStoreTime() message.Millis { return message.Millis(l.storeTime.Load()) }

// SetDispatchError rejects appends until it is called with nil, because they would not become
// visible.
func (l *CommitLog) SetDispatchError(err error) {
	if err != nil {
		err = &dispatchError{cause: err}
	}
	l.setCause(&l.dispatchErr, err)
}

// SetRoomPast passes on a measurement of the disk. Records whose room is used up must leave even
// the allocated space alone, because records of a higher priority have paid for it. Deliveries
// may exceed their room by a credit.
func (l *CommitLog) SetRoomPast(room base.RoomPast, credit int64) {
	l.alloc.deliveryCredit.Store(credit)
	l.refusesRetries.Store(room.Retries < 0)
	l.refusesDeliveries.Store(room.Deliveries+credit < 0)
}

// SetDiskFull rejects appends with err until it is called with nil.
func (l *CommitLog) SetDiskFull(err error) { l.setCause(&l.full, err) }

// FlushedStoreTime returns the store time of the newest record known to be durable.
func (l *CommitLog) FlushedStoreTime() message.Millis { return message.Millis(l.flushedTime.Load()) }

// Now reads the clock that store times come from.
func (l *CommitLog) Now() message.Millis { return l.now() }

// Segments returns a snapshot of the log's files, preallocated ones included.
func (l *CommitLog) Segments() format.Segments {
	var all format.Segments
	for _, f := range l.files.Load().files {
		all = append(all, f.segment())
	}
	return all
}

// RetryAllocation wakes the allocator if it has run out of space. Sends are rejected until then.
func (l *CommitLog) RetryAllocation() {
	if l.noSpaceCause() != nil {
		l.alloc.wake()
	}
}

// RecentGrowth returns how many bytes were appended in the last one to two seconds.
func (l *CommitLog) RecentGrowth() int64 {
	return int64(l.Wrote()) - max(l.recentFrom.Load(), int64(l.alloc.origin))
}

// Tick does the periodic work; one goroutine calls it once a second. hotBytes is the size of the
// hot window (see HotWindow). It returns the number of mappings it closed.
func (l *CommitLog) Tick(hotBytes int64) (closed int) {
	l.RetryAllocation()
	l.recentFrom.Store(int64(l.tickedAt))
	l.tickedAt = l.Wrote()
	l.prewrite.noteGrowth(int64(l.tickedAt) - l.recentFrom.Load())
	l.residency.readClock()
	l.moveHotWindow(hotBytes)
	l.probeHealth()
	l.prewrite.wake()
	return l.closeUnpinned()
}

// Close releases all mappings and their descriptors. It writes nothing. The log must not be
// running.
func (l *CommitLog) Close() {
	l.syncMu.Lock()
	l.finishStarted(true)
	l.asyncSyncer.Close()
	l.syncMu.Unlock()
	for _, f := range l.files.Load().files {
		l.retire(f)
	}
	l.closeUnpinned()
	// Leave a pinned file mapped. Its reader would otherwise crash the process.
	for _, v := range l.retired {
		l.logger.Error("BUG: a commitlog file is still pinned after the store has closed", "file", v.of.path, "pins", v.pins.Load(),
			"hint", "a request has not released its messages, and no data is affected; please report this")
	}
}
