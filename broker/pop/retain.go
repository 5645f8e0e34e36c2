package pop

import (
	"cmp"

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
		first, ok := q.firstWatched(sub.s.o.Store.Now())
		if !ok {
			continue
		}

		// A slave must not remember the queue. If that were deleted and created again, the
		// promotion would take the deletion for a new one.
		source := cmp.Or(q.source, sub.s.o.Store.LookupQueue(sub.names[q.retry], q.id))

		// Compaction keeps its own copy of every message that is not superseded.
		if source != nil && source.Compacted() == nil {
			count := func(from, to message.QueueOffset) int64 { return sub.countDeliveries(q, from, to) }
			from := max(first, source.First()) // reserve.time also ends a delivery
			list = append(list, store.Backlog{Kind: store.BacklogPopped, Queue: source, From: from, Count: count})
		}
	}
	return list
}

// firstWatched returns the offset of the first delivery that has yet to expire or to be retried. An
// ordered one that has expired waits in place, like any unconsumed message. If it counted, a group
// that has stopped would keep the log for ever.
func (q *queue) firstWatched(now message.Millis) (offset message.QueueOffset, ok bool) {
	for d := range q.each {
		waitsInPlace := d.is(flagOrdered) && d.due <= now // a slave has no alarm to take it from the timeouts
		if d.index >= 0 && !waitsInPlace {
			return d.offset, true
		}
	}
	return 0, false
}

// countDeliveries returns the number of such deliveries of q in [from, to). It takes mu.
func (sub *subscription) countDeliveries(q *queue, from, to message.QueueOffset) (n int64) {
	sub.visit(func(*subscription) {
		for d := range q.each {
			if d.index >= 0 && from <= d.offset && d.offset < to {
				n++
			}
		}
	})
	return n
}
