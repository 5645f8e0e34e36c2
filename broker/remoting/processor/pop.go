package processor

import (
	"bytes"
	"fmt"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/broker/filter"
	"peregrine/broker/pop"
	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

// orderedReviveQueue is the reviveQid that marks the handle of an ordered pop
// (KeyBuilder.POP_ORDER_REVIVE_QUEUE). All others have 0.
const orderedReviveQueue = 999

func reviveQueue(ordered bool) int32 {
	if ordered {
		return orderedReviveQueue
	}
	return 0
}

// millis converts a time from a request without overflow.
func millis(ms int64) time.Duration {
	const far = 1 << 42
	return time.Duration(min(max(ms, -far), far)) * time.Millisecond
}

func popQueue(id int32) message.QueueID { return max(message.QueueID(id), pop.AnyQueue) }

// popFilter compiles the expression of a pop. As in Apache RocketMQ, an empty one matches
// everything whatever its type, and SQL92 does not need enablePropertyFilter.
func (s *service) popFilter(expressionType, expression string) (*filter.Matcher, *wire.Error) {
	if expression == "" {
		expressionType = filter.ExpressionTag
	}
	return s.filters.Compile([]byte(expressionType), []byte(expression))
}

// popMessage serves POP_MESSAGE (200050; PopMessageProcessor). Unlike in Apache RocketMQ, bornTime
// is ignored, so a client whose clock is behind still gets messages.
func (s *service) popMessage(r *Request, h wire.PopMessageRequestHeader) wire.Reply {
	request := &pop.Request{Group: h.ConsumerGroup, Topic: h.Topic, QueueID: popQueue(h.QueueID), Count: int(h.MaxMsgNums),
		Invisible: millis(h.InvisibleTime), FromMin: h.InitMode == 0, Ordered: h.Order, AttemptID: h.AttemptID, Client: r.Conn}
	var rejection *wire.Error
	request.Filter, rejection = s.popFilter(h.ExpType, h.Exp)
	if rejection != nil {
		return rejection.Reply()
	}
	ctx := r.Context
	return s.poll(r, request, h.PollTime, func(respond func(wire.Reply, bool)) {
		var res pop.Result
		defer res.Release()
		rejection := s.Pops.Pop(ctx, request, &res)
		header := &wire.PopMessageResponseHeader{PopTime: int64(s.Now()), InvisibleTime: request.Invisible.Milliseconds(),
			ReviveQID: reviveQueue(request.Ordered), RestNum: res.Rest}
		reply := wire.Reply{Code: wire.ResponsePollingTimeout, Remark: "NO_MESSAGE_IN_QUEUE"}
		if rejection != nil {
			reply = rejection.Reply()
		} else if len(res.Messages) > 0 {
			reply = wire.Reply{Remark: "FOUND", Body: s.popBody(request, res.Messages, header)}
		}
		reply.Header = header
		respond(reply, rejection == nil && len(res.Messages) == 0)
	})
}

// poll runs try without waiting and, if it finds nothing and pollTime allows, again on a goroutine
// of its own. That waits for at most pollTime, and the POP service bounds the number that do.
func (s *service) poll(r *Request, request *pop.Request, pollTime int64, try func(respond func(reply wire.Reply, empty bool))) wire.Reply {
	var first wire.Reply
	again := false
	try(func(reply wire.Reply, empty bool) { first, again = reply, empty && pollTime > 0 })
	if !again {
		return first
	}
	request.Wait = millis(pollTime)
	request.Turn = r.Turn
	request.Recheck = r.Access.Recheck(request.Group, request.Topic)
	later, endTurn := r.Later(), r.EndTurn
	go func() {
		defer s.recoverPending(later)
		try(func(reply wire.Reply, _ bool) {
			if later(reply); len(reply.Body) > 0 {
				endTurn()
			}
		})
	}()
	return Pending
}

// recoverPending must be deferred by the goroutine of a pending request. A panic then fails only
// that request.
func (s *service) recoverPending(later func(wire.Reply)) {
	if v := recover(); v != nil {
		s.Logger.Error("BUG: panic in a pending request", "panic", v, "stack", string(debug.Stack()))
		later(failure(wire.ResponseSystemError, "internal error, see the broker's log"))
	}
}

// popBody returns the records of a pop and completes the header, from which a client builds their
// handles. The messages of one queue are adjacent.
func (s *service) popBody(r *pop.Request, messages []pop.Message, header *wire.PopMessageResponseHeader) []byte {
	size := 0
	for i := range messages {
		size += len(messages[i].Record)
	}
	body := make([]byte, 0, size)
	var starts, offsets, counts []byte
	var first pop.Handle // of the queue
	item := func(text []byte, h pop.Handle) []byte {
		if len(text) > 0 {
			text = append(text, ';')
		}
		return append(text, '0'+h.Retry, ' ')
	}
	for i := range messages {
		m := &messages[i]
		h := m.Handle
		if i == 0 || h.Retry != first.Retry || h.QueueID != first.QueueID {
			first = h
			starts = fmt.Appendf(item(starts, h), "%d %d", h.QueueID, h.Offset)
			offsets = append(strconv.AppendInt(item(offsets, h), int64(h.QueueID), 10), ' ')
			if h.Ordered {
				counts = fmt.Appendf(item(counts, h), "%d %d", h.QueueID, m.ReconsumeTimes)
			}
		} else {
			offsets = append(offsets, ',')
		}
		offsets = strconv.AppendInt(offsets, int64(h.Offset), 10)
		if h.Ordered {
			counts = fmt.Appendf(item(counts, h), "qo%d%%%d %d", h.QueueID, h.Offset, m.ReconsumeTimes)
		}
		body = s.appendPopped(body, r.Topic, m, first.Offset)
	}
	header.PopTime = int64(first.PopTime)
	header.StartOffsetInfo = string(starts)
	header.MsgOffsetInfo = string(offsets)
	header.OrderCountInfo = string(counts)
	return body
}

// appendPopped appends a record for the client. A retry appears under the topic that was popped,
// with its handle in POP_CK. So does any record from which the client would derive a wrong handle
// or count.
func (s *service) appendPopped(body []byte, topic string, m *pop.Message, start message.QueueOffset) []byte {
	v, h := &m.View, m.Handle
	if !bytes.HasPrefix(v.Topic, []byte(topics.RetryPrefix)) && !bytes.Contains(v.Properties, []byte(message.PropertyPopCK)) &&
		!message.IsLightName(topic) && (h.Ordered || m.ReconsumeTimes == v.ReconsumeTimes) {
		return append(body, m.Record...)
	}
	record := v.Record()
	record.Topic = []byte(topic)
	record.ReconsumeTimes = m.ReconsumeTimes
	record.PreparedTransactionOffset = v.PreparedTransactionOffset
	record.QueueOffset = v.QueueOffset
	record.PhyOffset = v.PhyOffset
	if message.IsLightName(topic) { // the record has the position in its own topic
		record.QueueID = h.QueueID
		record.QueueOffset = h.Offset
	}
	record.StoreTimestamp = v.StoreTimestamp
	record.StoreHost = v.StoreHost
	record.Properties = message.AppendProperty(message.AppendPropertiesWithout(nil, v.Properties, message.PropertyPopCK),
		message.PropertyPopCK, fmt.Sprintf("%d %d %d %d %d %s %d %d", start, h.PopTime, h.Invisible, reviveQueue(h.Ordered), h.Retry,
			s.Config.Get().BrokerName, h.QueueID, h.Offset))
	if len(record.Properties) > message.PropertiesBytesMax {
		return append(body, m.Record...) // the client can also tell a retry by its topic
	}
	at := len(body)
	body = slices.Grow(body, record.Size())[:at+record.Size()]
	record.EncodeTo(body[at:])
	return body
}

// peekMessage serves PEEK_MESSAGE (200052; PeekMessageProcessor).
func (s *service) peekMessage(r *Request, h wire.PeekMessageRequestHeader) wire.Reply {
	var res pop.Result
	defer res.Release()
	if rejection := s.Pops.Peek(h.ConsumerGroup, h.Topic, popQueue(h.QueueID), int(h.MaxMsgNums), &res); rejection != nil {
		r.Fetched = res.Fetched
		return rejection.Reply()
	}
	reply := wire.Reply{Code: wire.ResponsePullNotFound, Remark: "NO_MESSAGE_IN_QUEUE",
		Header: wire.PopMessageResponseHeader{RestNum: res.Rest}}
	for i := range res.Messages {
		reply.Code = wire.ResponseSuccess
		reply.Remark = "FOUND"
		reply.Body = append(reply.Body, res.Messages[i].Record...)
	}
	return reply
}

// notification serves NOTIFICATION (200054; NotificationProcessor). It waits like a pop but takes
// nothing.
func (s *service) notification(r *Request, h wire.NotificationRequestHeader) wire.Reply {
	request := &pop.Request{Group: h.ConsumerGroup, Topic: h.Topic, QueueID: popQueue(h.QueueID), Ordered: h.Order,
		AttemptID: h.AttemptID, Client: r.Conn}
	var rejection *wire.Error
	request.Filter, rejection = s.popFilter(h.ExpType, h.Exp)
	if rejection != nil {
		return rejection.Reply()
	}
	ctx := r.Context
	return s.poll(r, request, h.PollTime, func(respond func(wire.Reply, bool)) {
		found, rejection := s.Pops.Notify(ctx, request)
		if rejection != nil && rejection.Code != wire.ResponsePollingFull {
			respond(rejection.Reply(), false)
			return
		}
		respond(success(wire.NotificationResponseHeader{HasMsg: found, PollingFull: rejection != nil}, nil), !found && rejection == nil)
	})
}

// pollingInfo serves POLLING_INFO (200055; PollingInfoProcessor).
func (s *service) pollingInfo(_ *Request, h wire.PollingInfoRequestHeader) wire.Reply {
	if rejection := s.Pops.Check(h.ConsumerGroup, h.Topic, popQueue(h.QueueID)); rejection != nil {
		return rejection.Reply()
	}
	return success(wire.PollingInfoResponseHeader{PollingNum: int32(s.Pops.Held(h.ConsumerGroup, h.Topic, popQueue(h.QueueID)))}, nil)
}

// parseExtraInfo returns the times and the kind of a POP_CK: "start popTime invisibleTime reviveQid
// retry broker queueId offset". The request's header repeats the rest.
func parseExtraInfo(text string) (h pop.Handle, ok bool) {
	var numbers [4]int64
	for i := range numbers {
		field, rest, found := strings.Cut(text, " ")
		n, err := strconv.ParseInt(field, 10, 64)
		if !found || err != nil {
			return h, false
		}
		numbers[i] = n
		text = rest
	}
	return pop.Handle{PopTime: message.Millis(numbers[1]), Invisible: message.Millis(numbers[2]),
		Ordered: numbers[3] == orderedReviveQueue}, true
}
