package grpc

import (
	"bytes"
	"strconv"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/pop"
	"peregrine/internal/message"
)

// orderedReviveQueue marks the handle of an ordered pop (KeyBuilder.POP_ORDER_REVIVE_QUEUE).
const orderedReviveQueue = 999

// appendHandle encodes a handle like ReceiptHandle in Apache RocketMQ: start offset, pop time,
// invisible time, revive queue, retry flag, broker name, queue id, queue offset and log offset.
// That of a lite topic begins with $NAME$, so that it works whether or not an SDK repeats the name.
//
// hot: 0 allocs.
func (s *Server) appendHandle(dst []byte, h pop.Handle, phy message.PhyOffset) []byte {
	if h.LiteTopic != "" {
		dst = append(dst, '$')
		dst = append(dst, h.LiteTopic...)
		dst = append(dst, '$')
	}
	reviveQueue := int64(0)
	if h.Ordered {
		reviveQueue = orderedReviveQueue
	}
	for _, n := range [...]int64{int64(h.Offset), int64(h.PopTime), int64(h.Invisible), reviveQueue, int64(h.Retry)} {
		dst = append(strconv.AppendInt(dst, n, 10), ' ')
	}
	dst = append(dst, s.brokerName...)
	for _, n := range [...]int64{int64(h.QueueID), int64(h.Offset), int64(phy)} {
		dst = strconv.AppendInt(append(dst, ' '), n, 10)
	}
	return dst
}

// hot: 0 allocs.
func (s *Server) appendHandleField(dst []byte, field uint64, h pop.Handle, phy message.PhyOffset) []byte {
	dst, start := beginField(dst, field)
	return endField(s.appendHandle(dst, h, phy), start)
}

var (
	errHandle = errorf(pb.Code_INVALID_RECEIPT_HANDLE, invalidHandle+"the handle is malformed")
	// errOtherBroker must be an error after which the SDKs repeat their ack. The other broker may
	// only be restarting. It would then renew the message for hours, in the belief that the client
	// still works on it.
	errOtherBroker = errorf(pb.Code_INTERNAL_SERVER_ERROR, "receipt_handle: the handle belongs to a broker that is not available here")
)

// parseHandle decodes a handle. Its log offset is only passed on, because a client can forge it.
//
// hot: 0 allocs on success, except for a lite topic.
func (s *Server) parseHandle(text []byte) (h pop.Handle, phy message.PhyOffset, err error) {
	var liteTopic []byte
	if len(text) > 0 && text[0] == '$' {
		liteTopic, text, _ = bytes.Cut(text[1:], []byte("$"))
		if !message.IsLiteTopic(liteTopic) {
			return h, 0, errHandle
		}
	}
	var n [8]int64
	for i := range n {
		// The broker name may contain spaces, so it cannot be cut off like the numbers.
		if i == 5 {
			end := len(s.brokerName)
			if len(text) <= end || string(text[:end]) != s.brokerName || text[end] != ' ' {
				return h, 0, errOtherBroker
			}
			text = text[end+1:]
		}
		var field []byte
		field, text, _ = bytes.Cut(text, []byte(" "))
		n[i], err = strconv.ParseInt(string(field), 10, 64)
		if err != nil || n[i] < 0 {
			return h, 0, errHandle
		}
	}
	if len(text) > 0 || n[4] > 2 || n[5] >= 1<<31 {
		return h, 0, errHandle
	}
	return pop.Handle{PopTime: message.Millis(n[1]), Invisible: message.Millis(n[2]), Ordered: n[3] == orderedReviveQueue,
		Retry: uint8(n[4]), QueueID: message.QueueID(n[5]), Offset: message.QueueOffset(n[6]),
		LiteTopic: string(liteTopic)}, message.PhyOffset(n[7]), nil
}
