package offsets

import (
	"slices"

	"peregrine/internal/account"
	"peregrine/internal/message"
)

// A queue in which a group has no offset starts in one of two ways. A new group chooses, by
// consumeFromWhere or initMode, and may skip the messages from before its time. A group that has an
// offset in another queue of the topic is not new, and must get every message of this one.
//
// The second rule alone would be too broad. The members of a new group ask for their queues one
// after the other, and a pull consumer never commits in a queue that stays idle. Those queues would
// be read from their start as soon as another had an offset. So the queues whose history a new
// group may skip get the offset -1, which Apache RocketMQ also takes for none.

// undecided is the offset of a queue in which the group still chooses its start.
const undecided message.QueueOffset = -1

// IsNew reports whether a group has no offset in any queue of a topic.
func (t *Positions) IsNew(group, topic []byte) bool {
	p := t.find(group, topic)
	if p == nil {
		return true
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return !slices.ContainsFunc(p.offsets, func(q queueOffset) bool { return q.offset >= 0 })
}

// StartsAtFirst reports whether a group that has no offset in a queue must read it from its first
// message, whatever its clients ask for.
func (t *Positions) StartsAtFirst(group, topic []byte, id message.QueueID) bool {
	if t.IsNew(group, topic) {
		return false
	}
	_, known := t.entry(group, topic, id)
	return !known
}

// IsUndecided reports whether a group was left to choose its start in a queue, and has yet to
// commit there.
func (t *Positions) IsUndecided(group, topic []byte, id message.QueueID) bool {
	q, known := t.entry(group, topic, id)
	return known && q.offset < 0
}

// LeaveUndecided records that a queue had its messages before the group was there, so that
// StartsAtFirst stays false for it. It changes no offset. If the table is full or on a slave,
// nothing is recorded and the group gets those messages too.
func (t *Table) LeaveUndecided(by account.ID, group, topic Named, id message.QueueID) {
	t.Begin(by, group, topic, id, undecided)
}

// Begin stores the first entry of a group for a queue. It does nothing if there is an entry, if the
// table is full, or on a slave.
func (t *Table) Begin(by account.ID, group, topic Named, id message.QueueID, offset message.QueueOffset) {
	if t.log.Leads() {
		t.add(by, string(group.NameBytes()), string(topic.NameBytes()), id, offset, ifAbsent, group, topic)
	}
}
