package progress

import (
	"slices"

	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// pullsItself reports whether a group's members broadcast, or are pull consumers whose application
// decides when to commit.
func (t *Tracker) pullsItself(group string) bool {
	online := t.Clients.LookupGroup([]byte(group))
	if online == nil || (!online.Broadcasting() && online.Settings().ConsumeType != wire.ConsumeActively) {
		return false
	}
	// A simple consumer of gRPC has the same consume type, but it pops.
	return !slices.ContainsFunc(t.Clients.Consumers(group), func(c clients.Client) bool { return c.SDK != "" })
}

// slowestPull returns where the next pull of a queue begins. If the group broadcasts, that is the
// pull of its slowest connected member.
func (t *Tracker) slowestPull(group string, topic *topics.Topic, id message.QueueID) (next message.QueueOffset, hasPulled bool) {
	next, hasPulled = t.Pulled.Query([]byte(group), topic.NameBytes(), id)
	var name []byte
	for _, c := range t.Clients.Consumers(group) {
		name = offsets.AppendMemberName(name[:0], group, uint64(c.Conn))
		if ofMember, ok := t.Pulled.Query(name, topic.NameBytes(), id); ok {
			next = min(next, ofMember)
		}
	}
	return next, hasPulled
}

// readShare is the part of the disk that a group may take with messages that it has read, if it
// never commits them.
const readShare = 8

// firstRecentlyRead is for a pull consumer that keeps its offsets elsewhere, but whose client
// commits the offset at which it began again and again. Such a group would be owed the whole topic.
// The result is the offset before which it has read the messages long ago, or else committed.
//
// A consumer that is stuck looks the same while its client fills a buffer. But it then falls
// behind, and one that is stuck on a quiet topic never reads much.
func (t *Tracker) firstRecentlyRead(group string, topic *topics.Topic, q *store.Queue, committed message.QueueOffset) message.QueueOffset {
	if q == nil || q.Compacted() != nil {
		return committed
	}
	start, _ := t.Pulled.Start([]byte(group), topic.NameBytes(), q.ID())
	pulled, _ := t.Pulled.Query([]byte(group), topic.NameBytes(), q.ID())
	if committed > start || pulled <= committed+1 {
		return committed
	}
	// The result is remembered as the position of a member without a connection, so that the disk
	// does not fill when the consumer stops. It ends if a member reads those messages again.
	remembering := offsets.AppendMemberName(nil, group, 0)
	remembered, _ := t.Pulled.Query(remembering, topic.NameBytes(), q.ID())
	if remembered > pulled {
		remembered = 0
		t.Pulled.Commit(account.None, remembering, topic.NameBytes(), q.ID(), 0)
	}
	if !t.pullsItself(group) {
		return max(remembered, committed)
	}
	recent := t.Store.MessagesPerDisk(q, pulled) / readShare / message.QueueOffset(max(topic.Config().ReadQueueNums, 1))
	if keepsUp := q.Max()-pulled <= recent; keepsUp && pulled-recent > max(remembered, committed) {
		remembered = pulled - recent
		t.Pulled.Commit(account.None, remembering, topic.NameBytes(), q.ID(), remembered)
	}
	return max(remembered, committed)
}

// onlyMessage returns the backlog of a group that may be stuck on one message.
func onlyMessage(group string, q *store.Queue, offset message.QueueOffset) store.Backlog {
	only := func(from, to message.QueueOffset) []message.QueueOffset {
		if from <= offset && offset < to {
			return []message.QueueOffset{offset}
		}
		return nil
	}
	return store.Backlog{Kind: store.BacklogUnconsumed, Group: group, Queue: q, From: offset, Only: only,
		Count: func(from, to message.QueueOffset) int64 { return int64(len(only(from, to))) }}
}
