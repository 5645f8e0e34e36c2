package processor

import (
	"encoding/base64"
	"fmt"
	"math/bits"
	"strings"

	"peregrine/broker/names"
	"peregrine/broker/pop"
	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

// batchAcksMax bounds the messages that one BATCH_ACK_MESSAGE acknowledges.
const batchAcksMax = 1 << 15

// handleOf validates the position in an ack or a change, and returns the popped topic and the
// handle.
func (s *service) handleOf(r *Request, a *wire.AckMessageRequestHeader) (topic string, h pop.Handle, rejection *wire.Error) {
	topic, retry := pop.BaseTopic(a.ConsumerGroup, a.Topic)
	if err := r.Access.AuthorizeNames(nil, topic); err != nil {
		return "", h, err
	}
	t := s.Topics.Find(a.Topic)
	if t == nil {
		return "", h, wire.NewError(wire.ResponseTopicNotExist,
			"topic["+names.Quote(a.Topic)+"] not exist, apply first please! \n"+topics.Hint)
	}
	if queues := t.Config().ReadQueueNums; a.QueueID < 0 || a.QueueID >= queues {
		return "", h, wire.NewError(wire.ResponseMessageIllegal,
			fmt.Sprintf("queueId[%d] is illegal, topic:[%s] topicConfig.readQueueNums:[%d]", a.QueueID, a.Topic, queues))
	}
	var lowest, end message.QueueOffset
	if q := s.Store.LookupQueue(t.NameBytes(), message.QueueID(a.QueueID)); q != nil {
		lowest, end = q.First(), q.Max()
	}
	if a.Offset < 0 || a.Offset >= int64(end) { // one that retention has passed may still be in flight
		return "", h, wire.NewError(wire.ResponseNoMessage,
			fmt.Sprintf("offset is illegal, key:%s@%d, commit:%d, store:%d~%d", a.Topic, a.QueueID, a.Offset, lowest, end))
	}
	h, ok := parseExtraInfo(a.ExtraInfo)
	if !ok {
		return "", h, wire.NewError(wire.ResponseMessageIllegal, "extraInfo is not a POP_CK: "+names.Quote(a.ExtraInfo))
	}
	h.Retry = retry
	h.QueueID = message.QueueID(a.QueueID)
	h.Offset = message.QueueOffset(a.Offset)
	return topic, h, nil
}

// ack returns the first failure. As in Apache RocketMQ, a stale handle counts as one only if it is
// ordered.
func (s *service) ack(group, topic string, handles []pop.Handle) *wire.Error {
	for i, err := range s.Pops.Ack(group, topic, handles) {
		if err != nil && (err != pop.ErrStaleHandle || handles[i].Ordered) {
			return err
		}
	}
	return nil
}

// ackMessage serves ACK_MESSAGE (200051; AckMessageProcessor).
func (s *service) ackMessage(r *Request, a wire.AckMessageRequestHeader) wire.Reply {
	topic, h, rejection := s.handleOf(r, &a)
	if rejection == nil {
		rejection = s.ack(a.ConsumerGroup, topic, []pop.Handle{h})
	}
	return replyOf(rejection)
}

// batchAck acknowledges messages of one pop and queue (remoting.protocol.body.BatchAck).
type batchAck struct {
	Group       string `json:"c"`
	Topic       string `json:"t"`
	Retry       string `json:"r"`
	Start       int64  `json:"so"`
	QueueID     int32  `json:"q"`
	ReviveQueue int32  `json:"rq"`
	PopTime     int64  `json:"pt"`
	Invisible   int64  `json:"it"`
	Bits        string `json:"b"` // base64 of a little-endian set of distances from Start
}

// batchAckMessage serves BATCH_ACK_MESSAGE (200151; AckMessageProcessor). A malformed request
// acknowledges nothing.
func (s *service) batchAckMessage(r *Request) wire.Reply {
	var body struct {
		Acks []batchAck `json:"acks"`
	}
	if len(r.Cmd.Body) > 0 {
		if err := wire.DecodeBody(r.Cmd.Body, &body); err != nil {
			return wire.ReplyOf(err)
		}
	}
	if len(body.Acks) == 0 {
		return failure(wire.ResponseNoMessage, "the body has no acks")
	}
	handles, total := make([][]pop.Handle, len(body.Acks)), 0
	for i := range body.Acks {
		a := &body.Acks[i]
		set, err := base64.StdEncoding.DecodeString(a.Bits)
		if err != nil || len(a.Retry) != 1 || !strings.Contains("012", a.Retry) {
			return failure(wire.ResponseMessageIllegal, fmt.Sprintf("ack %d needs a bit set in base64 (b) and 0, 1 or 2 in r", i))
		}
		h := pop.Handle{Ordered: a.ReviveQueue == orderedReviveQueue, QueueID: message.QueueID(a.QueueID),
			PopTime: message.Millis(a.PopTime), Invisible: message.Millis(a.Invisible)}
		a.Topic, h.Retry = pop.BaseTopic(a.Group, a.Topic)
		if h.Retry == 0 {
			h.Retry = a.Retry[0] - '0'
		}
		if err := r.Access.AuthorizeNames(&a.Group, a.Topic); err != nil {
			return err.Reply()
		}
		for at, b := range set {
			for ; b != 0; b &= b - 1 {
				if total++; total > batchAcksMax {
					return failure(wire.ResponseMessageIllegal, fmt.Sprintf("more than %d acks in one request", batchAcksMax))
				}
				h.Offset = message.QueueOffset(a.Start + int64(8*at+bits.TrailingZeros8(b)))
				handles[i] = append(handles[i], h)
			}
		}
	}
	var first *wire.Error
	for i := range body.Acks {
		if rejection := s.ack(body.Acks[i].Group, body.Acks[i].Topic, handles[i]); first == nil {
			first = rejection
		}
	}
	return replyOf(first)
}

// changeInvisibleTime serves CHANGE_MESSAGE_INVISIBLETIME (200053; ChangeInvisibleTimeProcessor).
// Unlike in Apache RocketMQ, a stale handle fails instead of reviving the message.
func (s *service) changeInvisibleTime(r *Request, c wire.ChangeInvisibleTimeRequestHeader) wire.Reply {
	topic, h, rejection := s.handleOf(r, &wire.AckMessageRequestHeader{ConsumerGroup: c.ConsumerGroup, Topic: c.Topic, QueueID: c.QueueID,
		ExtraInfo: c.ExtraInfo, Offset: c.Offset})
	if rejection == nil {
		h, rejection = s.Pops.ChangeInvisible(c.ConsumerGroup, topic, h, millis(c.InvisibleTime), c.Suspend)
	}
	reply := replyOf(rejection)
	reply.Header = wire.ChangeInvisibleTimeResponseHeader{} // the Java client decodes it in any case
	if rejection == nil {
		reply.Header = wire.ChangeInvisibleTimeResponseHeader{PopTime: int64(h.PopTime), InvisibleTime: int64(h.Invisible),
			ReviveQID: reviveQueue(h.Ordered)}
	}
	return reply
}
