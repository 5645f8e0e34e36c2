package offsets

import (
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// RestoreGroup has the progress of a topic that comes back from a backup. No such group exists. As
// with MarksGroup, the values are replicated, saved and deleted with the topic like any offsets.
// They stay after the restore, so that repeating the command stores nothing twice.
const RestoreGroup = "CID_RMQ_SYS_RESTORE"

// The values take the highest queue ids, so that they do not pass for offsets in a real queue.
const (
	momentSlot message.QueueID = QueueIDMax - iota
	totalSlot
	positionSlot
)

// Restore is the progress of a restore; see wire.RestoreTopicRequestHeader.
type Restore struct{ Moment, Total, Position int64 }

// RestoreOf returns the progress of a topic's restore, and whether a restore has begun.
func (t *Table) RestoreOf(topic string) (_ Restore, hasBegun bool) {
	slots := t.Of(RestoreGroup, topic)
	return Restore{int64(slots[momentSlot]), int64(slots[totalSlot]), int64(slots[positionSlot])}, len(slots) > 0
}

// SetRestore stores the progress, and returns when it is durable, with all earlier records.
func (t *Table) SetRestore(by account.ID, topic Named, r Restore) *wire.Error {
	slots := map[message.QueueID]message.QueueOffset{momentSlot: message.QueueOffset(r.Moment), totalSlot: message.QueueOffset(r.Total),
		positionSlot: message.QueueOffset(r.Position)}
	return t.Assign(by, RestoreGroup, string(topic.NameBytes()), slots, topic)
}
