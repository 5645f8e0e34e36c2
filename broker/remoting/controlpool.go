package remoting

import (
	"net/netip"
	"runtime/debug"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/clients"
	"peregrine/broker/produce"
	"peregrine/broker/remoting/processor"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/netio"
	"peregrine/wire"
)

// controlJob is a frame or a close event for a control worker.
type controlJob struct {
	ref      netio.ConnRef
	conn     clients.ConnID
	remote   netip.AddrPort
	listener int
	frame    *netio.Buffer // nil if the connection has closed
	since    time.Time     // arrival time of the frame
}

// controlPool serves the requests that may block. A connection always maps to the same worker,
// which keeps its requests and its close event in order: a heartbeat cannot register a connection
// that has already been cleaned up.
type controlPool struct {
	server  *Server
	workers []controlWorker
	bytes   atomic.Int64 // total size of the queued frames
	done    sync.WaitGroup
}

type controlWorker struct {
	mu      sync.Mutex
	jobs    []controlJob // guarded by mu
	frames  int          // guarded by mu: jobs with a frame
	stopped bool         // guarded by mu
	wake    chan struct{}

	decoder wire.Decoder
	command wire.Command
	batch   *produce.Batch
	codec   sendCodec
	waited  stagetime.Stage // time that requests spend in the queue
}

func startControlPool(s *Server, count int) *controlPool {
	p := &controlPool{server: s, workers: make([]controlWorker, count)}
	for i := range p.workers {
		w := &p.workers[i]
		w.wake = make(chan struct{}, 1)
		w.batch = s.produce.NewBatch()
		p.done.Add(1)
		go p.run(w)
	}
	return p
}

// stop waits for the queued jobs and ends the workers.
func (p *controlPool) stop() {
	for i := range p.workers {
		w := &p.workers[i]
		w.mu.Lock()
		w.stopped = true
		w.mu.Unlock()
		w.notify()
	}
	p.done.Wait()
}

func (w *controlWorker) notify() {
	select {
	case w.wake <- struct{}{}:
	default:
	}
}

func (p *controlPool) workerOf(ref netio.ConnRef) *controlWorker {
	return &p.workers[(uint(ref.Slot)+uint(ref.Loop))%uint(len(p.workers))]
}

// submit queues a copy of the frame for the connection's worker, or rejects it if the queue is
// full.
func (p *controlPool) submit(ls *loopState, c *netio.Conn, cmd *wire.Command, frame []byte) {
	w := p.workerOf(c.Ref)
	full := p.bytes.Load() > controlBytesMax
	if !full {
		job := controlJob{ref: c.Ref, conn: c.State.(*connState).id, remote: c.Remote, listener: c.Listener,
			frame: netio.GetBuffer(len(frame)), since: time.Now()}
		job.frame.B = append(job.frame.B, frame...)
		w.mu.Lock()
		if full = w.frames >= controlJobsMax; !full {
			w.jobs = append(w.jobs, job)
			w.frames++
			p.bytes.Add(int64(len(frame)))
		}
		w.mu.Unlock()
		if !full {
			c.BeginRequest()
			ls.count[countControl]++
			w.notify()
			return
		}
		netio.PutBuffer(job.frame)
	}
	ls.count[countBusy]++
	if !cmd.IsResponse() {
		ls.reject(c, cmd, errControlBusy)
	}
}

var errControlBusy = wire.NewError(wire.ResponseSystemBusy, "[OVERLOAD]system busy, start flow control for a while")

// connClosed queues the close event. It is exempt from the limits, since there is only one per
// connection.
func (p *controlPool) connClosed(c *netio.Conn) {
	w := p.workerOf(c.Ref)
	w.mu.Lock()
	w.jobs = append(w.jobs, controlJob{ref: c.Ref, conn: c.State.(*connState).id, remote: c.Remote, listener: c.Listener})
	w.mu.Unlock()
	w.notify()
}

