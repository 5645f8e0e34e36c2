package processor

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"peregrine/broker/pop"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// resetOffset serves INVOKE_BROKER_TO_RESET_OFFSET (222; AdminBrokerProcessor.resetOffset). With
// useServerSideResetOffset, the broker stores the offsets and returns them to the group's next
// pulls. Otherwise, as in 4.x, it pushes them to the members, which commit them.
func (s *service) resetOffset(r *Request, h wire.ResetOffsetRequestHeader) wire.Reply {
	isWholeTopic := h.QueueID == nil || *h.QueueID < 0
	namesOffset := !isWholeTopic && h.Offset != nil && *h.Offset >= 0
	// An absent timestamp must not be taken for 0, which would make the group repeat all messages.
	if timestamp, _ := r.Cmd.GetExt("timestamp"); len(timestamp) == 0 && !namesOffset {
		return fieldMissing("timestamp")
	}
	if h.Group == offsets.TransactionGroup {
		return reservedOffsets
	}
	topic := s.Topics.Find(h.Topic)
	if topic == nil {
		return failure(wire.ResponseTopicNotExist, "Topic "+names.Quote(h.Topic)+" does not exist")
	}
	group := s.Groups.Find(h.Group)
	if group.LiteParent() == h.Topic {
		return s.resetLite(r, group, &h)
	}
	if isTooWide(topic.Config()) {
		return tooWide
	}
	isForwardAllowed := h.IsForce || s.Config.Get().UseServerSideResetOffset
	if group != nil && isWholeTopic && h.Timestamp < 0 && isForwardAllowed {
		if rejection := s.skipBacklogsRetries(r, group, h.Topic); rejection != nil {
			return rejection.Reply()
		}
	}
	// Some resets must be done by the broker even without useServerSideResetOffset. POP consumers
	// keep no offsets that they could reset. The consumers of a static topic would ignore offsets
	// for its physical queues. And a reset by the clients would ignore an explicit offset in the
	// request, and move all queues to the request's time.
	needsBroker := namesOffset || s.Pops.Active(h.Group, h.Topic) || topic.IsStatic()
	if !s.Config.Get().UseServerSideResetOffset && !needsBroker {
		return s.resetByClients(r, &h, topic.Config().WriteQueueNums)
	}
	if group == nil {
		return failure(wire.ResponseSubscriptionGroupNotExist, "Group "+names.Quote(h.Group)+" does not exist")
	}
	targets, search := map[int32]int64{}, timeSearch{by: r.Access.Account(), at: h.Timestamp}
	if !isWholeTopic {
		target, rejection := s.resetTarget(&h, *h.QueueID, &search)
		if rejection != nil {
			return rejection.Reply()
		}
		targets[*h.QueueID] = target
	} else {
		for id := range min(topic.Config().ReadQueueNums, topics.QueueNumsMax) {
			targets[id] = search.in(s.Store.LookupQueue([]byte(h.Topic), message.QueueID(id)))
		}
	}
	if err := search.err(); err != nil {
		return r.unreadable(err)
	}
	if len(targets) == 0 {
		return failure(wire.ResponseSystemError, "No queues to reset.")
	}
	body := wire.ResetOffsetBody{OffsetTable: make(map[wire.MessageQueue]int64, len(targets))}
	moved := make(map[message.QueueID]message.QueueOffset, len(targets))
	for id, target := range targets {
		moved[message.QueueID(id)] = message.QueueOffset(target)
		body.OffsetTable[s.messageQueue(h.Topic, id)] = target
	}
	if rejection := s.moveGroup(r, group, topic, moved); rejection != nil {
		return rejection.Reply()
	}
	s.Logger.Info("offsets reset by an administrator", "topic", h.Topic, "group", h.Group, "timestamp", h.Timestamp,
		"queues", len(targets), "remote", r.Remote)
	return success(nil, wire.EncodeBody(body))
}

// moveGroup makes a group continue at some offsets, whether it pulls or pops.
func (s *service) moveGroup(r *Request, group *groups.Group, topic *topics.Topic, to map[message.QueueID]message.QueueOffset) *wire.Error {
	before := pop.NewMark()
	if rejection := s.Offsets.Reset(r.adminAccount(), group.Name(), topic.Name(), to, group, topic); rejection != nil {
		return rejection
	}
	for id := range to {
		s.Fetch.WakeQueue(topic.Name(), id)
	}
	return s.Pops.Seek(group.Name(), topic.Name(), to, before)
}

// resetTarget returns the new offset of one queue: the explicit one if given, otherwise the one at
// the timestamp.
func (s *service) resetTarget(h *wire.ResetOffsetRequestHeader, id int32, search *timeSearch) (int64, *wire.Error) {
	q := s.Store.LookupQueue([]byte(h.Topic), message.QueueID(id))
	if h.Offset == nil || *h.Offset == -1 {
		return search.in(q), nil
	}
	lowest, highest := int64(0), int64(0)
	if q != nil {
		lowest, highest = int64(q.First()), int64(q.Max())
	}
	if *h.Offset < lowest || *h.Offset > highest+1 {
		return 0, wire.NewError(wire.ResponseSystemError, fmt.Sprintf("Target offset %d not in consume queue range [%d-%d]",
			*h.Offset, lowest, highest))
	}
	return *h.Offset, nil
}

// timeSearch looks up one time in several queues. It continues after an error, so that the tier
// fetches for all of them at once.
type timeSearch struct {
	by              account.ID
	at              int64
	failed, pending error
}

