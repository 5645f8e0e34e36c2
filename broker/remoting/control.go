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

// controlCall is a request that a worker is serving. A processor that responds later may keep it
// alive, so it does not refer to the job, which holds the frame.
type controlCall struct {
	pool   *controlPool
	worker *controlWorker
	queue  *controlQueue
	cmd    *wire.Command
	access *acl.Call

	reply    wire.Reply
	response *netio.Buffer       // set in place of reply by sends, which encode their own responses
	end      func(*netio.Buffer) // set if the request is completed asynchronously
}

// serve returns the response frame, or nil if there is none. If later is true, the processor
// completes the request itself. A panic fails only this request.
func (p *controlPool) serve(w *controlWorker, q *controlQueue, job *controlJob) (response *netio.Buffer, later bool) {
	s := p.server
	cmd := &w.command
	if err := w.decoder.Decode(job.frame, cmd); err != nil {
		panic("BUG: remoting: cannot decode a queued frame: " + err.Error())
	}
	if cmd.IsResponse() { // a client responds to a request of the broker
		s.relay.Complete(q.ref, cmd)
		return nil, false
	}

	c := &controlCall{pool: p, worker: w, queue: q, cmd: cmd, reply: wire.Reply{None: true}}
	defer func() {
		if v := recover(); v != nil {
			s.panics.Add(1)
			s.logger.Error("BUG: panic in a request processor", "code", cmd.Code, "panic", v, "stack", string(debug.Stack()))
			c.reply = wire.Reply{Code: wire.ResponseSystemError, Remark: "internal error, see the broker's log"}
		}
		response, later = c.finish(job.parked)
	}()
	c.run(job)
	return nil, false // the deferred function sets the results, with or without a panic
}

// run authorizes the request and passes it to whatever serves its code.
func (c *controlCall) run(job *controlJob) {
	s := c.pool.server
	access, denial := s.authorize(c.worker, c.queue, c.cmd)
	if denial != nil {
		c.reply = denial.Reply()
		return
	}
	c.access = access
	defer func() {
		if !job.parked { // a parked request is served again, and audited then
			access.Audit(c.cmd, c.reply.Code)
		}
	}()
	if c.queue.role == roleNamesrv {
		c.reply = s.namesrv.Process(c.cmd, c.queue.ref, c.queue.source)
		return
	}

	host := message.HostOf(c.queue.remote)
	c.worker.codec.access = access
	from := &sender{opaque: c.cmd.Opaque, enc: c.cmd.Encoding, oneway: c.cmd.IsOneway()}
	switch wire.RequestCode(c.cmd.Code) {
	case wire.RequestSendMessage, wire.RequestSendMessageV2, wire.RequestSendBatchMessage:
		c.response = sendFrame(s.blockingSend(c.worker, c.cmd, from, &host), from.oneway)
	case wire.RequestSendReplyMessage, wire.RequestSendReplyMessageV2:
		c.response = sendFrame(s.sendReply(c.worker, c.cmd, from, &host, c.respondLater), from.oneway)
	default:
		c.process(job, from)
	}
}

// process runs the processor of the request's code.
func (c *controlCall) process(job *controlJob, from *sender) {
	s := c.pool.server
	code := wire.RequestCode(c.cmd.Code)
	process := s.processors[code]
	if process == nil || c.queue.role == roleFast && isPop(code) {
		c.reply = wire.NotSupported(code)
		return
	}

	since := job.since
	request := c.newRequest(code, from, since)
	c.reply = process(request)
	if request.Fetched != nil {
		if parked := c.pool.park(c.queue, job, request.Fetched); parked {
			return
		}
	}

	if pending := c.end != nil && c.reply.None; !pending { // a pending call is counted when it responds
		s.countCall(code, stats.Call{Response: int32(c.reply.Code), Oneway: from.oneway}, since)
	}
	if deletesQueues(code) {
		s.polls.WakeDeleted()
	}
}

// newRequest returns the request as a processor sees it. since is when it was queued.
func (c *controlCall) newRequest(code wire.RequestCode, from *sender, since time.Time) *processor.Request {
	s := c.pool.server
	q := c.queue
	return &processor.Request{
		Cmd:     c.cmd,
		Conn:    q.conn,
		Peer:    s.relay.Peer(q.ref),
		Remote:  q.source,
		Claimed: q.remote,
		Context: q.ctx,
		Turn:    q.turn,
		Access:  c.access,
		EndTurn: func() { s.net.Post(int(q.ref.Loop), netio.Mail{Kind: netio.MailRerun, Ref: q.ref, Held: q.turn}) },
		Later: func() func(wire.Reply) {
			end := c.respondLater()
			// By the time this runs, the worker has reused c.cmd for another request.
			return func(reply wire.Reply) {
				s.countCall(code, stats.Call{Response: int32(reply.Code), Held: true, Oneway: from.oneway}, since)
				end(replyFrame(from.enc, from.opaque, from.oneway, &reply))
			}
		},
	}
}

// respondLater makes the request asynchronous, and returns the function that completes it. Only the
// first call counts, since after a panic both the worker and the processor may respond.
func (c *controlCall) respondLater() func(*netio.Buffer) {
	pool, ref := c.pool, c.queue.ref
	var once sync.Once
	c.end = func(response *netio.Buffer) { once.Do(func() { pool.post(ref, response) }) }
	return c.end
}

// finish returns the results of serve.
func (c *controlCall) finish(parked bool) (response *netio.Buffer, later bool) {
	c.pool.server.throttled(c.reply.Cause, c.reply.Remark)
	later = c.end != nil || parked
	switch {
	case !later && c.response == nil:
		return c.encodeReply(), false
	case c.end != nil && !c.reply.None: // it failed after it had become asynchronous
		c.end(c.encodeReply())
	}
	return c.response, later
}

func (c *controlCall) encodeReply() *netio.Buffer {
	return replyFrame(c.cmd.Encoding, c.cmd.Opaque, c.cmd.IsOneway(), &c.reply)
}

// deletesQueues reports whether a request may delete queues on which pulls are held.
func deletesQueues(code wire.RequestCode) bool {
	return code == wire.RequestDeleteTopicInBroker || code == wire.RequestCleanExpiredConsumeQueue || code == wire.RequestCleanUnusedTopic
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
