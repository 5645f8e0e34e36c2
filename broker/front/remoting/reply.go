package remoting

import (
	"bytes"
	"errors"
	"strconv"
	"time"

	"peregrine/broker/front/remoting/relay"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/clients"
	"peregrine/internal/buffer"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// replyPushTimeout is how long a requester has to acknowledge a reply (Broker2Client.callClient).
const replyPushTimeout = 10 * time.Second

// pendingReply is a reply that is being pushed to its requester. It aliases no frame.
type pendingReply struct {
	server  *Server
	record  store.Message
	queueID message.QueueID
	to      sender
	done    func(frame *buffer.Buffer)
}

// sendReply serves SEND_REPLY_MESSAGE (324, 325; ReplyMessageProcessor). It pushes the message to
// the client named by REPLY_TO_CLIENT and then stores it if storeReplyMessageEnable is set. It
// either returns an error frame, or calls later and completes the request asynchronously.
func (s *Server) sendReply(
	w *workerState, cmd *wire.Command, from *sender, c *conn, later func() func(*buffer.Buffer),
) (rejection []byte) {
	if err := w.codec.decode(cmd, &c.Host); err != nil {
		return s.appendSendError(nil, from.enc, from.opaque, err)
	}
	defer w.batch.Reset()
	request := w.codec.request
	request.IsReply = true
	h := request.Header
	p, err := w.batch.Prepare(&request)
	if err != nil {
		return s.appendSendError(nil, from.enc, from.opaque, err)
	}
	c.Slow(p.Delay)
	if h.Batch {
		return s.appendSendError(nil, from.enc, from.opaque, wire.NewError(wire.ResponseMessageIllegal, "a reply cannot be a batch"))
	}
	if p.Records[0].Light != nil {
		return s.appendSendError(nil, from.enc, from.opaque,
			wire.NewError(wire.ResponseMessageIllegal, "a reply cannot enter light message queues (INNER_MULTI_DISPATCH)"))
	}
	if !bytes.Equal(p.Records[0].Topic, h.Topic) {
		// Prepare has redirected the message to a system topic. Reject it, because a reply is
		// stored with the client's own properties below. The client could set REAL_TOPIC, and have
		// the message delivered to any topic.
		return s.appendSendError(nil, from.enc, from.opaque,
			wire.NewError(wire.ResponseMessageIllegal, "a reply cannot be delayed, transactional or a dead letter"))
	}
	reply := &pendingReply{server: s, record: p.Records[0], queueID: p.QueueID, to: *from, done: later()}
	m := &reply.record
	m.Body = bytes.Clone(m.Body)
	var properties message.PropertyMap
	properties.Parse(h.Properties)
	m.Properties = replyProperties(m, &properties)
	m.PropertiesSuffix = nil
	to := string(properties.Get(message.PropertyReplyToClient))
	if to == "" {
		reply.pushed(wire.ResponseSystemError, "reply message properties["+message.PropertyReplyToClient+"] is null")
		return nil
	}
	requester, ok := s.o.Clients.FindProducer(to)
	if !ok || !s.takesReplies(&requester, h.Topic) {
		reply.pushed(wire.ResponseSystemError, "push reply message fail, channel of <"+to+"> not found.")
		return nil
	}
	properties.Set([]byte(message.PropertyPushReplyTime), strconv.AppendInt(nil, int64(s.now()), 10))
	properties.Set([]byte(message.PropertyMsgRegion), []byte(s.region()))
	properties.Set([]byte(message.PropertyTraceSwitch), []byte(s.traceOn()))
	header := wire.ReplyMessageRequestHeader{ProducerGroup: string(h.ProducerGroup), Topic: string(h.Topic),
		DefaultTopic:          string(h.DefaultTopic),
		DefaultTopicQueueNums: h.DefaultTopicQueueNums, QueueID: int32(p.QueueID), SysFlag: h.SysFlag,
		BornTimestamp: h.BornTimestamp, Flag: h.Flag,
		Properties: string(properties.AppendTo(nil)), ReconsumeTimes: h.ReconsumeTimes, UnitMode: h.UnitMode, BornHost: c.Host.String(),
		StoreHost: s.o.StoreHost.String(), StoreTimestamp: int64(s.now())}
	answered := func(a *relay.Response, err error) {
		switch {
		case errors.Is(err, relay.ErrLimit):
			reply.pushed(wire.ResponseSystemBusy, "[OVERLOAD]the sender has used its share of the pending calls to clients; slow down")
		case err != nil || a.Code != wire.ResponseSuccess:
			reply.pushed(wire.ResponseSystemError, "push reply message to "+to+"fail.")
		default:
			reply.pushed(wire.ResponseSuccess, "")
		}
	}
	s.relay.Call(w.codec.access.Account(), requester.Peer, wire.RequestPushReplyMessageToClient, header, m.Body, replyPushTimeout, answered)
	return nil
}

// takesReplies reports whether a client may be given a reply that was sent to topic. Clients send
// all replies to the cluster's reply topic, on which a requester needs no permission. With any
// other, Pub on a topic of one's own would be enough to reach every client.
func (s *Server) takesReplies(requester *clients.Client, topic []byte) bool {
	return string(topic) == s.o.Config.Get().BrokerClusterName+wire.ReplySuffix || requester.Access.MayConsume(acl.Topic(topic))
}

// notForReplies are the properties that Apache RocketMQ rewrites for sends but not for replies.
var notForReplies = [...]string{message.PropertyUniqKey, message.PropertyCluster, message.PropertyPopCK}

// replyProperties returns the properties to store for a reply: those of m, with notForReplies
// restored from sent.
func replyProperties(m *store.Message, sent *message.PropertyMap) []byte {
	var stored message.PropertyMap
	stored.Parse(m.Properties)
	stored.Add(m.PropertiesSuffix)
	for _, name := range notForReplies {
		if value := sent.Get(name); value != nil {
			stored.Set([]byte(name), value)
		} else {
			stored.Delete(name)
		}
	}
	return stored.AppendTo(nil)
}

// pushed stores the reply and responds. failure is the remark if the push failed; the message is
// stored regardless.
func (r *pendingReply) pushed(code wire.ResponseCode, failure string) {
	s := r.server
	if code != wire.ResponseSuccess {
		s.repliesFailed.Add(1)
	}
	response := wire.SendMessageResponse{MsgID: []byte("0"), QueueID: int32(r.queueID), Region: s.region(), TraceOn: s.traceOn()}
	finish := func() {
		if r.to.oneway {
			r.done(nil)
			return
		}
		buf := buffer.Get(512)
		buf.B = wire.AppendSendResponse(buf.B, r.to.enc, r.to.opaque, code, failure, &response)
		r.done(buf)
	}
	if !s.o.Config.Get().StoreReplyMessageEnable {
		finish()
		return
	}
	batch := []store.Message{r.record}
	end, err := s.o.Produce.Append(batch)
	if err == nil {
		err = batch[0].Err
	}
	if err != nil {
		s.logger.Warn("storing a reply message failed", "topic", string(r.record.Topic), "err", err)
		finish()
		return
	}
	response.MsgID = nil
	response.StoreHost = s.o.StoreHost
	response.PhyOffsets = []message.PhyOffset{batch[0].PhyOffset}
	response.QueueOffset = int64(batch[0].QueueOffset)
	if s.gate.Immediate() {
		finish()
		return
	}
	// Wait for the sync on a goroutine, because pushed runs in a callback of package relay, which
	// must not block.
	go func() {
		if err := s.o.Produce.Await(end); err != nil {
			s.logger.Warn("syncing a reply message failed", "topic", string(r.record.Topic), "err", err)
		}
		finish()
	}()
}
