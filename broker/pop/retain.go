package pop

import (
	"cmp"
	"iter"
	"math"

	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// backlogs tells retention which queues have unacknowledged deliveries. Their records must stay,
// because a retry reads the popped record again.
func (s *Service) backlogs(yield func(store.Backlog) bool) {
	var list []store.Backlog
	// Include the deliveries of the replay, which is all that a slave has. Leave them out once the
	// replay has stopped at a gap: no later ack is applied, so those deliveries would hold back
	// retention forever.
	if !s.replay.hasGap.Load() {
		s.replay.subs.each(func(sub *subscription) { list = sub.appendBacklogs(list) })
	}
	s.each(func(sub *subscription) { list = sub.appendBacklogs(list) })
	for _, b := range list {
		if !yield(b) {
			return
		}
	}
}

// FirstWaiting returns the first message of a queue that waits there for a group, given the group's
// committed offset. It leaves out the unordered deliveries, which backlogs lists one by one,
// while all messages after a waiting message are owed too.
func (s *Service) FirstWaiting(group, name string, id message.QueueID, committed message.QueueOffset) message.QueueOffset {
	topic, retry := wire.PopBaseTopic(group, name)
	sub := s.registry.find(subKey{group, topic})
	if sub == nil && !s.replay.hasGap.Load() {
		sub = s.replay.subs.find(subKey{group, topic})
	}
	if sub == nil {
		return committed
	}
	sub.mu.Lock()
	defer sub.mu.Unlock()
	// If the committed offset is lower than POP's, a seek or a pull consumer has moved it back.
	q := sub.queue(retry, id)
	if q == nil || committed < q.first() {
		return committed
	}
	for d := range q.each {
		if !d.isCopied() && (d.is(flagOrdered) || d.index < 0) {
			return max(committed, d.offset)
		}
	}
	return max(committed, q.next)
}

func (sub *subscription) appendBacklogs(list []store.Backlog) []store.Backlog {
	for q := range sub.eachQueue {
		if q.live == 0 {
			continue
		}

		// Look the queue up without storing it in q.source, as sub.source would. If a slave kept a
		// queue that is then deleted and created again, it would find the deleted queue after its
		// promotion, and handle that old deletion as if it had just happened.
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

// backlog is a part of a queue's deliveries, as retention sees them: with copied, those whose
// messages have been copied out of an expired log file to CopyQueue, and otherwise the rest.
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
			// A slave has no alarm, so its expired ordered deliveries are still in the timeouts.
			// Only the due time shows that they have expired.
			waitsInPlace := d.is(flagOrdered) && d.due <= now
			isWatched := d.index >= 0 && !waitsInPlace
			isInRange := d.isCopied() == b.copied && from <= d.storedAt() && d.storedAt() < to
			if isWatched && isInRange && !yield(d) {
				return
			}
		}
	}
}

// appendTo fills in listed, which tells retention from which offset the messages of b must be kept,
// and appends it to list. It appends nothing if b has no deliveries. It requires the subscription's
// mu.
func (b backlog) appendTo(list []store.Backlog, listed store.Backlog) []store.Backlog {
	const none = math.MaxInt64
	first := message.QueueOffset(none)
	for d := range b.each(0, none) {
		first = min(first, d.storedAt())
		if !b.copied {
			// Deliveries are sorted by offset, so the first is the lowest. Copies can be in any
			// order.
			break
		}
	}
	if first == none {
		return list
	}
	listed.Kind = store.BacklogPopped
	// The first messages may be gone already, since reserve.time deletes a message even if it has a
	// delivery.
	listed.From = max(first, listed.Queue.First())
	listed.Count = b.count
	listed.Only = b.offsets
	return append(list, listed)
}

// count returns the number of deliveries in b whose messages are stored in [from, to). It takes the
// subscription's mu.
func (b backlog) count(from, to message.QueueOffset) (n int64) {
	b.sub.visit(func(*subscription) {
		for range b.each(from, to) {
			n++
		}
	})
	return n
}

// offsets returns where the deliveries of b are stored, within [from, to). It takes the
// subscription's mu.
func (b backlog) offsets(from, to message.QueueOffset) (offsets []message.QueueOffset) {
	b.sub.visit(func(*subscription) {
		// Include the deliveries that each leaves out. They may have begun to wait in place only
		// after retention has listed the unconsumed messages.
		for d := range b.queue.each {
			if d.isCopied() == b.copied && from <= d.storedAt() && d.storedAt() < to {
				offsets = append(offsets, d.storedAt())
			}
		}
	})
	return offsets
}
