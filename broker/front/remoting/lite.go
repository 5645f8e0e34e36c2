package remoting

import (
	"strconv"
	"strings"

	"peregrine/broker/front/remoting/processor"
	"peregrine/broker/lite"
	"peregrine/broker/pop"
	"peregrine/internal/message"
	"peregrine/wire"
)

var errNoClientID = wire.NewError(wire.ResponseInvalidParameter, "clientId is empty")

// decodeLitePop is decodePop for POP_LITE_MESSAGE (200070; PopLiteMessageProcessor), which the
// proxy of Apache RocketMQ sends for its clients.
func (c *conn) decodeLitePop(cmd *wire.Command) (pop.Request, *wire.Error) {
	var h wire.PopLiteMessageRequestHeader
	if err := decodeForMaster(c.server, cmd, &h); err != nil {
		return pop.Request{}, err
	}
	return forLiteClient(h.ClientID, pop.Request{Group: h.ConsumerGroup, Topic: h.Topic, Wait: millis(h.PollTime),
		AttemptID: h.AttemptID, Count: int(h.MaxMsgNum), Invisible: millis(h.InvisibleTime)})
}

func forLiteClient(id string, r pop.Request) (pop.Request, *wire.Error) {
	if id == "" {
		return r, errNoClientID
	}
	r.QueueID = pop.AnyQueue
	r.Lite.ID = strings.Clone(id)
	return r, nil
}

// respondLite answers a pop of lite topics. The proxy finds the position of each record in its
// properties.
func (r *popRequest) respondLite(err *wire.Error) {
	c := r.conn
	if err != nil {
		c.respond(wire.RequestPopLiteMessage, r.to, err, &wire.PopLiteMessageResponseHeader{}, r.Waited())
		return
	}
	h := &wire.PopLiteMessageResponseHeader{PopTime: int64(c.server.now()), InvisibleTime: r.Invisible.Milliseconds(),
		ReviveQID: processor.OrderedReviveQueue, OrderCountInfo: new(string)}
	if len(r.Result.Messages) == 0 {
		c.respond(wire.RequestPopLiteMessage, r.to, errPollingTimeout, h, r.Waited())
		return
	}
	st := &c.loop.pops
	st.records = st.records[:0]
	var counts []string
	size := 0
	for i := range r.Result.Messages {
		m := &r.Result.Messages[i]
		h.PopTime = int64(m.Handle.PopTime)
		counts = append(counts, strconv.Itoa(int(m.ReconsumeTimes)))
		record := m.Record
		if string(m.View.Topic) == message.LiteRedeliveryTopic {
			inParent := recordIn(r.Topic, &m.View)
			record = inParent.Encode()
		}
		st.records = append(st.records, record)
		size += len(record)
	}
	*h.OrderCountInfo = strings.Join(counts, ";")
	r.respondFound(wire.RequestPopLiteMessage, h, size)
}

// liteHandleOf is the end of handleOf for a message of a lite topic.
func liteHandleOf(a *wire.AckMessageRequestHeader, h pop.Handle) (pop.Handle, *wire.Error) {
	if !message.IsLiteTopic(a.LiteTopic) {
		return h, lite.ErrName
	}
	h.LiteTopic = strings.Clone(a.LiteTopic)
	h.Offset = message.QueueOffset(a.Offset)
	return h, nil
}
