package processor

import (
	"fmt"

	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

// unblockQueue serves UNBLOCK_QUEUE. The dead letter is stored before the group moves, in the same
// log. So a crash in between can lead to a second letter, but never loses the message.
func (s *service) unblockQueue(r *Request, h wire.UnblockQueueRequestHeader) wire.Reply {
	if s.Topics.Retirement() == wire.Retired {
		return topics.ErrRetired.Reply()
	}
	// The operator may have taken minutes to confirm. If the group has gone on meanwhile, moving it
	// would make it repeat messages.
	group, topic := s.Groups.Find(h.Group), s.Topics.Find(h.Topic)
	if group == nil || topic == nil || !s.Monitor.Blocks(h.Group, h.Topic, h.QueueID, h.Offset) {
		return failure(wire.ResponseQueryNotFound, "the message does not block the group")
	}
	var v message.View
	place := wire.RedeliverRequestHeader{Topic: h.Topic, QueueID: h.QueueID, Offset: h.Offset, MsgID: h.MsgID}
	if err := s.Redelivery.Read(&place, &v); err != nil {
		return r.rejectedOrUnreadable(err)
	}
	r.Access.Note(fmt.Sprintf("queue=%d offset=%d", h.QueueID, h.Offset))
	if err := s.Redelivery.StoreBlocker(r.Access.Account(), group, &v); err != nil {
		return wire.ReplyOf(err)
	}

	id, next := message.QueueID(h.QueueID), message.QueueOffset(h.Offset)+1
	if committed, _ := s.Offsets.Query(group.NameBytes(), topic.NameBytes(), id); committed >= next {
		return success(nil, nil) // a member has finished the message while the letter was synced
	}
	rejection := s.moveGroup(r, group, topic, map[message.QueueID]message.QueueOffset{id: next})
	if rejection == nil {
		s.pushResetIfUnheard(&h, next)
	}
	return s.replyToChange(r, rejection, "blocking message moved to the dead letters by an administrator", "group", h.Group,
		"topic", h.Topic, "queue", h.QueueID, "offset", h.Offset)
}

// pushResetIfUnheard sends the new offset of a queue to the members if they have stopped pulling
// it. A reset normally reaches a member in the response to a pull. But a member does not pull while
// its buffer is full of the messages behind the blocking message.
func (s *service) pushResetIfUnheard(h *wire.UnblockQueueRequestHeader, next message.QueueOffset) {
	group, topic := []byte(h.Group), []byte(h.Topic)
	id := message.QueueID(h.QueueID)
	pulled, hasPulled := s.Pulled.Query(group, topic, id)
	q := s.Store.LookupQueue(topic, id)
	hasStopped := hasPulled && q != nil && pulled < q.Max()
	if !hasStopped || !s.Offsets.ResetPending(group, topic, id) || s.Pops.Active(h.Group, h.Topic) {
		return
	}
	header := wire.ResetOffsetRequestHeader{Topic: h.Topic, Group: h.Group, IsForce: true}
	table := map[wire.MessageQueue]int64{s.messageQueue(h.Topic, h.QueueID): int64(next)}
	for _, member := range s.Clients.Consumers(h.Group) {
		if member.Version >= wire.VersionResetOffsetPush {
			s.Relay.Oneway(member.Peer, wire.RequestResetConsumerClientOffset, header, resetBody(&member, table))
		}
	}
}
