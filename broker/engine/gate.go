package engine

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/store"
)

// ErrSlaveTimeout means that records are stored, but that too few replicas have reported them.
var ErrSlaveTimeout = errors.New("the message is stored, but was not replicated within slaveTimeout")

// Gate decides when an appended record may be acknowledged to its producer: after the sync with
// SYNC_FLUSH, after the required replicas have it, and otherwise at once. Writers consult the gate
// and never the flush mode or the role. Goroutines that may block call Wait; event loops queue
// their responses and Subscribe.
type Gate struct {
	engine       *Engine
	unreplicated atomic.Bool                                     // no record waits for a replica
	slaveAcks    atomic.Int64                                    // end of what enough slaves have, or store.Unlimited
	lacksSlaves  atomic.Bool                                     // see LacksSlaves
	postponed    atomic.Pointer[time.Time]                       // see Postpone
	fenced       atomic.Pointer[error]                           // see Fence
	onAppend     atomic.Pointer[func()]                          // see OnAppend
	subscribers  atomic.Pointer[[]func(acked message.PhyOffset)] // copy-on-write
	moved        atomic.Pointer[chan struct{}]                   // closed at the next change of replication, if anyone waits
	mu           sync.Mutex                                      // orders changes of subscribers; leaf
}

func (g *Gate) init(e *Engine, cfg *config.Config) {
	g.engine = e
	g.unreplicated.Store(cfg.SlaveAcks() == 0 && !cfg.WaitsForAllReplicas())
	if cfg.SlaveAcks() == 0 {
		g.slaveAcks.Store(int64(store.Unlimited))
	}
}

// RequireSlaves makes the records from now on wait for SlavesAcked. It is for a broker that learns
// while it runs that it has slaves. It must not overlap with SlavesAcked.
func (g *Gate) RequireSlaves() {
	g.slaveAcks.CompareAndSwap(int64(store.Unlimited), int64(g.engine.store.Wrote()))
	g.unreplicated.Store(false)
}

// ReleaseSlaves undoes RequireSlaves, also for the records that wait.
func (g *Gate) ReleaseSlaves() {
	g.unreplicated.Store(true)
	g.SlavesAcked(store.Unlimited)
}

// Appended reports that the log has grown to end. Every append calls it, or one of its two
// variants.
//
// hot: 0 allocs, no locks.
func (g *Gate) Appended(end message.PhyOffset) {
	g.engine.stages.Load().flusher.Request(end)
	g.tellReplication()
}

// AppendedOnLoop is Appended for the sends of an event loop. It begins no sync, so that the loop
// can first read what else has arrived. The loop must call SyncOnLoop before it sleeps.
//
// hot: 0 allocs, no locks.
func (g *Gate) AppendedOnLoop(sends int) {
	g.engine.stages.Load().flusher.NoteSends(sends)
	g.tellReplication()
}

// SyncOnLoop follows AppendedOnLoop; see flush.Committer.SyncOnLoop.
//
// hot: 0 allocs, never waits.
func (g *Gate) SyncOnLoop(end message.PhyOffset, eventFD int) (mustCallAgain bool) {
	return g.engine.stages.Load().flusher.SyncOnLoop(end, eventFD)
}

// AppendedUnawaited is Appended for a record that no producer and no consumer waits for; see
// flush.Committer.RequestLater.
//
// hot: 0 allocs.
func (g *Gate) AppendedUnawaited(end message.PhyOffset) {
	g.engine.stages.Load().flusher.RequestLater(end)
	g.tellReplication()
}

func (g *Gate) tellReplication() {
	if f := g.onAppend.Load(); f != nil {
		(*f)()
	}
}

// OnAppend makes Appended call f, which must not block. nil removes it.
func (g *Gate) OnAppend(f func()) {
	if f == nil {
		g.onAppend.Store(nil)
		return
	}
	g.onAppend.Store(&f)
}

// Immediate reports whether records may be acknowledged as soon as they are appended.
func (g *Gate) Immediate() bool { return g.unreplicated.Load() && !g.engine.SyncFlush() }

// Acked returns the offset before which every record may be acknowledged.
//
// hot: atomic loads only.
func (g *Gate) Acked() message.PhyOffset { return min(g.Stored(), g.Replicated()) }

// Stored returns the offset before which no record waits for this broker's own disk.
func (g *Gate) Stored() message.PhyOffset {
	if g.engine.SyncFlush() {
		return g.engine.stages.Load().flusher.Flushed()
	}
	return g.engine.store.Wrote()
}

// Replicated returns the offset before which no record waits for replicas, or store.Unlimited.
//
// hot: atomic loads only.
func (g *Gate) Replicated() message.PhyOffset {
	return min(message.PhyOffset(g.slaveAcks.Load()), g.engine.store.CommitLog().ConfirmLimit())
}

// SlavesAcked reports that config.SlaveAcks slaves have the log up to end. Calls must not overlap.
func (g *Gate) SlavesAcked(end message.PhyOffset) {
	if int64(end) > g.slaveAcks.Load() {
		g.slaveAcks.Store(int64(end))
		g.replicationMoved()
	}
}

