package remoting

import (
	"slices"
	"sync"

	"peregrine/broker/fetch"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
)

// coldReaders serve pulls whose units or records are not in memory. A page fault on an event loop
// would stall all its connections.
type coldReaders struct {
	server *Server
	jobs   chan pullRequest
	done   sync.WaitGroup
}

func startColdReaders(s *Server, count int) *coldReaders {
	r := &coldReaders{server: s, jobs: make(chan pullRequest, coldJobsMax)}
	for range count {
		r.done.Add(1)
		go r.run()
	}
	return r
}

// stop waits for the queued jobs. submit must not be called afterwards.
func (r *coldReaders) stop() {
	close(r.jobs)
	r.done.Wait()
}

// submit queues a pull, or rejects it if the queue is full.
func (r *coldReaders) submit(ls *loopState, c *netio.Conn, req *pullRequest) {
	select {
	case r.jobs <- *req:
		c.BeginRequest()
		ls.count[countColdPulls]++
	default:
		ls.count[countBusy]++
		c.Out = wire.AppendPullResponse(c.Out, req.enc, req.opaque, wire.ResponseSystemBusy,
			"[OVERLOAD]system busy, start flow control for a while (limit coldJobsMax)", nil, 0)
	}
}

func (r *coldReaders) run() {
	defer r.done.Done()
	var res fetch.Result
	for req := range r.jobs {
		buf := r.read(&req, &res)
		r.server.net.Post(int(req.ref.Loop), netio.Mail{Kind: netio.MailResponse, Done: 1, Ref: req.ref, Buf: buf})
	}
}

// read returns the response frame. Its header depends on the records, so space is reserved for it.
func (r *coldReaders) read(req *pullRequest, res *fetch.Result) *netio.Buffer {
	s, buf := r.server, netio.GetBuffer(coldBufferBytes)
	res.Copied = buf.B[:coldHeaderBytes]
	err := s.fetch.Scan(&req.Request, store.Blocking, res)
	buf.B, res.Copied = res.Copied, nil
	if err != nil {
		s.coldErrors.Add(1)
		s.logger.Warn("reading messages for a pull failed", "topic", req.Queue().Topic(), "queue", req.Queue().ID(),
			"offset", req.Offset, "err", err)
		buf.B = wire.AppendPullResponse(buf.B[:0], req.enc, req.opaque, wire.ResponseSystemError,
			"the store cannot be read: "+err.Error(), nil, 0)
		return buf
	}
	s.fetch.Delivered(&req.Request, res)
	buf.B = slices.Replace(buf.B, 0, coldHeaderBytes, req.appendHeader(make([]byte, 0, coldHeaderBytes), res)...)
	return buf
}
