package commitlog

import (
	"log/slog"
	"sync"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// cacheLinePad keeps positions that different goroutines write on different cache lines (two lines: the prefetcher of
// x86 fetches pairs).
type cacheLinePad [128]byte

// CommitLog is the log itself: the append lock, the files, the positions. It implements flush.Log.
//
//	             flushed          wrote      touched           allocated
//	|---------------|---------------|-----------|------------------|
//	 durable         in page cache   dirty zeros  blocks on disk
type CommitLog struct {
	fsys   sysio.FS
	set    base.Settings
	logger *slog.Logger
	now    func() message.Millis

	// mu is the append lock. It guards the fields down to the pad and Queue.next of every queue; nothing else is locked
	// and no system call is made under it in the mapped form (one pwrite per batch with writeWithoutMmap).
	mu             sync.Mutex
	lockWaits      stagetime.Stage   // of appends that found mu taken; written under mu
	pos            message.PhyOffset // where the next record goes; equals wrote whenever mu is free
	cur            *mappedFile       // the file of pos; nil when pos is at the border of a file that is not entered yet
	curData        []byte            // its mapping
	lastStore      message.Millis    // store time of the newest record
	scratch        []byte            // writeWithoutMmap: records of this batch that are not written yet
	pendingAt      message.PhyOffset // writeWithoutMmap: where scratch goes
	failedWriteEnd message.PhyOffset // writeWithoutMmap: up to here a failed write may have left records that were refused, 0: nowhere

	_ cacheLinePad
	// wrote publishes that every byte below it is in place. Stored once per batch by the holder of mu.
	wrote atomic.Int64
	_     cacheLinePad
	// flushed publishes that every byte below it is durable. Stored by Sync.
	flushed atomic.Int64
	_       cacheLinePad

	// storeTime publishes lastStore, before wrote: whoever reads it first and wrote second gets a time that wrote covers.
	storeTime atomic.Int64
	// flushedTime is the store time of the newest record known to be durable (checkpoint.physicMsgTimestamp).
	flushedTime atomic.Int64
	// cleared says that the zeros of zeroFailedWrite may not be durable.
	cleared atomic.Bool
	// gate publishes why appends are refused, nil while they are not. See setGate.
	gate atomic.Pointer[error]
	// lastFailure is the newest cause that refused appends, until something durable was written after it. See Store.Health.
	lastFailure atomic.Pointer[error]
	// prefaultAt and allocateAt are positions at which an append wakes the background goroutine of that name.
	prefaultAt atomic.Int64
	allocateAt atomic.Int64
	// files publishes the table of files.
	files atomic.Pointer[fileTable]
	// mappedFrom is the start of the oldest mapped file; hotFrom is where the hot window begins.
	mappedFrom atomic.Int64
	hotFrom    atomic.Int64
	// residentFrom is the oldest position that this run has read or written: older pages may not be in memory.
	residentFrom message.PhyOffset

	syncMu    sync.Mutex // one sync at a time; taken before no other lock
	syncedDir atomic.Int64

	gateMu      sync.Mutex // guards the causes; leaf
	closed      bool
	failed      error // sticky: a failed sync
	full        error // disk over the threshold
	dispatchErr error // queues cannot be written
	noSpace     error // the allocator met the end of the disk or of the ratio

	tableMu sync.Mutex    // guards changes of files, and orphans; leaf
	orphans []retiredView // mappings of deleted files, for the ticker

	alloc    *allocator
	prefault *prefaulter
	prewrite *prewriter // nil where nothing is written ahead
	fdCache  *base.FileCache
	retired  []retiredView // only the ticker's goroutine
}

// New returns a log without files that takes its store times from now. See the package comment for the start-up sequence.
func New(env base.Env, now func() message.Millis) *CommitLog {
	set := env.Settings
	l := &CommitLog{fsys: env.FS, set: set, logger: env.Logger, now: now, fdCache: env.Files}
	l.files.Store(&fileTable{size: set.SegmentBytes})
	if set.Pwrite {
		l.scratch = make([]byte, 0, l.scratchBytes())
	}
	l.alloc = newAllocator(l)
	l.prefault = newPrefaulter(l)
	if set.Warm || set.SyncFlush && !set.Pwrite {
		l.prewrite = newPrewriter(l)
	}
	return l
}

// Wrote returns the end of what is appended completely. Any goroutine.
// hot: 0 allocs, no locks
func (l *CommitLog) Wrote() message.PhyOffset { return message.PhyOffset(l.wrote.Load()) }

// Flushed returns the end of what is durable. Any goroutine.
// hot: 0 allocs, no locks
func (l *CommitLog) Flushed() message.PhyOffset { return message.PhyOffset(l.flushed.Load()) }

// Confirmed returns the end of what readers may see: flushed in SYNC_FLUSH, wrote otherwise. Any goroutine.
// hot: 0 allocs, no locks
func (l *CommitLog) Confirmed() message.PhyOffset {
	if l.set.SyncFlush {
		return l.Flushed()
	}
	return l.Wrote()
}

// MinPhy returns the start of the oldest file, 0 without any.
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

// start begins the background work. The positions must be set.
func (l *CommitLog) Start() {
	go l.alloc.run()
	l.alloc.wake()
	if !l.set.Pwrite {
		go l.prefault.run()
		l.prefault.wake()
	}
	l.prewrite.start()
}

// close refuses appends from now on.
func (l *CommitLog) RejectAppends() {
	l.gateMu.Lock()
	l.closed = true
	l.gateMu.Unlock()
	l.publishGate()
}

// stop refuses appends, ends the background work and waits for it.
func (l *CommitLog) Stop() {
	l.RejectAppends()
	l.alloc.stop()
	if !l.set.Pwrite {
		l.prefault.stop()
	}
	l.prewrite.stop()
	// Whoever holds the append lock now passed the gate before it closed.
	l.mu.Lock()
	defer l.mu.Unlock()
}

// fail makes a failed sync final.
func (l *CommitLog) fail(err error) {
	l.gateMu.Lock()
	if l.failed == nil {
		l.failed = err
	}
	l.gateMu.Unlock()
	l.publishGate()
}

// Err returns the sticky error of a failed sync, nil while everything is well.
func (l *CommitLog) Err() error {
	l.gateMu.Lock()
	defer l.gateMu.Unlock()
	return l.failed
}

// AppendError returns why appends are refused now, nil when they are not.
// hot: 0 allocs, no locks
func (l *CommitLog) AppendError() error {
	if p := l.gate.Load(); p != nil {
		return *p
	}
	return nil
}

// setCause records or clears (nil) one of the causes that heal by themselves.
func (l *CommitLog) setCause(cause *error, err error) {
	if err != nil {
		l.lastFailure.Store(&err)
	}
	l.gateMu.Lock()
	*cause = err
	l.gateMu.Unlock()
	l.publishGate()
}

func (l *CommitLog) noSpaceCause() error {
	l.gateMu.Lock()
	defer l.gateMu.Unlock()
	return l.noSpace
}

// publishGate makes the weightiest cause visible to appends. noSpace is not among them: what is allocated already may be
// used up first.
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

// retiredView is a mapping that left the hot window and waits for its last readers.
type retiredView struct {
	view  *mappedView
	f     *mappedFile
	ticks int
}

// tick moves the hot window and unmaps what left it long ago. The oldest files, as many as doomed says, leave it early: they
// are the next to be deleted, and the blocks of a mapped file stay on the disk. It returns how many mappings were closed.
// Called once per tickInterval by one goroutine.
func (l *CommitLog) moveHotWindow(hotBytes int64, expiring int) (closed int) {
	l.adoptOrphans()
	wrote := l.Wrote()
	table := l.files.Load()
	hot := max(int64(wrote)-hotBytes, int64(l.residentFrom))
	// Grace is counted in ticks of this goroutine, not by the clock: when the process was stopped for a minute, its readers
	// were as well.
	kept := l.retired[:0]
	for _, r := range l.retired {
		if r.ticks++; r.ticks < UnmapGraceTicks {
			kept = append(kept, r)
			continue
		}
		if err := r.view.close(); err != nil {
			l.logger.Warn("unmap a commitlog file", "file", r.view.file.Name(), "error", err)
		}
		r.f.mapped.Store(false)
		closed++
	}
	clear(l.retired[len(kept):])
	l.retired = kept

	from := max(message.PhyOffset(l.mappedFrom.Load()), l.MinPhy())
	newest := table.last()
	for f := table.at(from); f != nil; f = table.at(f.end()) {
		tooMany := newest != nil && int64(newest.start-f.start)/table.size >= mappedFilesMax
		soonGone := int64(f.start-table.files[0].start)/table.size < int64(expiring) && f.end() < wrote
		if (f.end() > message.PhyOffset(hot) && !tooMany && !soonGone) || f.end() > l.Flushed() {
			break
		}
		from = f.end()
		l.mappedFrom.Store(int64(from)) // before the view goes: IsHot must not promise it any more
		if v := f.view.Swap(nil); v != nil {
			l.retired = append(l.retired, retiredView{view: v, f: f})
		}
	}
	l.hotFrom.Store(max(hot, int64(from)))
	return closed
}

// LastStoreTime is the store time of the newest record, 0 in a log that never had one. It never runs backwards.
// hot: 0 allocs, no locks
func (l *CommitLog) LastStoreTime() message.Millis { return message.Millis(l.storeTime.Load()) }

// Fail refuses all further appends with ErrSyncFailed and err as the cause: a sync of the log failed. It is final.
func (l *CommitLog) Fail(err error) {
	l.fail(&syncError{at: l.Flushed(), cause: err})
}

// SetDispatchError refuses appends while err is not nil: what is appended would not become visible.
func (l *CommitLog) SetDispatchError(err error) {
	if err != nil {
		err = &dispatchError{cause: err}
	}
	l.setCause(&l.dispatchErr, err)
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

// Tick does the periodic work; one goroutine calls it once a second. hotBytes is the size of the hot window (see HotWindow) and expiring the number of oldest files that retention may delete soon. It returns the number of mappings it closed.
func (l *CommitLog) Tick(hotBytes int64, expiring int) (closed int) {
	if l.noSpaceCause() != nil {
		l.alloc.wake()
	}
	closed = l.moveHotWindow(hotBytes, expiring)
	l.probeHealth()
	l.prewrite.wake()
	return closed
}

// Close releases all mappings and their descriptors. It writes nothing. The log must not be running.
func (l *CommitLog) Close() {
	l.adoptOrphans()
	for _, r := range l.retired {
		_ = r.view.close()
	}
	for _, f := range l.files.Load().files {
		if v := f.view.Swap(nil); v != nil {
			_ = v.close()
		}
	}
}
