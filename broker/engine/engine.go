// Package engine runs the background stages of an open store: the flusher syncs the commit log, the
// dispatcher fills the consume queues, the checkpointer syncs them, and the indexer fills the key
// index. It owns their wiring and their start and stop order, so the broker, dump --repair and the
// crash tests all run the same code.
//
// Three offsets follow the end of the log:
//
//   - Acknowledged (Gate.Acked): a producer may be told that its message is stored.
//   - Confirmed (Store.Confirmed): the record may be dispatched and seen by consumers.
//   - Durable (Engine.WaitDurable): the record is synced locally, so a state file may refer to it.
//
// Start and Stop must not run concurrently with each other. The other methods are safe for
// concurrent use.
package engine

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/dispatch"
	"peregrine/flush"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
)

// Options are the optional parts of an Engine.
type Options struct {
	// Announcer is notified of units that became visible.
	Announcer dispatch.Announcer
	// OnSyncError is called once, by the flusher, when a sync of the log fails. The store rejects
	// all appends from then on. It must not block.
	OnSyncError func(error)
	// Indexer overrides store.IndexFlushInterval and store.IndexRetryInterval where it is not zero.
	Indexer dispatch.IndexerOptions
	Logger  *slog.Logger
}

// Engine is the set of background stages of one store.
type Engine struct {
	store        *store.Store
	opts         Options
	levels       dispatch.DelayLevels
	unflushedMax int64
	gate         Gate
	stages       atomic.Pointer[stages]

	mu  sync.Mutex // orders Configure and the replacement of stages
	cfg *config.Config

	modeMu    sync.Mutex // orders changes of the flush mode; taken after mu, before the append lock
	syncFlush atomic.Bool
	syncUntil atomic.Int64 // the log offset at which SYNC_FLUSH ends, or store.Unlimited

	stopped bool
	stopErr error
}

// stages are single-use, so each restart builds a new set.
type stages struct {
	flusher      *flush.Committer
	dispatcher   *dispatch.Dispatcher
	checkpointer *dispatch.Checkpointer
	indexer      *dispatch.Indexer // nil if keys are not indexed
}

// New returns an engine for st that does nothing until Start. It fails if messageDelayLevel is
// invalid.
func New(st *store.Store, cfg *config.Config, o Options) (*Engine, error) {
	levels, err := config.ParseDelayLevels(cfg.MessageDelayLevel)
	if err != nil {
		return nil, fmt.Errorf("messageDelayLevel: %w", err)
	}
	o.Indexer.FlushInterval = cmp.Or(o.Indexer.FlushInterval, store.IndexFlushInterval)
	o.Indexer.RetryInterval = cmp.Or(o.Indexer.RetryInterval, store.IndexRetryInterval)
	e := &Engine{store: st, opts: o, cfg: cfg, levels: levels, unflushedMax: unflushedMax(cfg)}
	if cfg.SyncFlushed() {
		e.syncFlush.Store(true)
		e.syncUntil.Store(int64(store.Unlimited))
	}
	e.gate.init(e, cfg)
	e.stages.Store(e.newStages(nil))
	return e, nil
}

// newStages wires a set of stages. previous is the set that it replaces, if any.
func (e *Engine) newStages(previous *stages) *stages {
	st := e.store
	cfg := e.cfg
	logger := e.opts.Logger
	s := &stages{}
	s.flusher = flush.New(st.CommitLog(), flush.Options{
		Sync: e.SyncFlush(), Pace: flushPace(cfg), TailBytesMax: e.unflushedMax / 2, WriteBackBytes: sysio.WriteBackBytes, Logger: logger,
	})
	s.flusher.Subscribe(e.flushed)
	s.dispatcher = dispatch.New(dispatch.Options{
		Store: st, Shards: reputShards(cfg), Announcer: e.opts.Announcer, ScheduleTags: e.levels.TagsCode,
		OnError: st.SetDispatchError, Logger: logger,
	})
	s.checkpointer = dispatch.NewCheckpointer(s.dispatcher, st, dispatch.CheckpointerOptions{
		CheckpointPace: checkpointPace(cfg),
		DistanceMax:    min(checkpointDistanceMax, checkpointDistanceFiles*st.SegmentBytes()),
		Logger:         logger,
	})
	if x := st.Index(); x != nil && x.Writes() {
		var index dispatch.KeyIndex = x
		if previous != nil {
			index = resumedIndex{x, previous.indexer.Mark()}
		}
		s.indexer = dispatch.NewIndexer(s.dispatcher, index, e.opts.Indexer)
	}
	return s
}

