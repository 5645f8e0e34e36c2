package generator

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"
	"time"

	"peregrine/bench/workload"
	"peregrine/internal/message"
	"peregrine/wire"
)

// The defaults of the official clients for Java.
const (
	invisibleTime     = time.Minute
	popUnackedMax     = 96       // for each topic (DefaultMQPushConsumer.popThresholdForQueue)
	receiveUnackedMax = 1024     // for all topics together (PushConsumerBuilder.setMaxCacheMessageCount)
	receiveBytesMax   = 64 << 20 // likewise (setMaxCacheMessageSizeInBytes)
)

// Pops reports whether the broker chooses the queues and awaits acknowledgements. A receive by gRPC
// is a pop too.
func (o *Options) Pops() bool { return o.Protocol != workload.ProtocolPull }

// unackedMax returns how many messages of one topic may await their acknowledgement, before a
// consumer of that many topics stops asking for more.
func (o *Options) unackedMax(topics int) int {
	if o.Protocol == workload.ProtocolGRPC {
		return max(1, min(receiveUnackedMax, receiveBytesMax/o.Size)/topics)
	}
	return popUnackedMax
}

// expectPop fails unless the run can pop from the broker.
func (t *target) expectPop() error {
	// A broker that knows the request rejects it for another reason: it has no header.
	res, err := t.control.Call(wire.RequestPopMessage, nil)
	switch {
	case err != nil:
		return err
	case res.Code == int32(wire.ResponseRequestCodeNotSupported):
		return fmt.Errorf("%s does not support POP, which came with RocketMQ 5; use --protocol pull", t.addr)
	case t.ownName == "":
		return fmt.Errorf("%s does not tell its brokerName, which an acknowledgement needs; give the credentials of a user who may "+
			"read its settings", t.addr)
	}
	return nil
}

// popState is a consumer's scratch space for pops and acknowledgements.
type popState struct {
	header wire.PopMessageRequestHeader
	result wire.PopMessageResponseHeader
	ack    wire.AckMessageRequestHeader
	handle []byte
}

// writePop asks for messages from any queue of a topic, like DefaultMQPushConsumerImpl.popMessage.
//
// hot: 0 allocs
func (c *conn) writePop(o *Options, p *poll, opaque int32, nowMs int64) {
	h := &c.consumer.pop.header
	*h = wire.PopMessageRequestHeader{ConsumerGroup: *c.consumer.name, Topic: c.target.topicOf(p.queue), QueueID: -1,
		MaxMsgNums: int32(o.PullBatch), InvisibleTime: cmp.Or(o.Invisible, invisibleTime).Milliseconds(),
		PollTime: o.pollTime().Milliseconds(), BornTime: nowMs, ExpType: o.expression.ExpressionType, Exp: o.expression.SubString,
		Order: o.Kind == workload.Ordered}
	c.writeRequest(wire.RequestPopMessage, opaque, h, nil)
}

// popped processes the messages of a pop by poll i. Like the Java client, it acknowledges each
// message with a request of its own, and does not wait for those before the next pop.
//
// hot: 0 allocs
func (w *worker) popped(c *conn, i int32, cmd *wire.Command, now int64) error {
	k := c.consumer
	p := &k.polls[i]
	s, v := &k.pop, &k.view
	s.result = wire.PopMessageResponseHeader{}
	if err := wire.BorrowHeader(cmd, &s.result); err != nil {
		return fmt.Errorf("invalid pop response: %w", err)
	}
	for records := cmd.Body; len(records) > 0; {
		var isValid bool
		records, isValid = w.nextRecord(c, p, records, now)
		// A message from a retry topic has failed the run already, and gets no acknowledgement.
		topic := c.target.topicOf(p.queue)
		if !isValid || string(v.Topic) != topic {
			continue
		}
		s.ack = wire.AckMessageRequestHeader{ConsumerGroup: *k.name, Topic: topic, QueueID: int32(v.QueueID),
			Offset: int64(v.QueueOffset), ExtraInfo: s.handleOf(v, c.target.ownName)}
		if w.run.opts.Processing > 0 {
			ack := s.ack
			ack.ExtraInfo = strings.Clone(ack.ExtraInfo)
			c.ackLater(i, func(opaque int32) { c.writeRequest(wire.RequestAckMessage, opaque, &ack, nil) })
		} else if opaque, ok := c.addAck(i); ok {
			c.writeRequest(wire.RequestAckMessage, opaque, &s.ack, nil)
		}
	}
	return nil
}

// handleOf returns the receipt handle of a message, which is valid until the next call
// (ExtraInfoUtil.buildExtraInfo). Apache RocketMQ matches an acknowledgement with its pop by the
// offset at which the pop has begun in the queue, so the handle begins with that offset.
//
// hot: 0 allocs
func (s *popState) handleOf(v *message.View, brokerName string) string {
	number := func(b []byte, n int64) []byte { return append(strconv.AppendInt(b, n, 10), ' ') }
	b := number(append(s.handle[:0], "0 "...), int64(v.QueueID)) // how the queue's entry begins
	start := ""
	for entry := range strings.SplitSeq(s.result.StartOffsetInfo, ";") {
		if offset, isOwn := strings.CutPrefix(entry, wire.Borrow(b)); isOwn {
			start = offset
		}
	}
	b = append(append(b[:0], start...), ' ')
	for _, n := range [...]int64{s.result.PopTime, s.result.InvisibleTime, int64(s.result.ReviveQID), 0} {
		b = number(b, n)
	}
	b = append(append(b, brokerName...), ' ')
	b = number(b, int64(v.QueueID))
	s.handle = strconv.AppendInt(b, int64(v.QueueOffset), 10)
	return wire.Borrow(s.handle)
}
