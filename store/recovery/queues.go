package recovery

import (
	"slices"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// loadQueues finds the end of every queue on disk.
func (r *recovery) loadQueues() error {
	// Load searches each queue for holes. Limit that search to the newest of the units that the
	// state file calls durable. Otherwise the start would take longer the larger the queues are.
	intact := map[queueName]message.QueueOffset{}
	for saved := range r.savedQueues {
		intact[queueName{saved.Topic, saved.ID}] = saved.Max - message.QueueOffset(1+durableUnitsChecked/len(r.saved.Queues))
	}
	return r.parallel(len(r.lay.Queues), func(i int) error {
		d := r.lay.Queues[i]
		q := r.queues.Queue(d.Topic, d.ID)
		from := intact[queueName{d.Topic, d.ID}]
		if r.mode == takeover {
			from = r.plan.ends[i] - 1
		}
		limit, err := q.Load(d.Files, from)
		if limit > 0 {
			r.addTail(q, limit)
		}
		return err
	})
}

// parallel calls work(0..n-1) on a few goroutines and returns the first error.
func (r *recovery) parallel(n int, work func(int) error) error {
	return base.Parallel(n, recoverWorkersMax, work)
}

// eachQueue calls work for every queue, on a few goroutines.
func (r *recovery) eachQueue(work func(*consumequeue.Queue) error) error {
	queues := slices.Collect(r.queues.Each)
	return r.parallel(len(queues), func(i int) error { return work(queues[i]) })
}

// truncateQueuesToLog removes the units that point at or past the end of the log.
func (r *recovery) truncateQueuesToLog(end message.PhyOffset) error {
	var removed, newest atomic.Int64
	err := r.eachQueue(func(q *consumequeue.Queue) error {
		last, _ := q.LastUnit()
		n, err := r.truncateQueueToLog(q, end)
		if n > 0 {
			removed.Add(n)
			raise(&newest, int64(last.Phy)+int64(last.Size))
		}
		return err
	})
	if n := removed.Load(); n > 0 {
		r.report.TruncatedUnits += n
		r.hadUnitsPastEnd = true
		// A crash or the truncation of a replica explains such units. A clean shutdown does not.
		r.dir.Losses.Report(r.report.Clean, r.logger.Warn, "queues point past the end of the log; truncating them",
			"hint", "their offsets will be reused; the messages are lost, unless this is a slave whose master has them",
			"end", int64(end), "units", n, "referencedUpTo", newest.Load())
	}
	return err
}

// syncTruncation makes it durable that the units past the end of the log are gone. New records will
// get their positions. If a crash brought one back, it would contradict such a record, and the next
// recovery would skip that as corrupt.
func (r *recovery) syncTruncation() {
	if !r.hadUnitsPastEnd {
		return
	}
	// Only warn if the sync fails. The usual cause is a full disk, which must not stop the start,
	// and which also rejects the sends that would reuse the positions.
	if err := r.queues.Flush(0); err != nil {
		r.logger.Warn("syncing the truncated queues failed", "err", err)
	}
}

// raise sets a to at least v.
func raise(a *atomic.Int64, v int64) {
	for old := a.Load(); v > old && !a.CompareAndSwap(old, v); old = a.Load() {
	}
}

func (r *recovery) truncateQueueToLog(q *consumequeue.Queue, end message.PhyOffset) (int64, error) {
	if u, ok := q.LastUnit(); !ok || u.Phy < end {
		return 0, nil
	}
	keep, err := q.SearchBack(q.Max(), func(u format.Unit) bool { return u.Phy < end && !u.IsPreBlank() })
	if err != nil {
		return 0, err
	}
	removed := q.Max() - keep
	return int64(removed), r.truncateQueue(q, keep)
}

// correctMin sets each queue's first readable offset.
func (r *recovery) correctMin() error {
	minPhy := r.log.MinPhy()
	return r.eachQueue(func(q *consumequeue.Queue) error {
		_, _, err := q.CorrectMin(minPhy)
		return err
	})
}

// truncateQueue truncates the queue to keep.
func (r *recovery) truncateQueue(q *consumequeue.Queue, keep message.QueueOffset) error {
	return r.truncateQueueFiles(q, keep, q.FileLimit())
}

// truncateQueueFiles truncates the queue to keep and clears its files up to limit. Scanned records
// keep their offsets even without a unit.
func (r *recovery) truncateQueueFiles(q *consumequeue.Queue, keep, limit message.QueueOffset) error {
	err := q.TruncateTo(keep, limit)
	q.RaiseNext(r.seen.get(q).next)
	return err
}

func (r *recovery) replaceUnit(q *consumequeue.Queue, offset message.QueueOffset, u format.Unit) error {
	r.windows.invalidate(q)
	return q.ReplaceUnit(offset, u)
}

// resetQueue deletes the queue's files, tail included, and keeps its next offset.
func (r *recovery) resetQueue(q *consumequeue.Queue) error {
	limit := r.tails[q]
	delete(r.tails, q)
	r.unordered = unorderedRefs{}
	return q.Reset(limit)
}

// purgeHalfRenumbered has a queue rebuilt whose units were being moved when the last run ended.
func (r *recovery) purgeHalfRenumbered(q *consumequeue.Queue) error {
	delete(r.tails, q)
	r.mode = fullScan
	r.fullScanReason = "the last run ended while it was renumbering a queue of topic " + q.Topic()
	return q.Purge()
}

// reserveClaimedOffsets makes a queue that ends in a shifted record (format.IsShifted) continue
// after the offset that the record claims. A consumer of Apache RocketMQ may have committed that
// offset.
func (r *recovery) reserveClaimedOffsets() error {
	// After a crash of peregrine, save a read per queue: only a queue whose saved next offset is
	// still ahead can end in a shifted record.
	savedNext := map[queueName]message.QueueOffset{}
	for saved := range r.savedQueues {
		savedNext[queueName{saved.Topic, saved.ID}] = saved.Next
	}
	return r.eachQueue(func(q *consumequeue.Queue) error {
		mayEndShifted := r.saved == nil || savedNext[queueName{q.Topic(), q.ID()}] > q.Next()
		if !mayEndShifted || q.Next() > q.Max() {
			return nil
		}
		probe := r.newScanner(probeBlockBytes)
		defer probe.Close()
		last, _ := q.LastUnit()
		owned, err := pointsToOwnRecord(probe, q, last)
		if owned && format.IsShifted(q.Max()-1, probe.View.QueueOffset) {
			q.RaiseNext(probe.View.QueueOffset + 1)
		}
		return err
	})
}
