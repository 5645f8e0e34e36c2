package processor

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"

	"peregrine/broker/delay"
	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Retries counts CONSUMER_SEND_MSG_BACK requests.
type Retries struct {
	SentBack    atomic.Uint64 // including dead letters
	DeadLetters atomic.Uint64 // those that went to a dead letter queue
}

// retryLevelFirst is the delay level of the first retry; each further one has the next level (10 s,
// 30 s, 1 min …).
const retryLevelFirst = 3

var (
	nameRetryTopic      = []byte(message.PropertyRetryTopic)
	nameOriginMessageID = []byte(message.PropertyOriginMessageID)
	nameWait            = []byte(message.PropertyWait)
	nameDelay           = []byte(message.PropertyDelay)
	textFalse           = []byte("false")
)

// sendBack serves CONSUMER_SEND_MSG_BACK (36; AbstractSendMessageProcessor.consumerSendMsgBack). A
// message that a consumer failed to process is stored again, in the group's retry topic after a
// delay or in its dead letter queue. Like Apache RocketMQ it sets WAIT=false, but its response
// waits for all that a send waits for.
func (s *service) sendBack(r *Request, h wire.ConsumerSendMsgBackRequestHeader) wire.Reply {
	// A read-only broker rejects a send-back, and the client then sends the message to another
	// broker. But a client that ignores rejections would lose the message, so its send-back is
	// accepted.
	isReadOnly := int32(s.Config.Get().BrokerPermission)&topics.PermWrite == 0
	misreading := r.Cmd.Misreading()
	group := s.Groups.Peek(h.Group)
	switch {
	case group == nil:
		return noSendBackGroup(h.Group)
	case s.Topics.Retirement() == wire.Retired:
		return topics.ErrRetired.Reply()
	case isReadOnly && misreading == wire.MisreadsNothing:
		return failure(wire.ResponseNoPermission, "the broker["+s.Config.Get().BrokerIP1+"] sending message is forbidden")
	}
	config := group.Config()
	if config.RetryQueueNums <= 0 {
		return success(nil, nil)
	}
	if topic := s.Topics.Find(wire.RetryPrefix + h.Group); topic != nil && topic.Config().Perm&topics.PermWrite == 0 {
		return forNow(misreading, failure(wire.ResponseNoPermission, "the topic["+topic.Name()+"] sending message is forbidden"))
	}

	var v message.View
	if rejected := s.readSentBack(r, &h, &v); rejected != nil {
		return *rejected
	}

	// Only now is anything created, so that a rejected request leaves no topic or group behind.
	m, rejection := s.copyOfSentBack(r, &h, config, &v)
	if rejection != nil {
		return forNow(misreading, rejection.Reply())
	}

	// Check again that the group exists. A deletion removes the group before its topics, so
	// copyOfSentBack may just have recreated the retry topic of a deleted group. Store nothing
	// there.
	if s.Groups.Peek(h.Group) == nil {
		return noSendBackGroup(h.Group)
	}
	m.Account = r.Access.Account()
	m.Purpose = account.SentBack
	m.Settles = true

	err := s.Produce.Send(&m, false)
	r.Delay = s.Produce.Delay(m.Account)
	if errors.Is(m.Err, store.ErrQueueGone) {
		// The retry topic was deleted meanwhile. Report success, as if the send-back had come just
		// before the deletion.
		return success(nil, nil)
	} else if err != nil {
		return forNow(misreading, wire.ReplyOf(sendBackFailed(err)))
	}
	s.countSentBack(&v, h.Group, bytes.HasPrefix(m.Topic, []byte(wire.DLQPrefix)))

	// After the response the consumer moves on, so a failover or a power cut that lost the retry
	// would lose the message. Apache RocketMQ never waits here.
	end := m.PhyOffset + message.PhyOffset(m.Size())
	return s.respondAfter(r, func() wire.Reply {
		if err := s.Produce.Await(end); err != nil {
			return forNow(misreading, wire.ReplyOf(sendBackFailed(err)))
		}
		return success(nil, nil)
	})
}

// forNow returns a rejection of a send-back that may succeed later. A client that would take it for
// a success gets a code for which the response is withheld; see wire.Misreading.
func forNow(misreading wire.Misreading, rejection wire.Reply) wire.Reply {
	rejection.Code = misreading.ForNow(rejection.Code)
	return rejection
}

