package pop

import (
	"cmp"
	"iter"
	"math"

	"peregrine/internal/message"
	"peregrine/store"
)

// backlogs lists the queues that have deliveries. A retry reads the popped record again.
func (s *Service) backlogs(yield func(store.Backlog) bool) {
	var list []store.Backlog
	if !s.replay.hasGap.Load() { // or its deliveries would never end
		s.replay.subs.each(func(sub *subscription) { list = sub.appendBacklogs(list) })
	}
	s.each(func(sub *subscription) { list = sub.appendBacklogs(list) })
	for _, b := range list {
		if !yield(b) {
			return
		}
	}
}

func (sub *subscription) appendBacklogs(list []store.Backlog) []store.Backlog {
	for q := range sub.eachQueue {
		if q.live == 0 {
			continue
		}

		// A slave must not remember the queue. If that were deleted and created again, the
		// promotion would take the deletion for a new one.
		source := cmp.Or(q.source, sub.s.o.Store.LookupQueue(sub.names[q.retry], q.id))

		// Compaction keeps its own copy of every message that is not superseded.
		if source == nil || source.Gone() || source.Compacted() != nil {
			continue
		}
		list = backlog{sub, q, false}.appendTo(list, store.Backlog{Queue: source})
		if copies := sub.s.CopyQueue(); copies != nil {
			list = backlog{sub, q, true}.appendTo(list, store.Backlog{Queue: copies, Origin: source})
		}
	}
	return list
}

// backlog is those deliveries of a queue that are copied, or those that are not.
type backlog struct {
	sub    *subscription
	queue  *queue
	copied bool
}

// each iterates over the deliveries that are stored in [from, to), and have yet to expire or to be
// retried. An ordered one that has expired waits in place, like any unconsumed message. If it
// counted, a group that has stopped would keep the log for ever. It requires mu.
func (b backlog) each(from, to message.QueueOffset) iter.Seq[*delivery] {
	now := b.sub.s.o.Store.Now()
	return func(yield func(*delivery) bool) {
		for d := range b.queue.each {
			waitsInPlace := d.is(flagOrdered) && d.due <= now // a slave has no alarm to take it from the timeouts
			isWatched := d.index >= 0 && !waitsInPlace
			isInRange := d.isCopied() == b.copied && from <= d.storedAt() && d.storedAt() < to
			if isWatched && isInRange && !yield(d) {
				return
			}
		}
	}
}

// appendTo completes listed and appends it, unless b is empty. It requires mu.
func (b backlog) appendTo(list []store.Backlog, listed store.Backlog) []store.Backlog {
	const none = math.MaxInt64
	first := message.QueueOffset(none)
	for d := range b.each(0, none) {
		first = min(first, d.storedAt())
		if !b.copied {
			break // these are sorted
		}
	}
	if first == none {
		return list
	}
	listed.Kind = store.BacklogPopped
	listed.From = max(first, listed.Queue.First()) // reserve.time also ends a delivery
	listed.Count = b.count
	if b.sub.registry == b.sub.s.registry { // a slave gets the copies of its master
		listed.CopyForward = b.copyForward
	}
	return append(list, listed)
}

// count takes mu.
func (b backlog) count(from, to message.QueueOffset) (n int64) {
	b.sub.visit(func(*subscription) {
		for range b.each(from, to) {
			n++
		}
	})
	return n
}
