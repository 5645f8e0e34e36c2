package remoting

import (
	"slices"
	"sync"
	"time"

	"peregrine/broker/fetch"
	"peregrine/broker/frontend"
	"peregrine/internal/account"
	"peregrine/internal/linked"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
)

// coldReaders serve pulls whose units or records are not in memory. A page fault on an event loop
// would stall all its connections. They also parse and evaluate SQL92 filters.
type coldReaders struct {
	server *Server
	queued *account.Slots // pulls in jobs
	parked *account.Slots // pulls that wait for the tier
	wake   chan struct{}  // has room for an element per reader

	mu   sync.Mutex // a leaf lock
	jobs account.Queue[*coldPull]
}

// coldPull is a pull for which bytes are reserved on its connection. That limits a connection to
// a few at a time. The reader posts it back to the loop, after the response if there is one.
type coldPull struct {
	pullRequest
	conn            *conn
	element         linked.Element[*coldPull]
	reserved        int
	again           bool // there is no response yet; the loop runs the pull again
	messages, bytes int  // in the response
	parked          bool // it waits for the tier, and is posted once more
}

var errColdBusy = wire.Busy(wire.CauseColdReads, "[OVERLOAD]system busy, start flow control for a while (limit coldJobsMax)")

var errTierBusy = wire.Busy(wire.CauseColdReads, "[OVERLOAD]too many pulls are waiting for the tier (limit coldJobsMax)")

func startColdReaders(s *Server, count int) *coldReaders {
	r := &coldReaders{server: s, queued: account.NewSlots(coldJobsMax), parked: account.NewSlots(coldJobsMax)}
	r.wake = make(chan struct{}, count)
	r.jobs.Workers = count
	for range count {
		a := new(frontend.Activity)
		s.front.Watch("a cold reader", a)
		s.front.Go(func() { r.run(a) })
	}
	return r
}

// submit queues a pull, or rejects it if the queue is full. It returns false if the pull must be
// deferred.
func (r *coldReaders) submit(c *conn, req *pullRequest) bool {
	size := max(req.MaxBytes, r.server.fetch.BatchBytes())
	if !c.Net.Admit(size) {
		return false
	}
	owner := c.Net.Account()
	if !r.queued.Take(owner, 1) {
		c.rejectPull(req, frontend.ForAccount(errColdBusy, owner))
		return true
	}
	c.Net.Reserve(size)
	c.Net.BeginRequest()
	if req.MaxBytes == 0 && !req.IsSQL() {
		c.loop.count[countColdPulls]++
	}
	job := &coldPull{pullRequest: *req, conn: c, reserved: size}
	job.element.Value = job
	r.update(func() { r.jobs.Push(owner, &job.element) })
	return true
}

// update changes the queue, and wakes a reader if a pull may run.
func (r *coldReaders) update(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change()
	if r.jobs.IsReady() {
		select {
		case r.wake <- struct{}{}:
		default:
		}
	}
}

// RunOnLoop runs when a reader is done with job.
func (job *coldPull) RunOnLoop() {
	c := job.conn
	if !c.Attach() {
		return
	}
	c.Net.Release(job.reserved)
	if job.again {
		c.rerun(&job.pullRequest)
	} else if !job.parked {
		c.loop.countPull(job.messages, job.bytes)
	}
	c.runDeferred()
}

func (r *coldReaders) run(a *frontend.Activity) {
	var res fetch.Result
	for {
		select {
		case <-r.server.front.Stopping():
			return
		case <-r.wake:
			a.Begin()
			r.serveNext(&res)
			a.End()
		}
	}
}

func (r *coldReaders) serveNext(res *fetch.Result) {
	var job *coldPull
	var owner account.ID
	r.update(func() { job, owner, _ = r.jobs.Pop() })
	if job == nil {
		return
	}
	r.queued.Add(owner, -1)
	began := time.Now()
	if buf := r.read(job, res); buf != nil {
		r.server.front.Post(netio.Mail{Kind: netio.MailResponse, Ref: job.ref, Buf: buf})
	}
	if !job.parked {
		job.conn.Finish(job)
	}
	r.update(func() { r.jobs.Done(owner, time.Since(began)) })
}

// park runs a pull again when the tier has fetched its messages. Meanwhile it occupies neither a
// reader nor the bytes of its connection. It fails if too many pulls wait.
func (r *coldReaders) park(job *coldPull, fetched <-chan struct{}) *wire.Error {
	job.tierWaits++
	owner := job.conn.Net.Account()
	if !r.parked.Take(owner, 1) {
		return frontend.ForAccount(errTierBusy, owner)
	}
	next := &coldPull{pullRequest: job.pullRequest, conn: job.conn, again: true}
	job.parked = true
	job.conn.loop.Post(job)
	r.server.front.Go(func() {
		defer r.parked.Add(owner, -1)
		select {
		case <-fetched:
			next.conn.Finish(next)
		case <-r.server.front.Stopping():
		}
	})
	return nil
}

// read returns the response frame, or sets req.again or req.parked and returns nil.
// The header depends on the records, so space is reserved for it.
func (r *coldReaders) read(req *coldPull, res *fetch.Result) *netio.Buffer {
	s, size := r.server, coldBufferBytes
	if req.reserved > s.fetch.BatchBytes() || req.BeforeLog() {
		size = min(coldHeaderBytes+req.reserved, wire.MaxFrameSize)
	}
	buf := netio.GetBuffer(size)
	if forbidden, err := s.fetch.Prepare(&req.Request); err != nil {
		buf.B = req.appendError(buf.B[:0], forbidden, err)
		return buf
	}
	if s.isOverQuota(&req.pullRequest) {
		netio.PutBuffer(buf)
		req.again = true
		return nil
	}
	req.MaxBytes = req.reserved
	res.Copied = buf.B[:coldHeaderBytes]
	err := s.fetch.Scan(&req.Request, store.Blocking, res)
	buf.B = res.Copied
	res.Copied = nil
	if err == fetch.ErrTooLarge || err == nil && req.waitsAgain(res) {
		netio.PutBuffer(buf)
		req.again = true
		req.MaxBytes = res.Bytes
		return nil
	}
	store.ChargeFetch(err, req.Account)
	if fetched := store.Pending(err); fetched != nil && req.tierWaits < store.PendingWaitsMax {
		if rejection := r.park(req, fetched); rejection != nil {
			s.front.Throttled(rejection.Cause, rejection.Remark)
			buf.B = wire.AppendPullResponse(buf.B[:0], req.enc, req.opaque, rejection.Code, rejection.Remark, nil, 0)
			return buf
		}
		netio.PutBuffer(buf)
		return nil
	}
	if err != nil {
		s.coldErrors.Add(1)
		s.logger.Warn("reading messages for a pull failed", "topic", req.Queue().Topic(), "queue", req.Queue().ID(),
			"offset", req.Offset, "err", err)
		buf.B = wire.AppendPullResponse(buf.B[:0], req.enc, req.opaque, wire.ResponseSystemError,
			"the store cannot be read: "+err.Error(), nil, 0)
		return buf
	}
	s.delivered(&req.pullRequest, res)
	req.messages = res.Messages
	req.bytes = res.Bytes
	buf.B = slices.Replace(buf.B, 0, coldHeaderBytes, req.appendHeader(make([]byte, 0, coldHeaderBytes), res)...)
	return buf
}
