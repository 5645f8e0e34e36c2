package processor

import (
	"math"
	"strconv"
	"strings"

	"peregrine/broker/fetch"
	"peregrine/broker/state/statelog"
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

var errOffsetNeedsMaster = wire.NewError(wire.ResponseServiceNotAvailable,
	"this broker has no offset for the group, and reaches no master that could tell whether the group is new; try again")

// queryOffset serves QUERY_CONSUMER_OFFSET (14). Without a stored offset, a group that is not new
// gets the queue's first offset. A new group gets 0 if the queue still starts at 0 and that message
// counts as in memory, regardless of consumeFromWhere. Otherwise it gets QUERY_NOT_FOUND and the
// client decides (ConsumerManageProcessor.queryConsumerOffset).
//
// A slave that cannot reach its master answers from its own table, which is as old as its last
// contact or, after a restart, as its last saved file. The consumer then repeats messages.
func (s *service) queryOffset(r *Request, h wire.QueryConsumerOffsetRequestHeader) wire.Reply {
	if err := s.toPhysical(r, h.Topic, &h.QueueID); err != nil {
		return err.Reply()
	}
	group, topic := []byte(h.ConsumerGroup), []byte(h.Topic)
	id := message.QueueID(h.QueueID)
	if offset, ok := s.Offsets.Query(group, topic, id); ok {
		return success(wire.OffsetResponseHeader{Offset: int64(offset)}, s.marksBody(&h, offset))
	}
	logStart := func(start, reason string) {
		s.Logger.Debug("group has no offset", "start", start, "reason", reason, "group", names.Quote(h.ConsumerGroup),
			"topic", names.Quote(h.Topic), "queue", h.QueueID)
	}
	if h.SetZeroIfNotFound != nil && !*h.SetZeroIfNotFound {
		logStart("consumeFromWhere", "setZeroIfNotFound is false")
		return wire.Reply{Code: wire.ResponseQueryNotFound, Remark: "Not found, do not set to zero, maybe this group boot first",
			Header: noFields{}}
	}
	q := s.Store.LookupQueue(topic, id)
	if q != nil && s.Offsets.StartsAtFirst(group, topic, id) {
		logStart("first", "the group has an offset in another queue of the topic")
		return success(wire.OffsetResponseHeader{Offset: int64(q.First())}, nil)
	}
	s.noteHistory(r.adminAccount(), h.ConsumerGroup, h.Topic)
	if s.beginsInMemory(q) {
		logStart("0", "offset 0 of the queue is in memory or not written yet")
		return success(wire.OffsetResponseHeader{}, nil)
	}
	// Only the master knows that a group is new. A slave may have missed the group's commits, and
	// after QUERY_NOT_FOUND the consumer would start at the end of the queue and skip its backlog.
	if !s.Replication.IsMaster() {
		return errOffsetNeedsMaster.Reply()
	}
	logStart("consumeFromWhere", "offset 0 of the queue has expired or is no longer in memory")
	return wire.Reply{Code: wire.ResponseQueryNotFound, Remark: "Not found, V3_0_6_SNAPSHOT maybe this group consumer boot first",
		Header: noFields{}}
}

// noteHistory records which queues of a topic are old when a group asks for its first offset there.
func (s *service) noteHistory(by account.ID, group, topic string) {
	t := s.Topics.Find(topic)
	g := s.Groups.Find(group)
	isUnknown := t == nil || g == nil
	if isUnknown || group == offsets.TransactionGroup || len(s.Offsets.Of(group, topic)) > 0 {
		return
	}

	// Mark the old queues, so that they are not later mistaken for queues that were added after the
	// group had begun.
	queues := t.Config().ReadQueueNums
	for _, q := range s.Store.QueuesOf(topic) {
		if int32(q.ID()) < queues && !s.beginsInMemory(q) {
			s.Offsets.LeaveUndecided(by, g, t, q.ID())
		}
	}
}

// beginsInMemory reports whether offset 0 of the queue exists and is within the memory window, or
// is still to be written. Apache RocketMQ 5.5.0 excludes the latter; the client then asks for the
// end of the queue and misses what was sent in between.
func (s *service) beginsInMemory(q *store.Queue) bool {
	if q == nil || q.Max() == 0 {
		return true
	}
	if q.Min() > 0 {
		return false
	}
	unit, err := q.FirstUnit()
	hasRecord := err == nil && (!unit.Hidden() || unit.IsInner())
	return hasRecord && int64(s.Store.Wrote()-unit.Phy) <= s.Fetch.MemoryWindow()
}

// predatesReset reports whether a commit comes from a client that does not know of an offset reset,
// and would undo it. The broker tells only one member of a reset. An earlier owner of the queue may
// commit its old position much later, when its listener has finished.
func (s *service) predatesReset(from clients.ConnID, group *groups.Group, topic *topics.Topic, id message.QueueID) bool {
	if s.Offsets.ResetPending(group.NameBytes(), topic.NameBytes(), id) {
		return true
	}
	reader, resetClient, _ := s.Pulled.Reader(group.NameBytes(), topic.NameBytes(), id)
	if resetClient == 0 {
		return false
	}
	// The client that was told may have connected again. If it was giving up the queue at that
	// moment, it has ignored the response, and now commits its old position.
	client := s.Clients.ClientKey(group.Name(), from)
	wasTold := reader == uint32(from) || client == resetClient
	hasFollowed := wasTold && !s.Pulled.EndsWithReset(group.NameBytes(), topic.NameBytes(), id)
	return !hasFollowed && client != clients.NoMember // an administrator's tool is no member
}

// isStaleCommit reports whether a consumer commits a position from before its queue became shorter.
// An administrator's tool may commit any offset. A consumer that has just connected again is no
// member yet either, and only its client tells it from a tool.
func (s *service) isStaleCommit(r *Request, group *groups.Group, topic *topics.Topic, h *wire.UpdateConsumerOffsetRequestHeader) bool {
	online := s.Clients.LookupGroup(group.NameBytes())
	_, isMember := online.InterestOf(r.Conn)
	if !isMember && r.Cmd.MayCommitForTool() {
		return false
	}
	isPush := online == nil || online.Settings().ConsumeType != wire.ConsumeActively
	id := message.QueueID(h.QueueID)
	_, isStale := s.Fetch.IsStale(&fetch.Position{Account: r.Access.Account(), Group: group, Topic: topic, ID: id,
		Offset: message.QueueOffset(h.CommitOffset), IsPush: isPush, Conn: r.Conn, Seeks: r.Seeks})
	// A consumer that was sent back goes on committing its old position for some seconds.
	return isStale || s.Pulled.EndsWithReset(group.NameBytes(), topic.NameBytes(), id)
}

// updateOffset serves UPDATE_CONSUMER_OFFSET (15). The offset may move backwards.
func (s *service) updateOffset(r *Request) wire.Reply {
	var h wire.UpdateConsumerOffsetRequestHeader
	err := wire.DecodeHeader(r.Cmd, &h)
	field, absent := missing(err)
	lacksPosition := absent && (field == "queueId" || field == "commitOffset")
	if err != nil && !lacksPosition {
		return wire.ReplyOf(err)
	}
	reply := func(code wire.ResponseCode, remark string) wire.Reply {
		return wire.Reply{Code: code, Remark: remark, Header: noFields{}}
	}
	group, topic := s.Groups.Find(h.ConsumerGroup), s.Topics.Find(h.Topic)
	switch {
	case h.ConsumerGroup == offsets.TransactionGroup:
		return reservedOffsets
	case !s.Replication.IsMaster() && !s.Offsets.TakesSlaveCommits():
		return statelog.ErrNotMaster.Reply()
	case group == nil:
		return reply(wire.ResponseSubscriptionGroupNotExist, "Group "+names.Quote(h.ConsumerGroup)+" not exist!")
	case topic == nil:
		return reply(wire.ResponseTopicNotExist, "Topic "+names.Quote(h.Topic)+" not exist!")
	case absent && field == "queueId":
		return reply(wire.ResponseInvalidParameter, "QueueId is null, topic is "+h.Topic)
	case absent:
		return reply(wire.ResponseInvalidParameter, "Offset is null, topic is "+h.Topic)
	case h.CommitOffset == wire.OffsetUnavailable:
		// The C++ client remembers the result of its last query, and may commit that result.
		// Storing a negative offset would erase the group's real offset.
		return reply(wire.ResponseSuccess, "")
	}
	if err := s.toPhysical(r, h.Topic, &h.QueueID); err != nil {
		return err.Reply()
	}
	if s.predatesReset(r.Conn, group, topic, message.QueueID(h.QueueID)) {
		return reply(wire.ResponseSuccess, "Offset has been previously reset")
	}
	if s.isStaleCommit(r, group, topic, &h) {
		s.Logger.Warn("rejected a consumer offset that may be from before its queue became shorter", "group", group.Name(),
			"topic", topic.Name(), "queue", h.QueueID, "offset", h.CommitOffset, "remote", r.Remote)
		return reply(wire.ResponseSystemError, "the offset is not stored, because this broker has not given it to the group, "+
			`and it may be from before the queue became shorter; to move the group, use "peregrine group seek"`)
	}
	// Use adminAccount, which holds a Super user to no share. A slave passes on the commits of all
	// tenants as one Super user.
	by := r.adminAccount()
	if !s.Offsets.CommitForClient(by, group, topic, message.QueueID(h.QueueID), message.QueueOffset(h.CommitOffset)) {
		rejection := wire.NewError(wire.ResponseInvalidParameter,
			"the consumer offset is not stored: queue id out of range, or too many offsets")
		if h.QueueID >= 0 && h.QueueID <= offsets.QueueIDMax {
			rejection = offsets.Rejection(by, rejection)
		}
		return reply(rejection.Code, rejection.Remark)
	}
	if r.Cmd.IsOneway() {
		// The client does not wait for the response, so there is no need to wait in Settle.
		return reply(wire.ResponseSuccess, "")
	}
	if rejection := s.Offsets.Settle(); rejection != nil {
		return reply(rejection.Code, rejection.Remark)
	}
	return reply(wire.ResponseSuccess, "")
}

var reservedOffsets = failure(wire.ResponseNoPermission,
	"the offsets of "+offsets.TransactionGroup+" record which transactions are open; only the broker changes them")

// allOffsets serves GET_ALL_CONSUMER_OFFSET (43).
func (s *service) allOffsets(_ *Request, h wire.GetAllConsumerOffsetRequestHeader) wire.Reply {
	if h.LightParts > 0 {
		return success(nil, s.Offsets.LightPart(h.LightPart, h.LightParts))
	}
	return success(nil, s.Offsets.Body())
}

// correctionOffsets serves QUERY_CORRECTION_OFFSET (308; AdminBrokerProcessor). For each queue it
// returns the lowest unexpired offset of the groups not in filterGroups, or the largest int64 if
// compareGroup lags further. Apache RocketMQ also deletes all offsets of the filtered groups; here
// the query changes nothing.
func (s *service) correctionOffsets(_ *Request, h wire.QueryCorrectionOffsetHeader) wire.Reply {
	pairs := map[string]offsets.Pair{}
	for _, p := range s.Offsets.PairsOf(h.Topic) {
		pairs[p.Group] = p
	}
	compared, known := pairs[h.CompareGroup]
	for group := range strings.SplitSeq(h.FilterGroups, ",") {
		delete(pairs, group)
	}
	lowest, topic := map[int32]int64{}, []byte(h.Topic)
	for _, p := range pairs {
		p.Each(func(id message.QueueID, offset message.QueueOffset) {
			q := s.Store.LookupQueue(topic, id)
			low, found := lowest[int32(id)]
			isRetained := q == nil || offset >= q.First()
			isLowest := !found || int64(offset) < low
			if isRetained && isLowest {
				lowest[int32(id)] = int64(offset)
			}
		})
	}
	if known {
		compared.Each(func(id message.QueueID, offset message.QueueOffset) {
			if lowest[int32(id)] > int64(offset) {
				lowest[int32(id)] = math.MaxInt64
			}
		})
	}
	return success(nil, wire.EncodeBody(struct {
		CorrectionOffsets map[int32]int64 `json:"correctionOffsets"`
	}{lowest}))
}

// allDelayOffsets serves GET_ALL_DELAY_OFFSET (45). It returns the content of delayOffset.json,
// which Apache slaves fetch.
func (s *service) allDelayOffsets(*Request) wire.Reply { return success(nil, s.Delays.Body()) }

// maxOffset serves GET_MAX_OFFSET (30).
func (s *service) maxOffset(r *Request, h wire.GetMaxOffsetRequestHeader) wire.Reply {
	return s.queueBound(r, h.Topic, h.QueueID, (*store.Queue).Max)
}

// minOffset serves GET_MIN_OFFSET (31).
func (s *service) minOffset(r *Request, h wire.TopicQueueRequestHeader) wire.Reply {
	return s.queueBound(r, h.Topic, h.QueueID, (*store.Queue).First)
}

// queueBound responds with the offset of one end of a queue, or with 0 if there is no such queue.
func (s *service) queueBound(r *Request, topic string, id int32, bound func(*store.Queue) message.QueueOffset) wire.Reply {
	if err := s.toPhysical(r, topic, &id); err != nil {
		return err.Reply()
	}
	offset := int64(0)
	if q := s.Store.LookupQueue([]byte(topic), message.QueueID(id)); q != nil {
		offset = int64(bound(q))
		r.Seeks.Note(q, message.QueueOffset(offset))
	}
	return queueResponse(topic, id, wire.OffsetResponseHeader{Offset: offset})
}

// earliestStoreTime serves GET_EARLIEST_MSG_STORETIME (32): −1 when there is no message.
func (s *service) earliestStoreTime(r *Request, h wire.TopicQueueRequestHeader) wire.Reply {
	if err := s.toPhysical(r, h.Topic, &h.QueueID); err != nil {
		return err.Reply()
	}
	stored := message.Millis(-1)
	if q := s.Store.LookupQueue([]byte(h.Topic), message.QueueID(h.QueueID)); q != nil {
		stored, _ = q.StoreTimeAt(q.First())
	}
	return queueResponse(h.Topic, h.QueueID, wire.GetEarliestMsgStoretimeResponseHeader{Timestamp: int64(stored)})
}

// searchOffset serves SEARCH_OFFSET_BY_TIMESTAMP (29).
func (s *service) searchOffset(r *Request, h wire.SearchOffsetRequestHeader) wire.Reply {
	if err := s.toPhysical(r, h.Topic, &h.QueueID); err != nil {
		return err.Reply()
	}
	offset := message.QueueOffset(0)
	q := s.Store.LookupQueue([]byte(h.Topic), message.QueueID(h.QueueID))
	if h.LiteTopic != "" {
		q = s.Lite.Queue(h.Topic, h.LiteTopic)
	}
	if q != nil {
		upper := h.BoundaryType != nil && strings.EqualFold(*h.BoundaryType, "UPPER")
		var err error
		if offset, err = q.FindTime(message.Millis(h.Timestamp), upper); err != nil {
			return r.unreadable(err)
		}
		t := s.Topics.Find(h.Topic)
		isBatched := t != nil && t.Kind() == topics.Batched
		if isBatched && offset == q.Max() && offset > q.First() {
			offset = q.BatchStart(offset - 1) // BatchConsumeQueue.getOffsetInQueueByTime never returns the end
		}
		r.Seeks.Note(q, offset)
	}
	return queueResponse(h.Topic, h.QueueID, wire.OffsetResponseHeader{Offset: int64(offset)})
}

// queueResponse returns a successful response about a queue. Apache RocketMQ succeeds even for an
// invalid topic or queue id; the remark points that out.
func queueResponse(topic string, id int32, header any) wire.Reply {
	reply := success(header, nil)
	switch {
	case topic == "":
		reply.Remark = "topic is empty"
	case id < 0:
		reply.Remark = "queueId is negative: " + strconv.Itoa(int(id))
	}
	return reply
}