// in returns the offset of the first message stored at or after the time, or the end of the queue
// if the time is negative.
func (t *timeSearch) in(q *store.Queue) int64 {
	switch {
	case q == nil:
		return 0
	case t.at < 0:
		return int64(q.Max())
	}
	offset, err := q.FindTime(message.Millis(t.at), false)
	if store.Pending(err) != nil {
		store.ChargeFetch(err, t.by)
		t.pending = err // keep the fetch that started last
	} else if err != nil {
		t.failed = err
	}
	return int64(offset)
}

func (t *timeSearch) err() error { return cmp.Or(t.failed, t.pending) }

// resetByClients pushes the new offsets to each member (Broker2Client.resetOffset). Without
// isForce, offsets only move backwards.
func (s *service) resetByClients(r *Request, h *wire.ResetOffsetRequestHeader, queues int32) wire.Reply {
	table, search := make(map[wire.MessageQueue]int64), timeSearch{by: r.Access.Account(), at: h.Timestamp}
	for id := range min(queues, topics.QueueNumsMax) {
		committed, ok := s.Offsets.Query([]byte(h.Group), []byte(h.Topic), message.QueueID(id))
		if !ok {
			return failure(wire.ResponseSystemError, "THe consumer group <"+names.Quote(h.Group)+"> not exist")
		}
		target := search.in(s.Store.LookupQueue([]byte(h.Topic), message.QueueID(id)))
		if !h.IsForce {
			target = min(target, int64(committed))
		}
		table[s.messageQueue(h.Topic, id)] = target
	}
	if err := search.err(); err != nil {
		return r.unreadable(err)
	}
	members := s.Clients.Consumers(h.Group)
	if len(members) == 0 {
		return failure(wire.ResponseConsumerNotOnline, fmt.Sprintf(
			"Consumer not online, so can not reset offset, Group: %s Topic: %s Timestamp: %d", names.Quote(h.Group), h.Topic, h.Timestamp))
	}
	// Without this, a member that commits its new offset would look stale.
	for queue, target := range table {
		given := offsets.Pull{From: message.QueueOffset(target), Next: message.QueueOffset(target)}
		s.Pulled.Advance(r.Access.Account(), []byte(h.Group), []byte(h.Topic), message.QueueID(queue.QueueID), given)
	}
	header := wire.ResetOffsetRequestHeader{Topic: h.Topic, Group: h.Group, Timestamp: h.Timestamp, IsForce: h.IsForce}
	for i := range members {
		if members[i].Version < wire.VersionResetOffsetPush {
			return failure(wire.ResponseSystemError, fmt.Sprintf("the client does not support this feature. version=%d",
				members[i].Version))
		}
		s.Relay.Oneway(members[i].Peer, wire.RequestResetConsumerClientOffset, header, resetBody(&members[i], table))
	}
	s.Logger.Info("offsets reset by an administrator and pushed to clients",
		"topic", h.Topic, "group", h.Group, "timestamp", h.Timestamp, "members", len(members), "remote", r.Remote)
	return success(nil, wire.EncodeBody(wire.ResetOffsetBody{OffsetTable: table}))
}

func resetBody(c *clients.Client, table map[wire.MessageQueue]int64) []byte {
	if c.Language != wire.LanguageCPP {
		return wire.EncodeBody(wire.ResetOffsetBody{OffsetTable: table})
	}
	var list []wire.MessageQueueForC
	for mq, offset := range table {
		list = append(list, wire.MessageQueueForC{BrokerName: mq.BrokerName, Offset: offset, QueueID: mq.QueueID, Topic: mq.Topic})
	}
	return wire.EncodeBody(wire.ResetOffsetBodyForC{OffsetTable: list})
}

// cloneOffset serves CLONE_GROUP_OFFSET (314; AdminBrokerProcessor.cloneGroupOffset). It copies one
// group's offsets to another. Unless offline is set, it skips topics that an online source group
// does not subscribe to.
func (s *service) cloneOffset(r *Request, h wire.CloneGroupOffsetRequestHeader) wire.Reply {
	if h.DestGroup == offsets.TransactionGroup {
		return reservedOffsets
	}
	if rejection := s.Groups.CheckReference(h.DestGroup); rejection != nil {
		return rejection.Reply()
	}
	if s.Groups.Find(h.SrcGroup).LiteParent() != "" {
		return failure(wire.ResponseInvalidParameter, "the offsets of a lite group cannot be cloned; reset the other group to a time")
	}
	cloned := []string{h.Topic}
	if h.Topic == "" {
		cloned = s.Offsets.TopicsOf(h.SrcGroup)
	}
	cloned = slices.DeleteFunc(cloned, func(name string) bool {
		return s.Topics.Find(name) == nil || (!h.Offline && s.shownTo(h.SrcGroup, name) == nil)
	})
	before := pop.NewMark()
	if rejection := s.Offsets.Clone(r.adminAccount(), h.SrcGroup, h.DestGroup, cloned...); rejection != nil {
		return rejection.Reply()
	}
	for _, name := range cloned {
		copied := s.Offsets.Of(h.SrcGroup, name)
		// A negative offset means that the group has no offset in the queue.
		maps.DeleteFunc(copied, func(_ message.QueueID, offset message.QueueOffset) bool { return offset < 0 })
		if rejection := s.Pops.Seek(h.DestGroup, name, copied, before); rejection != nil {
			return rejection.Reply()
		}
	}
	s.Logger.Info("offsets cloned by an administrator", "from", names.Quote(h.SrcGroup), "to", names.Quote(h.DestGroup),
		"topic", names.Quote(h.Topic), "remote", r.Remote)
	return success(nil, nil)
}
