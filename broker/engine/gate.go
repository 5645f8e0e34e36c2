package engine

import (
	"sync/atomic"
	"time"

	"peregrine/internal/message"
)

// Gate decides when an appended record may be acknowledged to its producer: at once with
// ASYNC_FLUSH, after the sync with SYNC_FLUSH. Writers consult the gate and never the flush mode.
// Goroutines that may block call Wait; event loops queue their responses and Subscribe.
type Gate struct {
	engine      *Engine
	subscribers atomic.Pointer[[]func(acked message.PhyOffset)] // copy-on-write
}

// Appended reports that the log has grown to end. Every append calls it.
//
// hot: 0 allocs, no locks.
func (g *Gate) Appended(end message.PhyOffset) { g.engine.stages.Load().flusher.Request(end) }

// Immediate reports whether records may be acknowledged as soon as they are appended. Read it once
// per batch.
func (g *Gate) Immediate() bool { return !g.engine.syncFlush }

// Acked returns the offset before which every record may be acknowledged.
//
// hot: atomic loads only.
func (g *Gate) Acked() message.PhyOffset {
	if g.Immediate() {
		return g.engine.store.Wrote()
	}
	return g.engine.stages.Load().flusher.Flushed()
}

// Err returns the error of a failed sync. It is final: waiting records are never acknowledged.
func (g *Gate) Err() error { return g.engine.stages.Load().flusher.Err() }

// Wait blocks until Acked reaches end. After the deadline it returns flush.ErrFlushTimeout: the
// records are stored and may still become durable. After any other error, treat them as lost.
func (g *Gate) Wait(end message.PhyOffset, deadline time.Time) error {
	if g.Immediate() {
		return nil
	}
	return g.engine.WaitDurable(end, deadline)
}

// Subscribe registers f to be called when Acked advances or Err is set, unless the gate is
// Immediate. f runs on the flusher and must not block.
func (g *Gate) Subscribe(f func(acked message.PhyOffset)) {
	g.engine.mu.Lock()
	defer g.engine.mu.Unlock()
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
