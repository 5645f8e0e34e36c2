package produce

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"math"

	"peregrine/broker/tables/owners"
	"peregrine/broker/tables/topics"
	"peregrine/broker/timer"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

var (
	errTimersOff = wire.NewError(wire.ResponseSystemError, "timer messages are disabled on this broker: timerWheelEnable is false")
	errBadTimer  = wire.NewError(wire.ResponseMessageIllegal,
		"timer message illegal: TIMER_DELAY_SEC, TIMER_DELAY_MS, TIMER_DELIVER_MS or __STARTDELIVERTIME is not a number")
	errTimersFull = wire.NewError(wire.ResponseServiceNotAvailable,
		"service not available now: pending timer messages fill half of the disk; wait for their delivery or add space")
	errPastRecall = wire.NewError(wire.ResponseMessageIllegal, "timer message illegal: TIMER_DEL_UNIQKEY needs a time in the future")

	errRecallOff  = wire.NewError(wire.ResponseNoPermission, "recall failed, operation is forbidden: recallMessageEnable is false")
	errRecallTime = illegalRecall("timestamp invalid")
)

// SetTimerSpace makes the service reject new timer messages while used exceeds limit. Recalls are
// not affected.
func (s *Service) SetTimerSpace(used, limit int64) {
	s.timerBytesMax.Store(limit)
	s.timerBytes.Store(used)
}

// chargeTimer charges the entry that a timer or a recall has in the timer files until it is due.
//
// hot: 0 allocs on success.
func (s *Service) chargeTimer(limit owners.Limit, by account.ID, m *store.Message, due message.Millis) *wire.Error {
	if s.usage == nil {
		return nil
	}
	used, capacity := s.timerBytes.Load(), cmp.Or(s.timerBytesMax.Load(), math.MaxInt64)
	// Recalls have a separate allowance, since a user must be able to recall the timers that fill
	// its share.
	if limit == owners.Recalls {
		used, capacity = 0, capacity/4
	}
	size := m.Size() + len(m.Properties) // the key of an entry repeats some properties
	return s.usage.Take(limit, by, int64(size), due, used, capacity)
}

// timerDue returns when a timer message is due, or 0 if that time has passed and it is an ordinary
// message.
//
// hot: 0 allocs on success.
func (s *Service) timerDue(properties []byte) (message.Millis, *wire.Error) {
	set, now := s.settings.Load(), s.store.Now()
	due, ok := timer.Requested(properties, now)
	switch {
	case !set.TimerWheelEnable:
		return 0, errTimersOff
	case !ok:
		return 0, errBadTimer
	case int64(due-now) > set.TimerMaxDelaySec*1000:
		return 0, wire.NewError(wire.ResponseMessageIllegal, fmt.Sprintf(
			"timer message illegal: the delay of %d ms exceeds the limit of %d s; raise timerMaxDelaySec", due-now, set.TimerMaxDelaySec))
	case due > now && s.timerBytes.Load() > s.timerBytesMax.Load():
		// Pending timers outlive retention, so nothing else would keep them from filling the disk.
		return 0, errTimersFull
	case due > now:
		return due, nil
	}
	// It is too late to cancel anything, and the recall itself must not reach the consumers.
	if _, recalls := message.GetProperty(properties, message.PropertyTimerDelUniqKey); recalls {
		return 0, errPastRecall
	}
	return 0, nil
}

// routeTimer readdresses m, whose properties are in b.rewritten, to the timer queue.
//
// hot: 0 allocs once the arena has grown.
func (b *Batch) routeTimer(m *store.Message) {
	topic := m.Topic // Divert replaces it
	var time message.Millis
	b.arena, time = timer.Divert(&m.Record, b.send.props.due, &b.rewritten, b.arena)
	m.Queue = b.s.queueOf(m).Sequence()
	if !bytes.HasPrefix(topic, retryPrefix) { // as in SendMessageProcessor.attachRecallHandle
		b.arena, b.send.props.recallHandle = timer.AppendHandle(b.arena, topic, b.s.settings.Load().BrokerName, time, b.send.props.uniqKey)
	}
}

