package remoting

import (
	"bytes"
	"container/list"
	"context"
	"net/netip"
	"sync"
	"time"

	"peregrine/broker/clients"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
)

// lane is a class of requests with its own workers, so that it never waits for another class.
type lane uint8

const (
	laneBroker  lane = iota
	laneNamesrv      // may parse large bodies and write files
	laneRoutes       // route queries
	laneCount
)

// controlJob is a request for a control worker.
type controlJob struct {
	frame  []byte
	cost   int64 // bytes charged to the budget
	since  time.Time
	lane   lane
	enc    wire.Encoding
	silent bool // expects no response
	opaque int32
	// See park.
	tierWaits int
	parked    bool
}

// popTurn lets one held pop of a connection respond at a time, and only while the client reads.
type popTurn chan struct{}

// controlQueue holds the requests of one connection.
type controlQueue struct {
	// Immutable.
	ref            netio.ConnRef
	conn           clients.ConnID
	role           role
	remote, source netip.AddrPort  // as in netio.Conn
	ctx            context.Context // ends when the connection closes
	cancel         context.CancelFunc
	turn           popTurn

	// Guarded by controlPool.mu.
	jobs    []controlJob
	bytes   int64         // cost of jobs and of the running request
	ready   *list.Element // its place in a lane, if it waits for a worker
	readyIn lane
	running bool
	parked  int // requests that wait for the tier
	posted  int // response bytes since the loop last confirmed that the client reads
	closed  bool
}

// controlPool serves the requests that may block. Connections take turns, one request at a time.
// Each is served in order and its close event comes last, so a heartbeat cannot register a
// connection that has already been cleaned up.
type controlPool struct {
	server  *Server
	workers []*controlWorker

	mu    sync.Mutex // a leaf lock
	lanes [laneCount]struct {
		ready list.List // of *controlQueue
		wake  sync.Cond
	}
	holders map[*controlQueue]struct{} // queues with bytes > 0
	bytes   int64
	stopped bool
}

func startControlPool(s *Server, workers [laneCount]int) *controlPool {
	p := &controlPool{server: s, holders: map[*controlQueue]struct{}{}}
	for l := range laneCount {
		p.lanes[l].wake.L = &p.mu
		for range workers[l] {
			w := new(controlWorker)
			if l == laneBroker {
				w.batch = s.produce.NewBatch()
			}
			p.workers = append(p.workers, w)
			s.workers.Go(func() { p.run(w, l) })
		}
	}
	return p
}

// stop makes the workers exit after their current request.
func (p *controlPool) stop() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stopped = true
	for l := range p.lanes {
		p.lanes[l].wake.Broadcast()
	}
}

var errControlBusy = wire.Busy(wire.CauseControlQueue,
	"[OVERLOAD]system busy, start flow control for a while (too many or too large requests for the control workers)")

// submit queues a copy of the frame, or rejects it if there is no room.
func (p *controlPool) submit(ls *loopState, c *netio.Conn, cmd *wire.Command, frame []byte) {
	s, state := p.server, c.State.(*connState)
	if state.control == nil {
		state.control = &controlQueue{ref: c.Ref, conn: state.id, role: s.roles[c.Listener], remote: c.Remote, source: c.Source}
		state.control.turn = make(popTurn, 1)
		state.control.ctx, state.control.cancel = context.WithCancel(context.Background())
	}
	q := state.control
	job := controlJob{cost: controlJobBytes + decodedPerByte*int64(len(frame)), since: time.Now(), lane: q.role.lane(),
		enc: cmd.Encoding, opaque: cmd.Opaque, silent: cmd.IsOneway() || cmd.IsResponse()}
	switch wire.RequestCode(cmd.Code) {
	case wire.RequestGetRouteInfoByTopic:
		if q.role == roleNamesrv && job.cost <= controlFreeBytes {
			job.lane = laneRoutes
		}
	case wire.RequestSendMessage, wire.RequestSendMessageV2, wire.RequestSendBatchMessage,
		wire.RequestSendReplyMessage, wire.RequestSendReplyMessageV2:
		job.cost = controlJobBytes + int64(len(frame)) // the body is not decoded
	}
	if !p.makeRoom(q, job.cost) {
		s.throttled(errControlBusy.Cause, errControlBusy.Remark)
		if !job.silent {
			ls.reject(c, cmd, errControlBusy)
		}
		return
	}
	job.frame = bytes.Clone(frame)
	c.BeginRequest()
	ls.count[countControl]++
	p.update(q, func() { q.jobs = append(q.jobs, job) })
}

// makeRoom charges cost to q, if necessary by rejecting the newest requests of the connections that
// hold the most. It returns false if q is one of those, or if that does not free enough.
func (p *controlPool) makeRoom(q *controlQueue, cost int64) (ok bool) {
	limit := max(p.server.budget.Control, int64(p.server.config.Get().MaxMessageSize)+1<<20)
	var evicted map[netio.ConnRef][]controlJob
	p.mu.Lock()
	free := len(q.jobs) == 0 && cost <= controlFreeBytes
	switch {
	case len(q.jobs) >= controlJobsMax || cost > limit:
	case p.bytes+cost <= limit || free && p.bytes <= limit+limit/4:
		ok = true
	case free || q.bytes == 0 || q.bytes+cost <= limit/int64(len(p.holders)):
		evicted = p.evict(q, cost, (limit-cost)/int64(2*len(p.holders)))
		ok = free || p.bytes+cost <= limit
	}
	if ok {
		p.charge(q, cost)
	}
	p.mu.Unlock()
	for ref, jobs := range evicted {
		buf := netio.GetBuffer(0)
		for _, job := range jobs {
			p.server.throttled(errControlBusy.Cause, errControlBusy.Remark)
			if !job.silent {
				buf.B = wire.AppendResponse(buf.B, job.enc, job.opaque, errControlBusy.Code, errControlBusy.Remark, nil, nil)
			}
		}
		p.server.net.Post(int(ref.Loop), netio.Mail{Kind: netio.MailResponse, Done: int32(len(jobs)), Ref: ref, Buf: buf})
	}
	return ok
}