func (p *controlPool) run(w *controlWorker) {
	defer p.done.Done()
	var jobs []controlJob
	for {
		w.mu.Lock()
		jobs, w.jobs = w.jobs, jobs[:0]
		stopped := w.stopped
		w.mu.Unlock()
		if len(jobs) == 0 {
			if stopped {
				return
			}
			<-w.wake
			continue
		}
		for i := range jobs {
			p.work(w, &jobs[i])
			jobs[i] = controlJob{}
		}
	}
}

func (p *controlPool) work(w *controlWorker, job *controlJob) {
	s := p.server
	if job.frame == nil {
		if s.roles[job.listener] == roleNamesrv {
			s.namesrv.ConnClosed(job.ref)
		} else {
			s.locks.ConnClosed(job.conn)
			s.relay.ConnClosed(job.ref)
			s.clients.ConnClosed(job.conn)
		}
		return
	}
	w.waited.Took(time.Since(job.since), 1)
	response, later := p.serve(w, job)
	w.mu.Lock()
	w.frames--
	w.mu.Unlock()
	p.bytes.Add(-int64(len(job.frame.B)))
	netio.PutBuffer(job.frame)
	if !later {
		p.post(job.ref, response)
	}
}

// post completes a request. response is nil if there is nothing to write.
func (p *controlPool) post(ref netio.ConnRef, response *netio.Buffer) {
	p.server.net.Post(int(ref.Loop), netio.Mail{Kind: netio.MailResponse, Done: 1, Ref: ref, Buf: response})
}

func replyFrame(enc wire.Encoding, opaque int32, oneway bool, reply *wire.Reply) *netio.Buffer {
	if reply.None || oneway {
		return nil
	}
	buf := netio.GetBuffer(512 + len(reply.Body))
	buf.B = wire.AppendReply(buf.B, enc, opaque, reply)
	return buf
}

// serve returns the response frame, or nil if there is none. If later is true, the processor
// completes the request itself. A panic fails only this request.
func (p *controlPool) serve(w *controlWorker, job *controlJob) (response *netio.Buffer, later bool) {
	s, cmd := p.server, &w.command
	if err := w.decoder.Decode(job.frame.B, cmd); err != nil {
		panic("BUG: remoting: cannot decode a queued frame: " + err.Error())
	}
	if cmd.IsResponse() {
		s.relay.Complete(job.ref, cmd)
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
		if later = end != nil; !later && response == nil {
			response = replyFrame(cmd.Encoding, cmd.Opaque, cmd.IsOneway(), &reply)
		} else if later && !reply.None {
			end(replyFrame(cmd.Encoding, cmd.Opaque, cmd.IsOneway(), &reply))
		}
	}()
	if s.roles[job.listener] == roleNamesrv {
		reply = s.namesrv.Process(cmd, job.ref, job.remote)
		return nil, false
	}
	respondLater := func() func(*netio.Buffer) {
		ref := job.ref
		var once sync.Once
		end = func(response *netio.Buffer) { once.Do(func() { p.post(ref, response) }) }
		return end
	}
	host := message.HostOf(job.remote)
	from := &sender{opaque: cmd.Opaque, enc: cmd.Encoding, oneway: cmd.IsOneway()}
	switch code := wire.RequestCode(cmd.Code); code {
	case wire.RequestSendMessage, wire.RequestSendMessageV2, wire.RequestSendBatchMessage:
		response = sendFrame(s.blockingSend(w, cmd, from, &host), from.oneway)
	case wire.RequestSendReplyMessage, wire.RequestSendReplyMessageV2:
		response = sendFrame(s.sendReply(w, cmd, from, &host, respondLater), from.oneway)
	default:
		process := s.processors[code]
		if process == nil || code == wire.RequestPopLiteMessage && s.roles[job.listener] == roleFast {
			reply = wire.Reply{Code: wire.ResponseRequestCodeNotSupported,
				Remark: " request type " + strconv.Itoa(int(cmd.Code)) + " not supported"}
			break
		}
		reply = process(&processor.Request{Cmd: cmd, Conn: job.conn, Peer: s.relay.Peer(job.ref), Remote: job.remote,
			Later: func() func(wire.Reply) {
				end := respondLater()
				return func(reply wire.Reply) { end(replyFrame(from.enc, from.opaque, from.oneway, &reply)) }
			}})
	}
	return response, false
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
