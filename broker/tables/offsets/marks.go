package offsets

import (
	"cmp"
	"fmt"

	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// The offset of wire.RedriveGroup says up to where a group's dead letters are handled. It cannot
// pass a letter that is still pending, so a later letter that an operator redrives or skips gets a
// mark instead. Brokers store dead letters only in queue 0, so only that queue has marks.
//
// The marks are kept as the offsets of MarksGroup in the dead letter topic. So they are replicated,
// saved, charged and deleted with the topic like any offsets. Each mark takes a slot, which is a
// queue id from 1 on, and its value is the offset after the letter. A slot is free again once the
// offset of wire.RedriveGroup has reached that value.

// MarksGroup has the marks of handled dead letters. No such group exists.
const MarksGroup = "CID_RMQ_SYS_DLQ_MARKS"

var errMarksFull = wire.NewError(wire.ResponseSystemError, fmt.Sprintf(
	"%d dead letters are already handled ahead of an older pending letter; redrive or skip the oldest letters first", QueueIDMax))

// QueueOf returns the queue to which an offset of a group refers. That is id, except for a mark.
func QueueOf(group string, id message.QueueID) message.QueueID {
	if group == MarksGroup {
		return 0
	}
	return id
}

// Marked returns the offsets of the marked letters of a dead letter topic from an offset on, in no
// particular order.
func (t *Table) Marked(topic string, from message.QueueOffset) (letters []message.QueueOffset) {
	t.eachMark(topic, func(_ message.QueueID, after message.QueueOffset) {
		if after > from {
			letters = append(letters, after-1)
		}
	})
	return letters
}

func (t *Table) eachMark(topic string, yield func(slot message.QueueID, after message.QueueOffset)) {
	for _, p := range t.PairsOf(topic) {
		if p.Group == MarksGroup {
			p.Each(yield)
		}
	}
}

// Mark records that the letter at an offset of a dead letter topic is handled, and returns when
// that is durable. The letters before the offset first need no marks any more.
func (t *Table) Mark(by account.ID, topic Named, letter, first message.QueueOffset) *wire.Error {
	name := string(topic.NameBytes())
	return t.log.ChangeFor(by, func() ([]statelog.Entry, *wire.Error) {
		if AnyDeleted(topic) {
			return nil, errDeleted
		}
		var own, free, last message.QueueID
		t.eachMark(name, func(slot message.QueueID, after message.QueueOffset) {
			last = slot
			if after == letter+1 {
				own = slot
			} else if after <= first {
				free = slot
			}
		})
		slot := cmp.Or(own, free, last+1)
		if slot > QueueIDMax {
			return nil, errMarksFull
		}
		return t.plan(by, MarksGroup, map[string][]queueValue{name: {{id: slot, offset: letter + 1}}})
	})
}
