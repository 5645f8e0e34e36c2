package processor

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"math/bits"
	"strings"

	"peregrine/broker/pop"
	"peregrine/internal/message"
	"peregrine/wire"
)

// batchAcksMax bounds the messages that one BATCH_ACK_MESSAGE acknowledges.
const batchAcksMax = 1 << 15

// OrderedReviveQueue is the reviveQid that marks the handle of an ordered pop
// (KeyBuilder.POP_ORDER_REVIVE_QUEUE). All others have 0.
const OrderedReviveQueue = 999

// AckError returns the first failure in a result of pop.Service.Ack. As in Apache RocketMQ, a stale
// handle counts as one only if it is ordered.
func AckError(handles []pop.Handle, errs []*wire.Error) *wire.Error {
	for i, err := range errs {
		if err != nil && (err != pop.ErrStaleHandle || handles[i].Ordered) {
			return err
		}
	}
	return nil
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
		h := pop.Handle{Ordered: a.ReviveQueue == OrderedReviveQueue, QueueID: message.QueueID(a.QueueID),
			PopTime: message.Millis(a.PopTime), Invisible: message.Millis(a.Invisible)}
		a.Topic, h.Retry = wire.PopBaseTopic(a.Group, a.Topic)
		h.Retry = cmp.Or(h.Retry, a.Retry[0]-'0')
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
		errs := s.Pops.Ack(body.Acks[i].Group, body.Acks[i].Topic, handles[i])
		first = cmp.Or(first, AckError(handles[i], errs))
	}
	return replyOf(first)
}