func illegalRecall(reason string) *wire.Error {
	return wire.NewError(wire.ResponseIllegalOperation, "recall failed, "+reason)
}

// Recall cancels the timer message for which a send returned handle, and returns its message id
// (RecallMessageProcessor). It blocks until that may be acknowledged. As in Apache RocketMQ, it
// also succeeds if no such message is pending. A handle that is malformed, is for another topic or
// broker, or is past its time gets ILLEGAL_OPERATION.
func (s *Service) Recall(by account.ID, topic, handle string) (uniqKey string, _ *wire.Error) {
	uniqKey, end, err := s.StoreRecall(by, topic, handle)
	if err != nil {
		return "", err
	}
	return uniqKey, s.AwaitRecall(end)
}

// StoreRecall is the part of Recall that does not wait. It returns the end of the recall's record.
func (s *Service) StoreRecall(by account.ID, topic, handle string) (uniqKey string, end message.PhyOffset, err *wire.Error) {
	if !s.settings.Load().RecallMessageEnable {
		return "", 0, errRecallOff
	}
	return s.StoreCancellation(by, topic, handle)
}

// StoreCancellation is StoreRecall for an administrator. recallMessageEnable is only for producers,
// so that an operator need not open recalls to all of them in order to cancel one timer.
func (s *Service) StoreCancellation(by account.ID, topic, handle string) (uniqKey string, end message.PhyOffset, err *wire.Error) {
	set, began := s.settings.Load(), s.store.Now()
	h, ok := timer.ParseHandle(handle)
	switch {
	case s.rejection.Load() != nil, began < message.Millis(set.StartAcceptSendRequestTimeStamp),
		int32(set.BrokerPermission)&topics.PermWrite == 0 && !set.AllowRecallWhenBrokerNotWriteable:
		return "", 0, wire.NewError(wire.ResponseServiceNotAvailable, "recall failed, broker service not available")
	case s.topics.Find(topic) == nil:
		return "", 0, wire.NewError(wire.ResponseTopicNotExist, fmt.Sprintf("recall failed, the topic[%.255s] not exist", topic))
	case !ok:
		return "", 0, illegalRecall("recall handle is invalid")
	case h.Topic != topic:
		return "", 0, illegalRecall("topic not match")
	case h.Broker != set.BrokerName:
		return "", 0, illegalRecall("the handle is from another broker")
	case h.Time <= began, int64(h.Time-began) > set.TimerMaxDelaySec*1000+1: // a handle's time may be 1 ms late
		return "", 0, errRecallTime
	}
	m := store.Message{Record: h.Recall(began), Account: by, Purpose: account.Sent}
	m.BornHost = s.storeHost
	if len(m.Properties) > message.PropertiesBytesMax { // a client can make up any id in a handle
		return "", 0, illegalRecall("recall handle is invalid")
	}
	// Check the user's quota before charging the recall. Otherwise a recall that the quota refuses
	// would still use up a part of the user's share.
	if err := s.writes.CheckProduce(by); err != nil {
		return "", 0, err
	}
	if err := s.chargeTimer(owners.Recalls, by, &m, h.Time); err != nil {
		return "", 0, err
	}

	// Only a recall that is stored before the due time is certain to be seen by delivery. A later
	// one may or may not be, so it must not be stored at all.
	m.Lifetime = &store.Lifetime{Until: h.Time}
	failure := s.Send(&m, false) // without waiting, it fails only with a *wire.Error
	if errors.Is(m.Err, store.ErrTooLate) {
		return "", 0, errRecallTime
	}
	if errors.As(failure, &err) {
		return "", 0, err
	}
	if s.idempotence != nil {
		s.idempotence.Cancel(&m.Record)
	}
	return h.UniqKey, m.PhyOffset + message.PhyOffset(m.Size()), nil
}

// AwaitRecall blocks until the recall whose record ends at end may be acknowledged.
func (s *Service) AwaitRecall(end message.PhyOffset) *wire.Error {
	// Apache RocketMQ reports success after a flush timeout, but a power cut can still undo it.
	err := s.awaitAck(end)
	if err == errFlushTimeout {
		return wire.NewError(err.Code, "the recall is stored but not synced yet; repeat it")
	}
	return err
}