// evict shortens the queues other than keep to share bytes and returns the removed requests. A
// request that is next in turn yields only to a smaller one of the given cost, unless its client
// has left.
func (p *controlPool) evict(keep *controlQueue, cost, share int64) map[netio.ConnRef][]controlJob {
	evicted := map[netio.ConnRef][]controlJob{}
	for q := range p.holders {
		for n := len(q.jobs) - 1; n >= 0 && q != keep && q.bytes > share; n-- {
			if n == 0 && q.ready != nil && !q.closed && q.bytes <= max(cost, controlFreeBytes) {
				break
			}
			evicted[q.ref] = append(evicted[q.ref], q.jobs[n])
			p.charge(q, -q.jobs[n].cost)
			q.jobs[n] = controlJob{}
			q.jobs = q.jobs[:n]
			if n == 0 && q.ready != nil {
				p.lanes[q.readyIn].ready.Remove(q.ready)
				q.ready = nil
				p.schedule(q)
			}
		}
		if len(evicted[q.ref]) > len(q.jobs) {
			q.jobs = append([]controlJob(nil), q.jobs...) // frees the array
		}
	}
	return evicted
}

func (p *controlPool) charge(q *controlQueue, delta int64) {
	p.bytes += delta
	q.bytes += delta
	if q.bytes > 0 {
		p.holders[q] = struct{}{}
	} else {
		delete(p.holders, q)
	}
}

// update changes q under the lock and schedules it.
func (p *controlPool) update(q *controlQueue, change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
	p.schedule(q)
}

// schedule puts q at the end of a lane if it has work that may run.
func (p *controlPool) schedule(q *controlQueue) {
	if q.running || q.ready != nil || !q.closed && (len(q.jobs) == 0 || q.posted > controlPostedMax) {
		return
	}
	q.readyIn = q.role.lane()
	if len(q.jobs) > 0 {
		q.readyIn = q.jobs[0].lane
	}
	q.ready = p.lanes[q.readyIn].ready.PushBack(q)
	p.lanes[q.readyIn].wake.Signal()
}

// resume lets the workers and held pops continue with c if its client reads. Otherwise
// MailDrained follows.
func (p *controlPool) resume(c *netio.Conn) {
	state := c.State.(*connState)
	if state.popsPaused && !c.IsBackedUp() {
		state.popsPaused = false
		<-state.control.turn // it is full, so this does not block
	}
	if state.controlPaused && !c.IsBackedUp() {
		state.controlPaused = false
		p.update(state.control, func() { state.control.posted = 0 })
	}
}

// park queues a request again when the tier has fetched what it needs, so that it delays no other
// one. It returns false if the request must fail.
func (p *controlPool) park(q *controlQueue, job *controlJob, fetched <-chan struct{}) bool {
	job.tierWaits++
	if job.tierWaits > store.PendingWaitsMax {
		return false
	}
	next := *job
	p.mu.Lock()
	defer p.mu.Unlock()
	if q.parked >= controlJobsMax || p.bytes > p.server.budget.Control/2 {
		return false
	}
	q.parked++
	job.parked = true
	p.charge(q, next.cost)
	go func() {
		<-fetched
		queued := false
		p.update(q, func() {
			q.parked--
			if q.closed {
				p.charge(q, -next.cost)
			} else {
				q.jobs = append(q.jobs, next)
				queued = true
			}
		})
		if !queued {
			p.post(q.ref, nil)
		}
	}()
	return true
}

// connClosed queues the close event. q is nil if the workers have never seen the connection.
func (p *controlPool) connClosed(q *controlQueue) {
	if q != nil {
		q.cancel()
		p.update(q, func() { q.closed = true })
	}
}

// next waits for a turn in lane l. A job without a frame is the close event. q is nil after stop.
func (p *controlPool) next(l lane) (q *controlQueue, job controlJob) {
	p.mu.Lock()
	defer p.mu.Unlock()
	ready := &p.lanes[l].ready
	for ready.Len() == 0 && !p.stopped {
		p.lanes[l].wake.Wait()
	}
	if p.stopped {
		return nil, job
	}
	q = ready.Remove(ready.Front()).(*controlQueue)
	q.ready = nil
	q.running = true
	if len(q.jobs) > 0 {
		job = q.jobs[0]
		q.jobs[0] = controlJob{}
		q.jobs = q.jobs[1:]
		if len(q.jobs) == 0 {
			q.jobs = nil
		}
	}
	return q, job
}

func (p *controlPool) run(w *controlWorker, l lane) {
	for {
		w.end()
		q, job := p.next(l)
		if q == nil {
			return
		}
		w.begin()
		if job.frame == nil {
			p.server.forget(q) // q stays marked as running, so it is never scheduled again
			continue
		}
		size, paused := p.work(w, q, &job), false
		p.update(q, func() {
			p.charge(q, -job.cost)
			q.running = false
			q.posted += size
			paused = q.posted > controlPostedMax && !q.closed
		})
		if paused {
			p.server.net.Post(int(q.ref.Loop), netio.Mail{Kind: netio.MailRerun, Ref: q.ref, Held: q})
		}
	}
}