// copyOfSentBack returns the retry or the dead letter for v, and creates its topic.
func (s *service) copyOfSentBack(
	r *Request, h *wire.ConsumerSendMsgBackRequestHeader, config *wire.SubscriptionGroupConfig, v *message.View,
) (m store.Message, _ *wire.Error) {
	by := r.Access.Account()
	ordered := s.Topics.IsOrder(wire.RetryPrefix + h.Group)
	topic, rejection := s.Topics.CreateRetryTopic(by, h.Group, config.RetryQueueNums, ordered, h.UnitMode)
	if rejection != nil {
		return m, notCreated(wire.RetryPrefix+names.Quote(h.Group), rejection)
	}
	group := s.Groups.LookupOrCreate(by, h.Group) // nil if it has just been deleted

	retriesMax := config.RetryMaxTimes
	if h.MaxReconsumeTimes != nil && r.Cmd.Version >= wire.VersionMaxReconsume {
		retriesMax = *h.MaxReconsumeTimes
	}
	if v.ReconsumeTimes < retriesMax && h.DelayLevel >= 0 {
		queueID := message.QueueID(s.Store.IntN(int(max(1, min(config.RetryQueueNums, topic.Config().ReadQueueNums)))))
		m = s.retryOf(v, topic, queueID, cmp.Or(h.DelayLevel, retryLevelFirst+v.ReconsumeTimes))
		if len(m.Properties) <= message.PropertiesBytesMax {
			// Give the group an offset in this retry queue if it has none. The consumer may leave
			// before it has ever read the queue, and the retry must still count as lag.
			if group != nil {
				s.Offsets.CommitIfNone(by, group, topic, queueID)
			}
			return m, nil
		}
		// The properties of a retry do not fit. That can happen because Apache RocketMQ lets a
		// producer use all the room for properties. Fall through to a dead letter.
		s.Logger.Warn("a message has no room for the properties of a retry; storing a dead letter", "group", h.Group,
			"position", int64(v.PhyOffset))
	}

	if topic, rejection = s.Topics.CreateDeadLetterTopic(by, h.Group); rejection != nil {
		return m, notCreated(wire.DLQPrefix+names.Quote(h.Group), rejection)
	}
	m = s.retryOf(v, topic, 0, 0)
	if len(m.Properties) > message.PropertiesBytesMax {
		// The added properties do not fit in a dead letter either, so store the message with its
		// own properties. Remove those that name the message's origin: a producer can forge them,
		// and they would normally have been replaced.
		m.Properties = message.AppendPropertiesWithout(nil, v.Properties,
			message.PropertyOriginGroup, message.PropertyRetryTopic, message.PropertyDLQOriginTopic)
	}
	return m, nil
}

func noSendBackGroup(group string) wire.Reply {
	return failure(wire.ResponseSubscriptionGroupNotExist, "subscription group not exist, "+names.Quote(group)+" "+topics.Hint)
}

// readSentBack reads the message that h names into v. It returns the response if the request must
// be rejected, and otherwise nil.
func (s *service) readSentBack(r *Request, h *wire.ConsumerSendMsgBackRequestHeader, v *message.View) *wire.Reply {
	if _, err := s.readMessage(message.PhyOffset(h.Offset), v); err != nil {
		if r.awaits(err) {
			return new(forNow(r.Cmd.Misreading(), r.unreadable(err)))
		}
		remark := "look message by offset failed, " + strconv.FormatInt(h.Offset, 10)
		if !errors.Is(err, store.ErrNoRecord) && !errors.Is(err, store.ErrOutOfRange) {
			s.Logger.Error("reading a sent-back message failed", "position", h.Offset, "err", err)
			return new(forNow(r.Cmd.Misreading(), failure(wire.ResponseSystemError, remark+": "+err.Error())))
		}
		return new(failure(wire.ResponseSystemError, remark))
	}

	// The client chooses the offset, so the record may belong to a topic that it must not read.
	// That includes the system topics, whose messages are not due yet or were never committed.
	if err := r.Access.Authorize(acl.Record(v)); err != nil {
		return new(err.Reply())
	}
	// After this error, clients send the one failed message to the retry topic themselves.
	if v.IsBatch() {
		return new(failure(wire.ResponseSystemError, "the offset holds a batch record, "+
			"so it does not say which message of the batch is to be retried"))
	}
	// After this error too, clients send their own copy to the retry topic, so the right message is
	// retried.
	if !s.isNamedBy(v, h) {
		return new(failure(wire.ResponseSystemError, "the offset holds another message than the one that originMsgId and originTopic name"))
	}
	return nil
}

