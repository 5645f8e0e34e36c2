package progress

import (
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
)

// InQueue holds a group's offsets in one queue.
type InQueue struct {
	ID                        message.QueueID
	Committed, Delivered, End message.QueueOffset
	InFlight                  int64 // below Delivered-Committed if POP has acknowledged out of order
	// HasOffset is set if the group has committed an offset in this queue.
	HasOffset bool
	Queue     *store.Queue // nil if it was never written
}

// Lag returns the number of unconsumed messages.
func (q InQueue) Lag() int64 { return int64(q.End-q.Delivered) + q.InFlight }

// InQueue returns a group's progress in one queue. Committed is the first message that it has
// yet to consume, and Committed <= Delivered <= End. Every report of lag comes from here.
func (t *Tracker) InQueue(group string, topic *topics.Topic, id message.QueueID) InQueue {
	p := t.Recorded(group, topic, id)
	if p.Queue == nil {
		return InQueue{ID: id, HasOffset: p.HasOffset}
	}

	if !p.HasOffset {
		p.Committed = t.startWithoutOffset(group, topic, p)
	}
	// What retention has deleted will not be delivered.
	p.Committed = min(max(p.Committed, p.Queue.First()), p.End)
	p.Delivered = min(max(p.Delivered, p.Committed), p.End)
	p.InFlight = min(p.InFlight, int64(p.Delivered-p.Committed))
	return p
}

// startWithoutOffset returns from where the lag counts in a queue in which a group has committed
// nothing.
func (t *Tracker) startWithoutOffset(group string, topic *topics.Topic, q InQueue) message.QueueOffset {
	// If the queue was added after the group began to consume the topic, the group reads it from
	// its first message.
	if t.Offsets.StartsAtFirst([]byte(group), topic.NameBytes(), q.ID) {
		return q.Queue.First()
	}
	// If a client has pulled, count from the offset at which it began. A client that is stuck on
	// its first message never commits, and its lag must still show.
	if start, hasPulled := t.Pulled.Start([]byte(group), topic.NameBytes(), q.ID); hasPulled {
		return start
	}
	// A member subscribes, but has not pulled since this broker started. It may be stuck with a
	// full buffer, so the offset at which it began is unknown. Count from the first message: a lag
	// that is too high is better than no lag.
	if subscribes, online := t.Clients.Subscribes(group, topic.Name()); online && subscribes {
		return q.Queue.First()
	}
	// No member subscribes. The next client chooses where to start, and by default it skips the
	// existing messages, so there is no lag.
	return q.End
}

// Recorded returns the offsets exactly as the tables have them, with 0 for a missing
// offset. They may lie outside the queue. mqadmin shows these offsets
// (AdminBrokerProcessor.getConsumeStats).
func (t *Tracker) Recorded(group string, topic *topics.Topic, id message.QueueID) InQueue {
	p := InQueue{ID: id, Queue: t.Store.LookupQueue(topic.NameBytes(), id)}
	p.Committed, p.HasOffset = t.Offsets.Query([]byte(group), topic.NameBytes(), id)
	p.Delivered = p.Committed
	// A group that has caught up is the usual case. Return early, to avoid POP's lock, which can be
	// held during a read of messages.
	if p.Queue == nil || p.Committed == p.Queue.Max() {
		return p.withEnd()
	}

	if next, inFlight, popped := t.Pops.Progress(group, topic.Name(), id); popped {
		p.Delivered = next
		p.InFlight = int64(inFlight)
		return p.withEnd()
	}
	pulled, _ := t.Pulled.Query([]byte(group), topic.NameBytes(), id)
	p.Delivered = max(pulled, p.Committed)
	p.InFlight = int64(p.Delivered - p.Committed)
	return p.withEnd()
}

// withEnd sets End to the present end of the queue. It must be called after the other offsets were
// read. Otherwise a busy consumer could advance in between, and seem to be past the end.
func (q InQueue) withEnd() InQueue {
	if q.Queue != nil {
		q.End = q.Queue.Max()
	}
	return q
}