// resumedIndex skips index recovery on a restart: it applies only to the files found at Open.
type resumedIndex struct {
	dispatch.KeyIndex
	from message.PhyOffset
}

func (x resumedIndex) Recover(func() bool) (message.PhyOffset, error) { return x.from, nil }

// Start starts the stages and returns without waiting for them; see WaitDispatched. After a clean
// Stop it resumes where they ended, with their counters reset. After any other Stop it fails,
// because only reopening the store runs recovery. No append may run concurrently with Start.
func (e *Engine) Start() error {
	if e.stopErr != nil {
		return fmt.Errorf("cannot restart after an unclean stop: %w", e.stopErr)
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	s, from := e.stages.Load(), e.store.Recovery().RedispatchFrom
	if e.stopped {
		s, from = e.newStages(s), s.dispatcher.LowWater()
	}
	s.flusher.Start(e.store.Flushed())
	s.dispatcher.Start(from)
	s.checkpointer.Start()
	e.store.DispatchedTo(e.Dispatched)
	if s.indexer != nil {
		s.indexer.Start()
	}
	// Publish the stages only after they have started. Otherwise a reader could see their initial
	// offsets, and an offset would appear to go back.
	e.stages.Store(s)
	if e.stopped {
		s.flusher.Request(e.store.Wrote()) // covers appends made while the engine was stopped
	}
	e.stopped = false
	return nil
}

// Stop syncs the log, lets dispatcher and indexer catch up until the deadline, and writes the
// checkpoint. Appends must have ended. It returns nil only if every record is durable, dispatched
// and, disk space permitting, indexed, in which case the store may be closed as clean.
func (e *Engine) Stop(deadline time.Time) error {
	s := e.stages.Load()
	err := s.flusher.Stop()
	e.store.CommitLog().Pacer().ForgetProducers()
	if !s.dispatcher.Stop(deadline) {
		err = errors.Join(err, errors.New("the consume queues had not caught up with the commit log when the broker stopped"),
			s.dispatcher.Err())
	}
	if s.indexer != nil && !s.indexer.Stop(deadline) {
		err = errors.Join(err, e.incompleteIndex(s.indexer))
	}
	e.stopped = true
	e.stopErr = errors.Join(err, s.checkpointer.Stop())
	return e.stopErr
}

// incompleteIndex returns the error for an indexer that stopped early. Lack of disk space is none:
// the index is consistent, and the next start continues it.
func (e *Engine) incompleteIndex(x *dispatch.Indexer) error {
	if x.Mark() < 0 || !errors.Is(x.Err(), store.ErrDiskFull) {
		return errors.Join(errors.New("the key index had not caught up with the commit log when the broker stopped"), x.Err())
	}
	if logger := e.opts.Logger; logger != nil {
		logger.Warn("no disk space to complete the index", "bytes", x.LagBytes(), "hint", "the next start of peregrine continues it")
	}
	return e.store.Index().Complete()
}

// Configure applies the flush mode and the intervals of a changed configuration.
func (e *Engine) Configure(cfg *config.Config) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.cfg = cfg
	s := e.stages.Load()
	s.flusher.Configure(flushPace(cfg))
	s.checkpointer.Configure(checkpointPace(cfg))
	e.changeFlushMode(cfg.SyncFlushed())
}

