package produce

import (
	"fmt"
	"strconv"
	"time"

	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

var (
	retryPrefix = []byte(wire.RetryPrefix)

	errBadLevel     = wire.NewError(wire.ResponseSystemError, "the delay level (property DELAY) is not a number")
	errDelayedBatch = wire.NewError(wire.ResponseMessageIllegal,
		"the message is illegal: a batch cannot be delayed (property DELAY, TIMER_* or __STARTDELIVERTIME) as a whole, "+
			"nor on a topic with queue.type=BatchCQ; send its messages one by one")

	errInnerBatch = wire.NewError(wire.ResponseMessageIllegal, "the message is illegal: sysFlag inner batch is reserved for the broker")
	errBadHalf    = wire.NewError(wire.ResponseMessageIllegal,
		"the message is illegal: sysFlag prepared or rollback without property TRAN_MSG, or a batch with that property")
	errDelayedHalf = wire.NewError(wire.ResponseMessageIllegal,
		"the message is illegal: a half message (property TRAN_MSG) cannot be delayed")
	errInnerNum  = wire.NewError(wire.ResponseMessageIllegal, "the message is illegal: property INNER_NUM is reserved for the broker")
	errStopping  = wire.NewError(wire.ResponseServiceNotAvailable, "service not available now: the broker is shutting down")
	errEmptyBody = wire.NewError(wire.ResponseMessageIllegal, "the message body is empty")
)

// checkSendTopic checks that the broker accepts messages for the topic (preSend and msgCheck in
// Apache RocketMQ). topic is nil if it does not exist.
//
// hot: 0 allocs on success.
func (s *Service) checkSendTopic(h *wire.SendMessageHeader, topic *topics.Topic) *wire.Error {
	if from := message.Millis(s.settings.Load().StartAcceptSendRequestTimeStamp); from > 0 && s.store.Now() < from {
		return wire.NewError(wire.ResponseSystemError, "broker unable to service, until "+time.UnixMilli(int64(from)).Format(time.DateTime))
	}
	if s.topics.Retirement() == wire.Retired {
		return topics.ErrRetired
	}
	if topic == nil {
		// A topic that exists has passed the check of its name, and knows whether it is forbidden.
		name := string(h.Topic)
		if topics.SendForbidden(name) {
			return topics.SendForbiddenError(name)
		}
		return topics.CheckName(name)
	}
	if topic.SendForbidden() {
		return topics.SendForbiddenError(topic.Name())
	}
	// Apache RocketMQ leaves a topic's permission to the routes. But a producer keeps the route of
	// a deleted topic, and its messages would take the queue offsets that a restore needs.
	if topic.IsClosed() {
		return wire.NewError(wire.ResponseNoPermission, "topic "+topic.Name()+" has the permission none, perhaps while it is restored")
	}
	// A read-only broker still takes other sends from producers whose route is out of date. Only an
	// ordered topic is rejected, as in AbstractSendMessageProcessor.msgCheck.
	if set := s.settings.Load(); int32(set.BrokerPermission)&topics.PermWrite == 0 && topic.Config().Order {
		return wire.NewError(wire.ResponseNoPermission,
			"the broker["+set.BrokerIP1+"] sending message is forbidden: brokerPermission is "+strconv.Itoa(set.BrokerPermission)+
				", the topic is ordered")
	}
	return nil
}

// checkSendContent checks the sizes and the message type.
//
// hot: 0 allocs on success.
func (s *Service) checkSendContent(h *wire.SendMessageHeader, send *sendState, body []byte) *wire.Error {
	p := &send.props
	if h.Batch && len(h.Topic) > topics.NameBytesMax {
		return wire.NewError(wire.ResponseMessageIllegal, fmt.Sprintf("message topic length over %d", topics.NameBytesMax))
	}
	switch transaction := h.SysFlag & message.SysFlagTransactionMask; {
	case p.half && s.settings.Load().RejectTransactionMessage:
		return wire.NewError(wire.ResponseNoPermission,
			"the broker["+s.settings.Load().BrokerIP1+"] sending transaction message is forbidden")
	case p.half && h.Batch:
		return errBadHalf
	case p.half && (p.level > 0 || p.timed):
		// Apache RocketMQ accepts a delayed half message, but stores it where no check finds it,
		// and drops it when it is due.
		return errDelayedHalf
	case p.half:
		// route clears the transaction flag, so any value is harmless.
	case transaction == message.SysFlagTransactionPrepared, transaction == message.SysFlagTransactionRollback:
		return errBadHalf // such a record gets no queue unit: it would be acknowledged and never seen
	}
	switch {
	case p.badLevel:
		return errBadLevel
	case p.inner:
		return errInnerNum
	case h.SysFlag&message.SysFlagInnerBatch != 0: // consumers would fail to unpack the body
		return errInnerBatch
	}
	return s.checkBody(h, send, body)
}

// checkBody rejects a body that is empty or too large.
//
// hot: 0 allocs on success.
func (s *Service) checkBody(h *wire.SendMessageHeader, send *sendState, body []byte) *wire.Error {
	switch {
	case len(body) == 0 && !send.mayBeEmpty(h):
		return errEmptyBody
	case int64(len(body)) > int64(s.settings.Load().MaxMessageSize):
		return wire.NewError(wire.ResponseMessageIllegal, fmt.Sprintf("message body size exceeded: %d bytes, maxMessageSize is %d",
			len(body), s.settings.Load().MaxMessageSize))
	}
	return nil
}

// checkRetrySend reports whether a send to a retry topic has exhausted its retries and belongs in
// the dead letter queue (SendMessageProcessor.handleRetryAndDLQ). Orderly consumers retry locally,
// so their messages always do.
func (s *Service) checkRetrySend(h *wire.SendMessageHeader, version int32) (dead bool, rejection *wire.Error) {
	if h.Batch {
		return false, wire.NewError(wire.ResponseMessageIllegal, "batch messages to a retry topic are not allowed")
	}
	group := groupOfRetry(h.Topic)
	known := s.groups.Peek(group) // the send may still be rejected, so the group is not created yet
	if known == nil {
		return false, noGroup(group)
	}
	retriesMax := known.Config().RetryMaxTimes
	if h.HasMaxReconsumeTimes && version >= wire.VersionMaxReconsume {
		retriesMax = h.MaxReconsumeTimes
	}
	if h.ReconsumeTimes > retriesMax {
		return true, nil
	}
	orderly := s.locks.Held(group, message.SteadyNow()) // only orderly consumers lock queues
	return orderly, nil
}

func noGroup(group string) *wire.Error {
	return wire.NewError(wire.ResponseSubscriptionGroupNotExist, "subscription group not exist, "+group+" \n"+topics.Hint)
}

func invalidQueueID(h *wire.SendMessageHeader, config *wire.TopicConfig) *wire.Error {
	return wire.NewError(wire.ResponseInvalidParameter,
		fmt.Sprintf("request queueId[%d] is illegal, TopicConfig [topicName=%s, readQueueNums=%d, writeQueueNums=%d, perm=%d]",
			h.QueueID, h.Topic, config.ReadQueueNums, config.WriteQueueNums, config.Perm))
}

func propertiesTooLong(n, limit int) *wire.Error {
	return wire.NewError(wire.ResponseMessageIllegal,
		fmt.Sprintf("the message is illegal, the properties have %d bytes, at most %d are allowed", n, limit))
}

func batchTooMany(limit int) *wire.Error {
	return wire.NewError(wire.ResponseMessageIllegal, fmt.Sprintf("the batch has more than %d messages", limit))
}

// checkAvailable rejects sends during shutdown and overload. A disk that has failed also makes
// dispatch or the flusher lag. The rejection then names the failure, because with "system busy"
// the operator would look for load.
//
// hot: 0 allocs on success, a few atomic loads.
func (s *Service) checkAvailable() *wire.Error {
	if err := s.rejection.Load(); err != nil {
		return err
	}
	busy := s.checkLag()
	if busy == nil {
		return nil
	}
	if err := s.engine.DiskError(); err != nil {
		return StoreError(err)
	}
	return busy
}

// checkLag rejects appends while the dispatcher or the flusher lags too far. The front end slows
// the heaviest senders long before, so this is for a stage that stands still. A 5.x producer
// retries SYSTEM_BUSY, but a 4.9 one reports it at once.
//
// hot: 0 allocs on success, a few atomic loads.
func (s *Service) checkLag() *wire.Error {
	if lag, limit := s.engine.DispatchLag(), s.settings.Load().DispatchLagMaxBytes; lag > limit {
		return wire.Busy(wire.CauseDispatchLag,
			fmt.Sprintf("[REJECTREQUEST]system busy, dispatch is %d bytes behind (peregrine.dispatchLagMaxBytes is %d)", lag, limit))
	}
	if lag, limit := s.engine.DispatchBacklog(), s.settings.Load().DispatchLagMaxMs; lag > limit {
		return wire.Busy(wire.CauseDispatchLag,
			fmt.Sprintf("[REJECTREQUEST]system busy, dispatch is %d ms behind (peregrine.dispatchLagMaxMs is %d)", lag, limit))
	}
	if lag, limit := s.engine.Unflushed(); lag > limit {
		return wire.Busy(wire.CauseUnflushed,
			fmt.Sprintf("[REJECTREQUEST]system busy, %d bytes are not flushed (peregrine.unflushedMaxBytes is %d)", lag, limit))
	}
	return nil
}