// countSentBack counts a retry or a dead letter for the topic to which v was first sent.
func (s *service) countSentBack(v *message.View, group string, dead bool) {
	s.Retries.SentBack.Add(1)
	origin, retried := message.GetProperty(v.Properties, message.PropertyRetryTopic)
	// A producer can set RETRY_TOPIC to anything, so use it only if it names an existing topic.
	if !retried || s.Topics.Lookup(origin) == nil {
		origin = v.Topic
	}
	key := []byte(string(origin) + "@" + group)
	s.Stats.Add(stats.SendBackNums, key, 1)
	if dead {
		s.Stats.Add(stats.DeadLetterNums, key, 1)
		s.Retries.DeadLetters.Add(1)
	}
}

// isNamedBy reports whether v can be the message that h means. Most clients send its UNIQ_KEY, some
// its offset message id, and old ones neither an id nor a topic.
func (s *service) isNamedBy(v *message.View, h *wire.ConsumerSendMsgBackRequestHeader) bool {
	if v.HasUniqKey(h.OriginMsgID) {
		return true
	}

	// A consumer that reads from an archive gets the record's position in the archive as its
	// offset. A different record at that offset of the log would have the same offset message id,
	// and may well have the same topic. So for a topic with an archive, only UNIQ_KEY identifies
	// the message.
	if slices.ContainsFunc(s.Store.QueuesOf(h.OriginTopic), (*store.Queue).HasArchive) {
		return false
	}
	// NewLife.RocketMQ, a client for .NET, builds the id from the producer's address. That tells
	// the record from another at the same offset just as well.
	idOfProducer := message.AppendOffsetMsgID(nil, v.BornHost, v.PhyOffset)
	matchesID := h.OriginMsgID == "" || v.HasOffsetMsgID(h.OriginMsgID) || strings.EqualFold(h.OriginMsgID, string(idOfProducer))
	return matchesID && (h.OriginTopic == "" || v.IsOfTopic(h.OriginTopic))
}

// sendBackFailed maps a store failure to SYSTEM_ERROR, on which clients resend the message
// themselves. SYSTEM_BUSY is kept for flow control.
func sendBackFailed(err error) error {
	if rejection, ok := errors.AsType[*wire.Error](err); ok && rejection.Code != wire.ResponseSystemBusy {
		return wire.NewError(wire.ResponseSystemError, rejection.Remark)
	}
	return err
}

// retryOf returns a copy of v addressed to topic and queueID, by way of the schedule topic if level
// is above 0. The result aliases v.
func (s *service) retryOf(v *message.View, topic *topics.Topic, queueID message.QueueID, level int32) store.Message {
	m := store.Message{Record: v.Record()}
	var p message.PropertyMap
	p.Parse(v.Properties)
	if s.Config.Get().HasPolicies() {
		p.Set(nameRetryTopic, topics.SourceOf(v))
		// This property too would make the copy pass for a POP retry; see ORIGIN_GROUP below.
		p.Delete(message.PropertyFirstPopTime)
	} else if p.Get(message.PropertyRetryTopic) == nil {
		p.Set(nameRetryTopic, v.Topic)
	}
	if origin := p.Get(message.PropertyOriginMessageID); len(bytes.TrimSpace(origin)) == 0 {
		p.Set(nameOriginMessageID, message.AppendOffsetMsgID(nil, v.StoreHost, v.PhyOffset))
	}
	// With ORIGIN_GROUP, the copy would pass for a POP retry of the group that the property names.
	p.Delete(message.PropertyOriginGroup)
	p.Set(nameWait, textFalse)
	p.Set(nameDelay, strconv.AppendInt(nil, int64(level), 10))
	m.Topic = topic.NameBytes()
	m.Lifetime = topic.Lifetime()
	m.QueueID = queueID
	m.ReconsumeTimes = v.ReconsumeTimes + 1
	if level > 0 {
		delay.Divert(s.Delays.Levels(), &m.Record, level, &p, nil)
	} else {
		m.Properties = p.AppendTo(nil)
	}
	return m
}

// notCreated is the response to a send-back whose topic could not be created.
func notCreated(topic string, cause *wire.Error) *wire.Error {
	if cause.Code == wire.ResponseSystemBusy {
		return cause
	}
	return wire.NewError(wire.ResponseSystemError, "topic["+topic+"] not exist")
}