// changeFlushMode begins SYNC_FLUSH at once. It ends it only when the present log is synced,
// because the sends that are waiting were accepted under that promise.
func (e *Engine) changeFlushMode(syncFlush bool) {
	e.modeMu.Lock()
	defer e.modeMu.Unlock()
	switch {
	case syncFlush:
		e.syncUntil.Store(int64(store.Unlimited))
	case e.SyncFlush():
		e.syncUntil.CompareAndSwap(int64(store.Unlimited), int64(e.store.Wrote()))
	}
	e.applyFlushMode()
}

// applyFlushMode makes the stages follow syncUntil. The caller holds modeMu.
func (e *Engine) applyFlushMode() {
	on := int64(e.store.Flushed()) < e.syncUntil.Load()
	if on == e.SyncFlush() {
		return
	}
	s := e.stages.Load()
	s.flusher.SetSync(on)
	e.store.CommitLog().SetSyncFlush(on)
	e.syncFlush.Store(on)

	// Notify the gate's subscribers and the dispatcher once. With SYNC_FLUSH the flusher does that
	// for a new record, and otherwise its writer does. Around a change of mode, each may have left
	// it to the other.
	e.gate.notify(e.gate.Acked())
	s.dispatcher.Wake()
}

// SyncFlush reports whether SYNC_FLUSH is in effect.
//
// hot: one atomic load.
func (e *Engine) SyncFlush() bool { return e.syncFlush.Load() }

// flushed runs after each sync, on the flusher or on the event loop that has started the sync.
func (e *Engine) flushed(upTo message.PhyOffset, err error) {
	if err != nil && e.opts.OnSyncError != nil {
		e.opts.OnSyncError(err)
	}
	if !e.SyncFlush() {
		return
	}
	e.gate.notify(min(upTo, e.gate.Replicated()))
	if err == nil {
		// This comes last, so that no response waits for it. A few records are dispatched right
		// here, which saves their consumers a change of threads.
		e.stages.Load().dispatcher.RunInline()
	}
	if int64(upTo) >= e.syncUntil.Load() {
		e.modeMu.Lock()
		defer e.modeMu.Unlock()
		e.applyFlushMode()
	}
}

// Gate returns the acknowledgement gate. It stays valid across restarts.
func (e *Engine) Gate() *Gate { return &e.gate }

// DelayLevels returns the table from which delivery times are computed.
func (e *Engine) DelayLevels() dispatch.DelayLevels { return e.levels }

// WakeDispatcher must follow each append. It is separate from Gate.Appended because it may cost a
// system call, which an event loop defers until its responses are written. With SYNC_FLUSH it does
// nothing: the flusher dispatches after the sync. Nor does it while replicas have yet to
// confirm the records; see Gate.Confirm.
//
// hot: 0 allocs, atomic loads only while the dispatcher is awake.
func (e *Engine) WakeDispatcher() {
	if e.visibleOnAppend() {
		e.stages.Load().dispatcher.Wake()
	}
}

// DispatchInline is WakeDispatcher for an event loop that has appended a few records. If dispatch
// is idle, they are visible when it returns; see dispatch.Dispatcher.RunInline.
//
// hot: 0 allocs.
func (e *Engine) DispatchInline() {
	if e.visibleOnAppend() {
		e.stages.Load().dispatcher.RunInline()
	}
}

// DispatchStream is WakeDispatcher for an event loop that is busy; see
// dispatch.Dispatcher.WakeForStream.
//
// hot: 0 allocs.
func (e *Engine) DispatchStream() {
	if e.visibleOnAppend() {
		e.stages.Load().dispatcher.WakeForStream()
	}
}

func (e *Engine) visibleOnAppend() bool {
	return !e.SyncFlush() && e.store.CommitLog().ConfirmLimit() == store.Unlimited
}

// WaitDurable blocks until the log is synced up to end, in either flush mode. The errors are those
// of flush.Committer.Wait.
func (e *Engine) WaitDurable(end message.PhyOffset, deadline time.Time) error {
	return e.stages.Load().flusher.Wait(end, deadline)
}

