package remoting

import (
	"bytes"
	"strconv"
	"strings"
	"sync"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/broker/front/remoting/processor"
	"peregrine/broker/produce"
	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/internal/buffer"
	"peregrine/internal/message"
	"peregrine/wire"
)

// controlJob is a request for a control worker. It implements frontend.Job.
type controlJob struct {
	frontend.Request
	conn       *conn
	frame      []byte
	to         sender
	misreading wire.Misreading

	// With keepsResponse, Run leaves the response for End to write.
	keepsResponse bool
	response      *buffer.Buffer
}

// misreading returns how the peer would take a failure of cmd. A node that has forwarded cmd needs
// the real rejection, and itself keeps that rejection from the client.
func (c *conn) misreading(cmd *wire.Command) wire.Misreading {
	if c.Forwarded {
		return wire.MisreadsNothing
	}
	return cmd.Misreading()
}

// workerState is the scratch space of one control worker.
type workerState struct {
	decoder  wire.Decoder
	command  wire.Command
	batch    *produce.Batch // nil without a broker
	codec    sendCodec
	verifier acl.Verifier
}

// submit queues a copy of the frame, or rejects it if there is no room.
func (c *conn) submit(cmd *wire.Command, frame []byte) {
	row := cmd.Row()
	job := &controlJob{conn: c, to: sender{opaque: cmd.Opaque, enc: cmd.Encoding, oneway: cmd.IsOneway() || cmd.IsResponse()}}
	job.misreading = c.misreading(cmd)
	job.Bytes = decodedPerByte * len(frame)
	job.Settles = row.Has(wire.Settles)
	switch row.RunsOn {
	case wire.OnRouteWorker:
		if c.Port == frontend.PortNamesrv && job.Bytes <= frontend.SmallJobBytes {
			job.Lane = frontend.LaneRoutes
		}
	case wire.OnSendPath, wire.OnReplyWorker:
		// Charge only the frame itself, because the body of a message is not decoded into copies.
		job.Bytes = len(frame)
	}
	if c.Port != frontend.PortNamesrv && c.server.mayWaitForDisk(cmd) {
		job.Lane = frontend.LaneDisk
	}
	// This client would skip its backlog if the request timed out. So the request must wait neither
	// for a free worker, nor for an earlier job of its connection that waits for the disk or a
	// slave. The request can thus overtake a one-way commit, as it can in Apache RocketMQ.
	if cmd.Misreading() == wire.MisreadsAnyFailure && len(frame) <= frontend.RetainedFrameMax {
		job.frame = bytes.Clone(frame)
		c.Go(&job.Request, job)
		return
	}
	job.Admitted = func() { job.frame = bytes.Clone(frame) }
	c.Submit(&job.Request, job)
}

// mayWaitForDisk reports whether the processor of cmd may read records that are not in memory. It
// does not block. A send-back of a recent message must not queue behind such requests, because the
// heartbeats and offset commits of its connection would wait with it.
func (s *Server) mayWaitForDisk(cmd *wire.Command) bool {
	row := cmd.Row()
	if row.RecordField == "" {
		return row.Has(wire.ReadsOldRecords)
	}
	field, _ := cmd.GetExt(row.RecordField)
	offset, _ := strconv.ParseInt(string(field), 10, 64) // the processor rejects a malformed offset
	phy := message.PhyOffset(offset)
	return !s.o.Store.IsHot(phy) || !s.o.Store.CommitLog().IsResident(phy, phy+1)
}

// End implements frontend.Job. It always has an error, since Run responds by itself.
func (j *controlJob) End(err *wire.Error) {
	if out := &j.conn.Net.Out; !j.to.oneway {
		*out = wire.AppendReply(*out, j.to.enc, j.to.opaque, j.misreading.Avoid(err.Reply()))
	}
}

// Run implements frontend.Job.
func (j *controlJob) Run(worker *frontend.Worker) frontend.Outcome {
	w := j.conn.server.stateOf(worker)
	outcome := j.serve(worker, w)
	if len(j.frame) > frontend.RetainedFrameMax {
		w.decoder = wire.Decoder{}
		w.command = wire.Command{}
		w.codec = sendCodec{}
	}
	return outcome
}

func (s *Server) stateOf(worker *frontend.Worker) *workerState {
	if worker.State == nil {
		w := new(workerState)
		if s.o.Produce != nil {
			w.batch = s.o.Produce.NewBatch()
		}
		worker.State = w
	}
	return worker.State.(*workerState)
}

