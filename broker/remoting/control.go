package remoting

import (
	"runtime/debug"
	"strings"
	"sync"
	"time"

	"peregrine/broker/acl"
	"peregrine/broker/produce"
	"peregrine/broker/remoting/processor"
	"peregrine/broker/stats"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/netio"
	"peregrine/wire"
)

// controlWorker is the state of one worker goroutine.
type controlWorker struct {
	activity
	decoder  wire.Decoder
	command  wire.Command
	batch    *produce.Batch // nil outside laneBroker
	codec    sendCodec
	verifier acl.Verifier
	waited   stagetime.Stage // time that requests spend in the queue
}

// work serves one request and returns the size of the response that it has posted.
func (p *controlPool) work(w *controlWorker, q *controlQueue, job *controlJob) (size int) {
	w.waited.Took(time.Since(job.since), 1)
	response, later := p.serve(w, q, job)
	if len(job.frame) > retainedFrameMax {
		w.decoder = wire.Decoder{}
		w.command = wire.Command{}
		w.codec = sendCodec{}
	}
	if response != nil {
		size = len(response.B)
	}
	if !later {
		p.post(q.ref, response)
	}
	return size
}

// forget removes a closed connection from the tables.
func (s *Server) forget(q *controlQueue) {
	if q.role == roleNamesrv {
		s.namesrv.ConnClosed(q.ref)
		return
	}
	s.locks.ConnClosed(q.conn)
	s.relay.ConnClosed(q.ref)
	s.clients.ConnClosed(q.conn)
}

// post completes a request. response is nil if there is nothing to write.
func (p *controlPool) post(ref netio.ConnRef, response *netio.Buffer) {
	p.server.net.Post(int(ref.Loop), netio.Mail{Kind: netio.MailResponse, Done: 1, Ref: ref, Buf: response})
}

func replyFrame(enc wire.Encoding, opaque int32, oneway bool, reply *wire.Reply) *netio.Buffer {
	if reply.None || oneway {
		return nil
	}
	if len(reply.Remark) > remarkBytesMax { // it quotes the request
		reply.Remark = strings.ToValidUTF8(reply.Remark[:remarkBytesMax], "") + "…"
	}
	buf := netio.GetBuffer(512 + len(reply.Body))
	buf.B = wire.AppendReply(buf.B, enc, opaque, reply)
	return buf
}

// serve returns the response frame, or nil if there is none. If later is true, the processor
// completes the request itself. A panic fails only this request.
func (p *controlPool) serve(w *controlWorker, q *controlQueue, job *controlJob) (response *netio.Buffer, later bool) {
	s := p.server
	cmd := &w.command
	since := job.since
	if err := w.decoder.Decode(job.frame, cmd); err != nil {
		panic("BUG: remoting: cannot decode a queued frame: " + err.Error())
	}
	if cmd.IsResponse() {
		s.relay.Complete(q.ref, cmd)
		return nil, false
	}
	reply := wire.Reply{None: true}
	var end func(*netio.Buffer) // set if the request is completed asynchronously
	defer func() {
		if v := recover(); v != nil {
			s.panics.Add(1)
			s.logger.Error("BUG: panic in a request processor", "code", cmd.Code, "panic", v, "stack", string(debug.Stack()))
			reply = wire.Reply{Code: wire.ResponseSystemError, Remark: "internal error, see the broker's log"}
		}
		s.throttled(reply.Cause, reply.Remark)
		if later = end != nil || job.parked; !later && response == nil {
			response = replyFrame(cmd.Encoding, cmd.Opaque, cmd.IsOneway(), &reply)
		} else if end != nil && !reply.None {
			end(replyFrame(cmd.Encoding, cmd.Opaque, cmd.IsOneway(), &reply))
		}
	}()
	access, denial := s.authorize(w, q, cmd)
	if denial != nil {
		reply = denial.Reply()
		return nil, false
	}
	defer func() {
		if !job.parked {
			access.Audit(cmd, reply.Code)
		}
	}()
	if q.role == roleNamesrv {
		reply = s.namesrv.Process(cmd, q.ref, q.source)
		return nil, false
	}
	respondLater := func() func(*netio.Buffer) {
		ref := q.ref
		var once sync.Once
		end = func(response *netio.Buffer) { once.Do(func() { p.post(ref, response) }) }
		return end
	}
	host := message.HostOf(q.remote)
	w.codec.access = access
	from := &sender{opaque: cmd.Opaque, enc: cmd.Encoding, oneway: cmd.IsOneway()}
	switch code := wire.RequestCode(cmd.Code); code {
	case wire.RequestSendMessage, wire.RequestSendMessageV2, wire.RequestSendBatchMessage:
		response = sendFrame(s.blockingSend(w, cmd, from, &host), from.oneway)
	case wire.RequestSendReplyMessage, wire.RequestSendReplyMessageV2:
		response = sendFrame(s.sendReply(w, cmd, from, &host, respondLater), from.oneway)
	default:
		process := s.processors[code]
		if process == nil || q.role == roleFast && isPop(code) {
			reply = wire.NotSupported(code)
			break
		}
		request := &processor.Request{Cmd: cmd, Conn: q.conn, Peer: s.relay.Peer(q.ref), Remote: q.source, Claimed: q.remote,
			Context: q.ctx, Turn: q.turn, Access: access,
			EndTurn: func() { s.net.Post(int(q.ref.Loop), netio.Mail{Kind: netio.MailRerun, Ref: q.ref, Held: q.turn}) },
			Later: func() func(wire.Reply) {
				end := respondLater()
				return func(reply wire.Reply) {
					s.countCall(code, stats.Call{Response: int32(reply.Code), Held: true, Oneway: from.oneway}, since)
					end(replyFrame(from.enc, from.opaque, from.oneway, &reply))
				}
			}}
		if reply = process(request); request.Fetched != nil && p.park(q, job, request.Fetched) {
			break
		}
		if end == nil || !reply.None {
			s.countCall(code, stats.Call{Response: int32(reply.Code), Oneway: from.oneway}, since)
		}
		if code == wire.RequestDeleteTopicInBroker || code == wire.RequestCleanExpiredConsumeQueue || code == wire.RequestCleanUnusedTopic {
			s.polls.WakeDeleted()
		}
	}
	return response, false
}

// countCall records the duration of a request that a processor has served.
func (s *Server) countCall(code wire.RequestCode, call stats.Call, since time.Time) {
	row, _ := wire.FindCode(code)
	call.Request = row.Name
	if call.Response != 0 && wire.ResponseCode(call.Response).Name() == "" { // relayed from a client
		call.Response = int32(wire.ResponseSystemError)
	}
	s.calls.Took(call, time.Since(since))
}

// isPop reports whether code reads or awaits messages, which the VIP port does not.
func isPop(code wire.RequestCode) bool {
	return code == wire.RequestPopMessage || code == wire.RequestPeekMessage || code == wire.RequestNotification ||
		code == wire.RequestPollingInfo || code == wire.RequestPopLiteMessage
}

// sendFrame copies a send response into a pooled buffer. It returns nil if no response is due.
func sendFrame(frame []byte, oneway bool) *netio.Buffer {
	if frame == nil || oneway {
		return nil
	}
	buf := netio.GetBuffer(len(frame))
	buf.B = append(buf.B, frame...)
	return buf
}
