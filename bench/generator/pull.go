package generator

import (
	"fmt"

	"peregrine/wire"
)

// pullState is a consumer's scratch space for pulls.
type pullState struct {
	header wire.PullMessageHeader
	result wire.PullMessageResponse
}

// writePull asks for the next messages of a queue, and commits the offset before them, like
// DefaultMQPushConsumerImpl.pullMessage.
//
// hot: 0 allocs
func (c *conn) writePull(o *Options, p *poll, opaque int32) {
	h := &c.consumer.pull.header
	if h.ConsumerGroup == nil {
		c.preparePulls(o, h)
	}
	h.Topic = append(h.Topic[:0], c.target.topicOf(p.queue)...)
	h.QueueID = c.target.idOf(p.queue)
	h.QueueOffset = p.next
	h.CommitOffset = p.next
	from := len(c.tx)
	c.tx = wire.AppendPullRequest(c.tx, o.Encoding, wire.RequestPullMessage, opaque, h)
	c.seal(from)
}

// preparePulls sets the fields that all pulls of the connection have in common.
func (c *conn) preparePulls(o *Options, h *wire.PullMessageHeader) {
	*h = wire.PullMessageHeader{ConsumerGroup: []byte(*c.consumer.name), MaxMsgNums: int32(o.PullBatch),
		SysFlag: wire.PullSysFlagCommitOffset, ExpressionType: []byte(o.expression.ExpressionType)}
	if c.target.brokerName != "" {
		h.BrokerName = []byte(c.target.brokerName)
	}
	if !o.isSQL() { // see writeHeartbeat
		h.SysFlag |= wire.PullSysFlagSubscription
		h.Subscription = []byte(o.expression.SubString)
	}
	if o.Consumes == ConsumeArriving {
		h.SysFlag |= wire.PullSysFlagSuspend
		h.SuspendTimeoutMillis = o.pollTime().Milliseconds()
	}
}

// writeHeartbeat registers an SQL92 subscription, as a push consumer does. If each pull had the
// expression instead, Apache RocketMQ would compile the expression each time.
func (c *conn) writeHeartbeat(o *Options, opaque int32) {
	k := c.consumer
	data := wire.ConsumerData{GroupName: *k.name, ConsumeType: "CONSUME_PASSIVELY", MessageModel: "CLUSTERING",
		ConsumeFromWhere: "CONSUME_FROM_FIRST_OFFSET"}
	for topic, name := range c.target.topics {
		if k.cursors[topic] != nil {
			subscription := o.expression
			subscription.Topic = name
			data.SubscriptionDataSet = append(data.SubscriptionDataSet, subscription)
		}
	}
	body := wire.HeartbeatData{ClientID: c.clientID, ConsumerDataSet: []wire.ConsumerData{data}, ProducerDataSet: []wire.ProducerData{}}
	c.writeRequest(wire.RequestHeartBeat, opaque, nil, wire.EncodeBody(body))
}

// writeRequest appends a Remoting request to the send buffer. Its header is always JSON, because a
// binary header has only 16 bits for the code, and the codes of POP need more.
//
// hot: 0 allocs if header is a pointer
func (c *conn) writeRequest(code wire.RequestCode, opaque int32, header any, body []byte) {
	from := len(c.tx)
	c.tx = wire.AppendRequest(c.tx, wire.EncodingJSON, code, opaque, 0, wire.LanguageGo, wire.Version, header, body)
	c.seal(from)
}

// pulled processes the response to the pull of poll i.
//
// hot: 0 allocs on success
func (w *worker) pulled(c *conn, i int32, cmd *wire.Command, now int64) error {
	p, result := &c.consumer.polls[i], &c.consumer.pull.result
	switch wire.ResponseCode(cmd.Code) {
	case wire.ResponseSuccess, wire.ResponsePullNotFound, wire.ResponsePullRetryImmediately, wire.ResponsePullOffsetMoved:
	default:
		return nil
	}
	if err := result.Decode(cmd); err != nil {
		return fmt.Errorf("invalid pull response: %w", err)
	}
	for records := cmd.Body; cmd.Code == 0 && len(records) > 0; {
		records, _ = w.nextRecord(c, p, records, now)
	}
	if w.run.opts.Consumes == ConsumeArriving {
		p.next = result.NextBeginOffset
		return nil
	}
	if result.NextBeginOffset == p.next {
		w.pause(p, now) // the broker does not hold this kind of pull
	}
	p.next = result.NextBeginOffset
	w.checkEnd(p, c.consumer.cursors[p.queue])
	return nil
}

// checkEnd rewinds or completes a poll that has reached the end of its backlog.
func (w *worker) checkEnd(p *poll, c *cursor) {
	if p.next < c.end {
		return
	}
	isLast := w.run.opts.Consumes == ConsumeOnce || c.end == c.begin
	c.endPass(isLast)
	if !isLast {
		p.next = c.begin
		return
	}
	p.isDone = true
	w.run.finishReader()
}