// forget removes a closed connection from the tables.
func (s *Server) forget(c *frontend.Conn) {
	if c.Port == frontend.PortNamesrv {
		// If the connection has only moved, the broker that registered through it is still there,
		// and keeps its routes.
		if !c.Moved {
			s.namesrv.ConnClosed(c.Net.Ref)
		}
		return
	}
	// If the connection has only moved, its orderly consumer is still there, and keeps its queue
	// locks.
	if !c.Moved {
		s.o.Locks.ConnClosed(c.ID)
	}
	s.relay.ConnClosed(c.Net.Ref)
	s.o.Clients.ConnClosed(c.ID)
}

// clipRemark bounds a remark, which may quote the request.
func clipRemark(remark string) string {
	if len(remark) > remarkBytesMax {
		return strings.ToValidUTF8(remark[:remarkBytesMax], "") + "…"
	}
	return remark
}

func replyFrame(enc wire.Encoding, opaque int32, oneway bool, reply *wire.Reply) *buffer.Buffer {
	if reply.None || oneway {
		return nil
	}
	reply.Remark = clipRemark(reply.Remark)
	buf := buffer.Get(512 + len(reply.Body))
	buf.B = wire.AppendReply(buf.B, enc, opaque, reply)
	return buf
}

// controlCall is a request that a worker is serving. A processor that responds later may keep it
// alive, so it does not refer to the job, which holds the frame.
type controlCall struct {
	conn   *conn
	worker *frontend.Worker
	state  *workerState
	cmd    *wire.Command
	access *acl.Call

	queued       time.Time
	mayAwaitTier bool

	reply    wire.Reply
	lent     *buffer.Buffer       // see processor.Request.Lent
	response *buffer.Buffer       // set in place of reply by sends, which encode their own responses
	end      func(*buffer.Buffer) // set if the request is completed asynchronously
	fetched  <-chan struct{}      // set if it waits for the tier, and is then served again
}

// serve runs the request. After a panic it responds too, since a processor may have begun to.
func (j *controlJob) serve(worker *frontend.Worker, w *workerState) (outcome frontend.Outcome) {
	s := j.conn.server
	cmd := &w.command
	if err := w.decoder.Decode(j.frame, cmd); err != nil {
		panic("BUG: remoting: cannot decode a queued frame: " + err.Error())
	}
	if cmd.IsResponse() { // a client responds to a request of the broker
		s.relay.Complete(j.conn.Net.Ref, cmd)
		j.conn.Respond(nil)
		return frontend.Outcome{Next: frontend.Responded}
	}

	c := &controlCall{conn: j.conn, worker: worker, state: w, cmd: cmd, reply: wire.Reply{None: true}}
	c.queued = j.Queued()
	c.mayAwaitTier = j.MayAwaitTier()
	defer func() {
		if v := recover(); v != nil {
			s.front.Panicked(v, "code", cmd.Code)
			c.reply = frontend.ErrPanic.Reply()
		}
		outcome = c.finish(j)
	}()
	c.run(j.to)
	return outcome // the deferred function sets it, with or without a panic
}

// run authorizes the request and passes it to whatever serves its code.
func (c *controlCall) run(from sender) {
	s := c.conn.server
	access, denial := c.conn.authorize(c.state, c.cmd)
	if denial != nil {
		c.reply = denial.Reply()
		return
	}
	if rejection := c.refuseLate(); rejection != nil {
		c.reply = *rejection
		return
	}
	c.access = access
	defer func() {
		// A request that waits for the tier will be served again. Audit it then, so that it is
		// logged only once.
		if c.fetched == nil {
			access.Audit(c.cmd, c.reply.Code)
		}
	}()
	if c.conn.Port == frontend.PortNamesrv {
		c.reply = s.namesrv.Process(c.cmd, c.conn.Net.Ref, c.conn.Net.Source)
		return
	}

	c.state.codec.access = access
	switch c.cmd.Row().RunsOn {
	case wire.OnSendPath:
		c.response = sendFrame(s.blockingSend(c.state, c.cmd, &from, c.conn), from.oneway)
	case wire.OnReplyWorker:
		c.response = sendFrame(s.sendReply(c.state, c.cmd, &from, c.conn, c.respondLater), from.oneway)
	default:
		c.process(from)
	}
}

// refuseLate returns the response to a change whose sender may have given up, and otherwise nil.
// Package gateway judges the time before the queue.
func (c *controlCall) refuseLate() *wire.Reply {
	if c.cmd.Row().Has(wire.AdminChange) {
		isStarved := !c.cmd.HasDeadline() && c.worker.IsStarved()
		if isStarved || (!c.cmd.IsOneway() && !c.worker.ClientWaits()) {
			return new(wire.ErrLate.Reply())
		}
	}
	return c.conn.server.clock.Rejection(c.cmd)
}

