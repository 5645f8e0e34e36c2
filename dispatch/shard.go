package dispatch

import (
	"errors"
	"iter"
	"sync/atomic"
	"syscall"
	"time"

	"peregrine/store"
)

// shard appends the units of its queues. A fixed set of batches circulates through in and free.
type shard struct {
	d       *Dispatcher
	index   int
	in      chan *batch // capacity batchesPerShard; closed by the reader when it ends
	free    chan *batch // capacity batchesPerShard; empty ones
	scratch []store.Unit
	failure atomic.Pointer[QueueError] // of the write that is being retried, or nil
}

func newShard(d *Dispatcher, index int) *shard {
	s := &shard{d: d, index: index, in: make(chan *batch, batchesPerShard), free: make(chan *batch, batchesPerShard)}
	for range batchesPerShard {
		s.free <- &batch{}
	}
	return s
}

func (s *shard) run() {
	for b := range s.in {
		if !s.process(b) {
			return
		}
		s.finish(b)
	}
}

// finish records that b is processed, and frees it.
//
// hot: 0 allocs.
func (s *shard) finish(b *batch) {
	b.reset()
	s.d.progress.done(s.index)
	if s.d.checkpointer != nil {
		s.d.checkpointer.dirtied()
	}
	s.d.lowMoved()
	s.free <- b
}

// runs iterates over the groups of b that are not done, with their units.
//
// hot: 0 allocs once scratch has grown.
func (s *shard) runs(b *batch) iter.Seq2[*group, []store.Unit] {
	return func(yield func(*group, []store.Unit) bool) {
		var units []store.Unit
		units, s.scratch = b.sorted(s.scratch)
		for i := range b.groups {
			g := &b.groups[i]
			if !g.done && !yield(g, units[:g.count]) {
				return
			}
			units = units[g.count:]
		}
	}
}

// process appends and announces b. It returns false if the shard must exit.
//
// hot: 0 allocs, one AppendUnits and one Arrived per queue.
func (s *shard) process(b *batch) bool {
	for g, run := range s.runs(b) {
		if err := g.queue.AppendUnits(g.first, run); err != nil {
			if s.dropRejected(g, run, err) {
				continue
			}
			if !s.retry(g, run, err) {
				return false
			}
		}
		s.announce(g, run)
	}
	return true
}

func (s *shard) announce(g *group, run []store.Unit) {
	g.done = true
	if a := s.d.opts.Announcer; a != nil {
		a.Arrived(g.queue, g.first, run)
	}
}

// dropRejected reports whether units that their queue permanently rejected can be dropped. No CRC
// covers a record's header, so a recovered record may have an impossible queue offset, which must
// not prevent startup. For a record written by this process it would be a bug.
func (s *shard) dropRejected(g *group, run []store.Unit, err error) bool {
	if !isPermanent(err) || run[len(run)-1].Phy >= s.d.recovered {
		return false
	}
	s.d.opts.Store.Losses().Report(true, s.d.logger.Error, "skipping records with an invalid queue or offset", "topic", g.queue.Topic(),
		"queue", int32(g.queue.ID()), "offset", int64(g.first), "records", len(run), "phyOffset", int64(run[0].Phy), "err", err)
	return true
}

// isPermanent reports whether retrying the append is pointless.
func isPermanent(err error) bool {
	return errors.Is(err, store.ErrQueueGap) || errors.Is(err, store.ErrBadTopic) || errors.Is(err, store.ErrShutdown)
}

// retry repeats a failed append and reports whether it eventually succeeded. AppendUnits skips
// units that an earlier attempt wrote.
func (s *shard) retry(g *group, run []store.Unit, err error) bool {
	d := s.d
	topic, id := g.queue.Topic(), g.queue.ID()
	d.logger.Warn("queue write failed, retrying", "topic", topic, "queue", int32(id), "err", err)
	since := time.Now()
	pause := retryPauseMin
	raised := false
	defer s.failure.Store(nil)
	for {
		failure := &QueueError{Topic: topic, QueueID: id, First: g.first, Cause: err}
		s.failure.Store(failure)
		full := diskFull(err)
		waitsForSpace := full && raised
		if isPermanent(err) || (time.Since(since) >= retryTimeMax && !waitsForSpace) {
			if !full {
				d.fail(failure)
				d.abort()
				return false
			}
			raised = true
			d.logger.Error("dispatch blocked by a full disk; rejecting sends", "err", failure)
			d.alarm.raise(failure)
		}
		if !d.pause(pause) {
			return false
		}
		pause = min(2*pause, retryPauseMax)
		if err = g.queue.AppendUnits(g.first, run); err == nil {
			if raised {
				d.alarm.clear()
			}
			d.logger.Info("queue writes resumed", "topic", topic, "queue", int32(id), "afterMs", time.Since(since).Milliseconds())
			return true
		}
	}
}

func diskFull(err error) bool {
	return errors.Is(err, store.ErrDiskFull) || errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}