// WaitDispatched blocks until every record before end is in its queue. A zero deadline means none.
func (e *Engine) WaitDispatched(end message.PhyOffset, deadline time.Time) error {
	return e.stages.Load().dispatcher.CaughtUp(end, deadline)
}

// Dispatched returns the offset before which every record is in its queue.
func (e *Engine) Dispatched() message.PhyOffset { return e.stages.Load().dispatcher.LowWater() }

// DispatchLag returns the number of bytes that are confirmed but not yet dispatched.
//
// hot: atomic loads only.
func (e *Engine) DispatchLag() int64 { return max(0, int64(e.store.Confirmed()-e.Dispatched())) }

// DispatchBacklog returns how many milliseconds of appends the dispatcher has yet to read.
//
// hot: atomic loads, and the clock while there is a backlog.
func (e *Engine) DispatchBacklog() int64 { return e.stages.Load().dispatcher.Backlog() }

// DiskError returns the present failure of the disk, or nil. That includes a write of a queue that
// dispatch is still retrying. The rejections of sends and the broker's health both come from here,
// so that a broker is never ready while it rejects sends because of its disk.
func (e *Engine) DiskError() error {
	return cmp.Or(e.store.Health(), e.stages.Load().dispatcher.RetriedError())
}

// Unflushed returns the number of bytes that are written but not yet synced, and their limit.
//
// hot: atomic loads only.
func (e *Engine) Unflushed() (bytes, limit int64) {
	return int64(e.store.Wrote() - e.stages.Load().flusher.Flushed()), e.unflushedMax
}

// TailBytes returns how much may be unflushed before senders are slowed; see flush.Committer.
func (e *Engine) TailBytes() int64 { return e.stages.Load().flusher.TailBytes() }

// DiskSilence returns for how long the running sync or writeback of the log has made no progress,
// or 0 if none is running.
func (e *Engine) DiskSilence() time.Duration {
	return min(e.stages.Load().flusher.SyncAge(), e.store.CommitLog().SinceLastStep())
}

// PromptBytes is TailBytes while a sender cares about latency; see flush.Committer.
func (e *Engine) PromptBytes() int64 { return e.stages.Load().flusher.PromptBytes() }

// Indexed returns the offset before which every record is indexed, or -1 during index recovery.
// Without an index it equals Dispatched.
func (e *Engine) Indexed() message.PhyOffset {
	if x := e.stages.Load().indexer; x != nil {
		return x.Mark()
	}
	return e.Dispatched()
}

// IndexLag returns the number of bytes that are dispatched but not yet indexed. rebuilding reports
// whether some of them were already in the log when the store was opened.
func (e *Engine) IndexLag() (bytes int64, rebuilding bool) {
	x := e.stages.Load().indexer
	if x == nil {
		return 0, false
	}
	rebuilding = x.Mark() < e.store.Recovery().End
	return x.LagBytes(), rebuilding
}

// Err returns the errors that halt the flusher, the dispatcher or the checkpointer.
func (e *Engine) Err() error {
	s := e.stages.Load()
	return errors.Join(s.flusher.Err(), s.dispatcher.Err(), s.checkpointer.Err())
}

// IndexErr returns the error that pauses the indexer. It retries, and no other stage waits for it.
func (e *Engine) IndexErr() error {
	if x := e.stages.Load().indexer; x != nil {
		return x.Err()
	}
	return nil
}

// Stats is a snapshot of the stages for metrics.
type Stats struct {
	Flush      flush.Stats
	Dispatch   dispatch.Stats
	Checkpoint dispatch.CheckpointerStats
	Indexer    dispatch.IndexerStats
}

// Stats returns the counters since the last Start.
func (e *Engine) Stats() Stats {
	s := e.stages.Load()
	stats := Stats{Flush: s.flusher.Stats(), Dispatch: s.dispatcher.Stats(), Checkpoint: s.checkpointer.Stats()}
	if s.indexer != nil {
		stats.Indexer = s.indexer.Stats()
	}
	return stats
}