// process runs the processor of the request's code.
func (c *controlCall) process(from sender) {
	s := c.conn.server
	code := wire.RequestCode(c.cmd.Code)
	process := s.processors[code]
	if process == nil || !c.conn.portServes(code.Row()) {
		c.reply = wire.NotSupported(code)
		return
	}

	since := c.queued
	request := c.newRequest(code, from, since)
	c.reply = process(request)
	c.lent = request.Lent
	c.conn.Slow(request.Delay)
	if request.Fetched != nil && c.mayAwaitTier {
		c.fetched = request.Fetched
		return
	}

	if pending := c.end != nil && c.reply.None; !pending { // a pending call is counted when it responds
		s.countCall(code, stats.Call{Response: int32(c.reply.Code), Oneway: from.oneway}, time.Since(since))
	}
	if code.Row().Has(wire.DeletesQueues) {
		s.o.Polls.WakeDeleted()
	}
}

// newRequest returns the request as a processor sees it. since is when it was queued.
func (c *controlCall) newRequest(code wire.RequestCode, from sender, since time.Time) *processor.Request {
	s := c.conn.server
	nc := c.conn.Net
	seeks := &c.conn.seeks
	if c.conn.Port == frontend.PortFast {
		seeks = &s.o.Fetch.VIPSeeks
	}
	return &processor.Request{
		Cmd:       c.cmd,
		Conn:      c.conn.ID,
		Peer:      s.relay.Peer(nc.Ref),
		Remote:    nc.Source,
		Claimed:   nc.Remote,
		Context:   c.worker.Context(),
		Access:    c.access,
		Forwarded: c.conn.Forwarded,
		Seeks:     seeks,
		Later: func() func(wire.Reply) {
			end := c.respondLater()
			misreading := c.conn.misreading(c.cmd)
			// This function must not use c.cmd. By the time it runs, the worker has reused c.cmd
			// for another request.
			return func(reply wire.Reply) {
				s.countCall(code, stats.Call{Response: int32(reply.Code), Held: true, Oneway: from.oneway}, time.Since(since))
				end(replyFrame(from.enc, from.opaque, from.oneway, misreading.Avoid(reply)))
			}
		},
	}
}

// respondLater makes the request asynchronous, and returns the function that completes it. Only the
// first call counts, since after a panic both the worker and the processor may respond.
func (c *controlCall) respondLater() func(*buffer.Buffer) {
	conn := c.conn
	var once sync.Once
	c.end = func(response *buffer.Buffer) { once.Do(func() { conn.Respond(response) }) }
	return c.end
}

// finish responds, unless the request waits for the tier or has become asynchronous.
func (c *controlCall) finish(j *controlJob) frontend.Outcome {
	defer buffer.Put(c.lent)
	c.conn.server.front.Throttled(c.reply.Cause, c.reply.Remark)
	if c.fetched != nil {
		return frontend.Outcome{Next: frontend.AwaitsTier, Fetched: c.fetched}
	}
	outcome := frontend.Outcome{Next: frontend.Responded}
	if c.end != nil {
		// The request failed after it had become asynchronous, so complete it with that error.
		if !c.reply.None {
			c.end(c.encodeReply())
		}
		return outcome
	}
	if c.response == nil {
		c.response = c.encodeReply()
	}
	if c.response != nil {
		outcome.Bytes = len(c.response.B)
	}
	if j.keepsResponse {
		j.response = c.response
		outcome.Next = frontend.Done
		return outcome
	}
	c.conn.Respond(c.response)
	return outcome
}

func (c *controlCall) encodeReply() *buffer.Buffer {
	return replyFrame(c.cmd.Encoding, c.cmd.Opaque, c.cmd.IsOneway(), c.conn.misreading(c.cmd).Avoid(c.reply))
}

// countCall records the duration of a request other than a send or a pull.
func (s *Server) countCall(code wire.RequestCode, call stats.Call, took time.Duration) {
	call.Request = code.Row().Name
	// An unknown response code can only have been relayed from a client. Count it as SYSTEM_ERROR,
	// so that clients cannot create any number of metric labels.
	if call.Response != 0 && wire.ResponseCode(call.Response).Name() == "" {
		call.Response = int32(wire.ResponseSystemError)
	}
	s.calls.Took(call, took)
}

// sendFrame copies a send response into a pooled buffer. It returns nil if no response is due.
func sendFrame(frame []byte, oneway bool) *buffer.Buffer {
	if frame == nil || oneway {
		return nil
	}
	buf := buffer.Get(len(frame))
	buf.B = append(buf.B, frame...)
	return buf
}