// LacksSlaves reports whether a SYNC_MASTER has too few slaves that are connected and keep up. A
// wait for them would then only use up the client's timeout. It is always false with a controller.
func (g *Gate) LacksSlaves() bool { return g.lacksSlaves.Load() }

// SetLacksSlaves sets what LacksSlaves reports, and tells the subscribers of a change.
func (g *Gate) SetLacksSlaves(lacks bool) {
	if g.lacksSlaves.Swap(lacks) != lacks {
		g.replicationMoved()
	}
}

// Confirm lets producers and consumers learn of the records before end; see
// store.CommitLog.Confirm. If dispatch is idle, the caller dispatches the records itself, so it
// must hold no lock that the Announcer takes.
func (g *Gate) Confirm(end message.PhyOffset) {
	if g.engine.store.CommitLog().Confirm(end) {
		g.replicationMoved()
		g.engine.stages.Load().dispatcher.RunInline()
	}
}

// HoldConfirmed makes later records wait for Confirm, and returns the limit; see
// store.CommitLog.HoldConfirmed.
func (g *Gate) HoldConfirmed() message.PhyOffset {
	limit := g.engine.store.CommitLog().HoldConfirmed()

	// Wake the dispatcher for a record that has just been appended. Its writer will now see the
	// limit, and leave the wake-up to Confirm. But the record is already within the limit, so on an
	// idle broker no report of a slave would raise the limit and cause that wake-up.
	g.engine.stages.Load().dispatcher.Wake()
	return limit
}

// Postpone keeps all waits for replicas from timing out before until.
func (g *Gate) Postpone(until time.Time) { g.postponed.Store(&until) }

// Postponed returns the time that is left until the moment given to Postpone. It is not positive if
// there is no such time.
//
// hot: one atomic load, unless Postpone was called.
func (g *Gate) Postponed() time.Duration {
	if until := g.postponed.Load(); until != nil {
		return time.Until(*until)
	}
	return 0
}

// Fence fails the waiting and all later records with err, because replication has ended.
func (g *Gate) Fence(err error) {
	g.fenced.CompareAndSwap(nil, &err)
	g.replicationMoved()
}

func (g *Gate) replicationMoved() {
	g.notify(g.Acked())
	if moved := g.moved.Swap(nil); moved != nil {
		close(*moved)
	}
}

// Err returns the error of a failed sync or of Fence. It is final: waiting records are never
// acknowledged.
func (g *Gate) Err() error {
	if err := g.fenced.Load(); err != nil {
		return *err
	}
	return g.engine.stages.Load().flusher.Err()
}

// Wait blocks until Acked reaches end. It returns ErrSlaveTimeout after slaveDeadline, or else
// flush.ErrFlushTimeout after flushDeadline: the records are stored and may still become
// replicated and durable. After any other error, treat them as lost.
//
// While LacksSlaves, Wait waits only for this broker's disk, as Apache RocketMQ does for all but
// sends. Otherwise the restart of a slave would fail commits of offsets and admin changes, stop the
// checks of transactions, and store each retry twice, since a consumer repeats a failed send-back.
func (g *Gate) Wait(end message.PhyOffset, flushDeadline, slaveDeadline time.Time) (err error) {
	if !g.LacksSlaves() {
		err = g.await(g.Replicated, end, slaveDeadline)
	}
	if err != nil || !g.engine.SyncFlush() {
		return err
	}
	return g.engine.WaitDurable(end, flushDeadline)
}

// WaitFinal blocks until no new master can truncate the records before end. The errors are
// ErrSlaveTimeout and that of Fence.
func (g *Gate) WaitFinal(end message.PhyOffset, deadline time.Time) error {
	return g.await(g.engine.store.CommitLog().ConfirmLimit, end, deadline)
}

func (g *Gate) await(position func() message.PhyOffset, end message.PhyOffset, deadline time.Time) error {
	if position() >= end {
		return nil
	}
	timer := time.NewTimer(time.Until(deadline))
	defer timer.Stop()
	for {
		moved := g.moved.Load()
		if moved == nil {
			g.moved.CompareAndSwap(nil, new(make(chan struct{})))
			continue
		}
		if position() >= end {
			return nil
		}
		if err := g.fenced.Load(); err != nil {
			return *err
		}
		select {
		case <-*moved:
		case <-timer.C:
			left := g.Postponed()
			if left <= 0 {
				return ErrSlaveTimeout
			}
			timer.Reset(left)
		}
	}
}

// Subscribe registers f to be called when Acked advances or Err is set, unless the gate is
// Immediate. f must not block, and may be called concurrently.
func (g *Gate) Subscribe(f func(acked message.PhyOffset)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	all := []func(message.PhyOffset){f}
	if old := g.subscribers.Load(); old != nil {
		all = append(all, *old...)
	}
	g.subscribers.Store(&all)
}

func (g *Gate) notify(acked message.PhyOffset) {
	if all := g.subscribers.Load(); all != nil {
		for _, f := range *all {
			f(acked)
		}
	}
}
