package recovery

import (
	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// addTail notes that a queue's files reach up to limit, and may hold something behind the queue's end. It stays there until the
// scan is through: see clearTails.
func (r *recovery) addTail(q *consumequeue.Queue, limit message.QueueOffset) {
	r.tailsMu.Lock()
	defer r.tailsMu.Unlock()
	if r.tails == nil {
		r.tails = map[*consumequeue.Queue]message.QueueOffset{}
	}
	r.tails[q] = max(limit, r.tails[q])
	r.unordered = unorderedRefs{}
}

// shortenQueue ends the queue at keep for the rest of the scan, and leaves its files as they are: see clearTails.
func (r *recovery) shortenQueue(q *consumequeue.Queue, keep message.QueueOffset) {
	r.windows.invalidate(q)
	r.addTail(q, q.FileLimit())
	q.Shorten(keep)
	q.RaiseNext(r.seen[q].next) // records of the log that have no unit yet keep their offsets
}

// eachTail calls visit for all units behind the ends of queues.
func (r *recovery) eachTail(visit func(*consumequeue.Queue, message.QueueOffset, format.Unit)) error {
	for q, limit := range r.tails {
		if err := q.EachInTail(limit, visit); err != nil {
			return err
		}
	}
	return nil
}

// clearTails takes away what lies behind the ends of queues: it would come to light once the hole is filled. Dispatch brings it
// again. What was found behind damage is on disk before: the names that led there are gone then.
func (r *recovery) clearTails() error {
	if len(r.tails) == 0 {
		return nil
	}
	if err := r.reserveTailOffsets(); err != nil {
		return err
	}
	return r.eachQueue(func(q *consumequeue.Queue) error {
		limit, has := r.tails[q]
		if !has {
			return nil
		}
		if r.lay.Crashed {
			return r.truncateQueueFiles(q, q.Max(), limit)
		}
		return q.ClearTail(limit)
	})
}

// reserveTailOffsets keeps the queue offsets of records that were lost with the units before them: their own units name a damaged
// part of the log. After a crash a unit there may be of an earlier life that a power cut brought back.
func (r *recovery) reserveTailOffsets() error {
	if len(r.report.Damaged) == 0 || r.lay.Crashed {
		return nil
	}
	return r.eachTail(func(q *consumequeue.Queue, offset message.QueueOffset, u format.Unit) {
		if !u.IsPreBlank() && r.inCorruptRange(u.Phy) && offset-q.Next() <= consumequeue.PreBlankUnitsMax {
			r.reserveOffset(q, offset)
		}
	})
}
