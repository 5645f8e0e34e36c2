package frontend

import (
	"cmp"
	"container/list"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/acl"
	"peregrine/internal/stagetime"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
)

// Lane is a class of jobs with its own workers, so that it never waits for another class.
type Lane uint8

// The lanes. Those of the name server have workers only if PortNamesrv is served.
const (
	LaneBroker  Lane = iota
	LaneNamesrv      // may parse large bodies and write files
	LaneRoutes       // route queries of the name server
	laneCount
)

// Job is a request that may block.
type Job interface {
	// Run serves it on a worker, and returns the size of its response. Unless it parks, Conn.Finish
	// or Conn.Respond must be called once, now or later, and also after a panic.
	Run(w *Worker) (posted int)
	// Reject is called on the loop, in place of Run, if the job has lost its place in the queue or
	// its permit. The connection may have closed.
	Reject(err *wire.Error)
}

// JobOptions describe a job for Conn.Submit.
type JobOptions struct {
	Bytes int  // of memory, until Run returns
	Lane  Lane // if it is not that of the port
	// Permit is checked when the job's turn comes, since a client that does not read decides how
	// long its jobs wait. Only a job that authorizes its request in Run may leave it out.
	Permit acl.Permit
	// Admitted, if set, is called by Submit once there is room, so that the job copies its input
	// only then.
	Admitted func()
}

// queuedJob is a Job in a jobQueue.
type queuedJob struct {
	Job
	permit    acl.Permit
	cost      int64 // bytes charged to the budget
	since     time.Time
	lane      Lane
	tierWaits int // see Worker.Park
}

// jobQueue holds the jobs of one connection.
type jobQueue struct {
	// Immutable.
	conn     *Conn
	protocol *Protocol
	ctx      context.Context // ends when the connection closes
	cancel   context.CancelFunc

	// Guarded by workerPool.mu.
	jobs    []queuedJob
	bytes   int64         // cost of jobs and of the running one
	ready   *list.Element // its place in a lane, if it waits for a worker
	readyIn Lane
	running bool
	parked  int // jobs that wait for the tier
	posted  int // response bytes since the loop last confirmed that the client reads
	closed  bool
}

// Worker is the goroutine that runs a job.
type Worker struct {
	// State is for the protocol of Remoting, which keeps its scratch space there.
	State any

	pool     *workerPool
	activity Activity
	waited   stagetime.Stage // time that jobs spend in the queue
	queue    *jobQueue
	job      queuedJob
}

// Context returns a context that ends when the connection of the running job closes.
func (w *Worker) Context() context.Context { return w.queue.ctx }

// Queued returns when the running job was submitted.
func (w *Worker) Queued() time.Time { return w.job.since }

// workerPool runs the jobs. Connections take turns, one job at a time. Each is served in order and
// Protocol.Forget comes last, so a heartbeat cannot register a connection that has been cleaned up.
type workerPool struct {
	server    *Server
	workers   []*Worker
	submitted atomic.Uint64

	mu    sync.Mutex // a leaf lock
	lanes [laneCount]struct {
		ready list.List // of *jobQueue
		wake  sync.Cond
	}
	holders map[*jobQueue]struct{} // queues with bytes > 0
	bytes   int64
	stopped bool
}

func newWorkerPool(s *Server) *workerPool {
	p := &workerPool{server: s, holders: map[*jobQueue]struct{}{}}
	for l := range p.lanes {
		p.lanes[l].wake.L = &p.mu
	}
	return p
}

func (p *workerPool) start() {
	s := p.server
	var workers [laneCount]int
	if s.o.Produce != nil {
		workers[LaneBroker] = cmp.Or(s.o.Config.Get().ControlWorkers, brokerWorkersAuto)
	}
	if s.protocols[PortNamesrv].Open != nil {
		workers[LaneNamesrv] = NamesrvWorkers
		workers[LaneRoutes] = NamesrvWorkers
	}
	for l := range laneCount {
		for range workers[l] {
			w := &Worker{pool: p}
			p.workers = append(p.workers, w)
			s.Watch("a control worker", &w.activity)
			s.Go(func() { p.run(w, l) })
		}
	}
}

// stop makes the workers exit after their current job.
func (p *workerPool) stop() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stopped = true
	for l := range p.lanes {
		p.lanes[l].wake.Broadcast()
	}
}

var errWorkersBusy = wire.Busy(wire.CauseControlQueue,
	"[OVERLOAD]system busy, start flow control for a while (too many or too large requests for the control workers)")

// Submit queues a job behind the others of the connection, and counts it as a request in flight.
// The error, if there is no room or the connection has closed, is the response.
func (c *Conn) Submit(job Job, o JobOptions) *wire.Error {
	s := c.Loop.server
	if c.closed {
		return errWorkersBusy // nothing may follow Protocol.Forget
	}
	if c.jobs == nil {
		c.jobs = &jobQueue{conn: c, protocol: &s.protocols[c.Port]}
		c.jobs.ctx, c.jobs.cancel = context.WithCancel(context.Background())
	}
	q := c.jobs
	queued := queuedJob{Job: job, permit: o.Permit, cost: int64(jobBytes + o.Bytes), since: time.Now()}
	queued.lane = cmp.Or(o.Lane, q.protocol.Lane)
	if !s.pool.makeRoom(q, queued.cost) {
		s.Throttled(errWorkersBusy.Cause, errWorkersBusy.Remark)
		return errWorkersBusy
	}
	if o.Admitted != nil {
		o.Admitted()
	}
	c.Net.BeginRequest()
	s.pool.submitted.Add(1)
	s.pool.update(q, func() { q.jobs = append(q.jobs, queued) })
	return nil
}

// makeRoom charges cost to q, if necessary by rejecting the newest jobs of the connections that
// hold the most. It returns false if q is one of those, or if that does not free enough.
func (p *workerPool) makeRoom(q *jobQueue, cost int64) (ok bool) {
	limit := max(p.server.memory.Control, int64(p.server.o.Config.Get().MaxMessageSize)+1<<20)
	var evicted map[*Conn][]Job
	p.mu.Lock()
	free := len(q.jobs) == 0 && cost <= smallCost
	switch {
	case len(q.jobs) >= jobsMax || cost > limit:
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
	for c, jobs := range evicted {
		for range jobs {
			p.server.Throttled(errWorkersBusy.Cause, errWorkersBusy.Remark)
		}
		c.reject(errWorkersBusy, jobs...)
	}
	return ok
}

const smallCost = jobBytes + SmallJobBytes

// reject completes jobs that will not run. Any goroutine may call it.
func (c *Conn) reject(err *wire.Error, jobs ...Job) {
	task := TaskFunc(func() {
		for _, job := range jobs {
			job.Reject(err)
		}
	})
	c.Loop.server.Post(netio.Mail{Kind: netio.MailRerun, Done: int32(len(jobs)), Ref: c.Net.Ref, Held: task})
}

// evict shortens the queues other than keep to share bytes and returns the removed jobs. A
// job that is next in turn yields only to a smaller one of the given cost, unless its client
// has left.
func (p *workerPool) evict(keep *jobQueue, cost, share int64) map[*Conn][]Job {
	evicted := map[*Conn][]Job{}
	for q := range p.holders {
		for n := len(q.jobs) - 1; n >= 0 && q != keep && q.bytes > share; n-- {
			if n == 0 && q.ready != nil && !q.closed && q.bytes <= max(cost, smallCost) {
				break
			}
			evicted[q.conn] = append(evicted[q.conn], q.jobs[n].Job)
			p.charge(q, -q.jobs[n].cost)
			q.jobs[n] = queuedJob{}
			q.jobs = q.jobs[:n]
			if n == 0 && q.ready != nil {
				p.lanes[q.readyIn].ready.Remove(q.ready)
				q.ready = nil
				p.schedule(q)
			}
		}
		if len(evicted[q.conn]) > len(q.jobs) {
			q.jobs = append([]queuedJob(nil), q.jobs...) // frees the array
		}
	}
	return evicted
}

func (p *workerPool) charge(q *jobQueue, delta int64) {
	p.bytes += delta
	q.bytes += delta
	if q.bytes > 0 {
		p.holders[q] = struct{}{}
	} else {
		delete(p.holders, q)
	}
}

// update changes q under the lock and schedules it.
func (p *workerPool) update(q *jobQueue, change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
	p.schedule(q)
}

// schedule puts q at the end of a lane if it has work that may run.
func (p *workerPool) schedule(q *jobQueue) {
	if q.running || q.ready != nil || !q.closed && (len(q.jobs) == 0 || q.posted > jobsPostedMax) {
		return
	}
	q.readyIn = q.protocol.Lane
	if len(q.jobs) > 0 {
		q.readyIn = q.jobs[0].lane
	}
	q.ready = p.lanes[q.readyIn].ready.PushBack(q)
	p.lanes[q.readyIn].wake.Signal()
}

// RunOnLoop is posted when the responses of q's jobs have reached jobsPostedMax.
func (q *jobQueue) RunOnLoop() {
	c := q.conn
	c.jobsPaused = true
	c.resumeJobs()

	// A pop that waits in the queue may have had the wake-up for a message, which other consumers
	// could take meanwhile. Its search is not running, since the queue is paused.
	for e := c.pops.Front(); e != nil && c.jobsPaused && !c.closed; e = e.Next() {
		c.Loop.server.o.Pops.PassOn(&e.Value.Poll)
	}
}

// resumeJobs lets the workers continue with c if its client reads. Otherwise MailDrained follows.
func (c *Conn) resumeJobs() {
	if c.jobsPaused && !c.Net.IsBackedUp() {
		c.jobsPaused = false
		c.Loop.server.pool.update(c.jobs, func() { c.jobs.posted = 0 })
	}
}

// Park runs the job again when the tier has fetched what it needs, so that it delays no other one.
// It returns false if the job must fail instead.
func (w *Worker) Park(fetched <-chan struct{}) bool {
	p := w.pool
	q := w.queue
	next := w.job
	next.tierWaits++
	if next.tierWaits > store.PendingWaitsMax {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if q.parked >= jobsMax || p.bytes > p.server.memory.Control/2 {
		return false
	}
	q.parked++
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
			q.conn.reject(errWorkersBusy, next.Job)
		}
	}()
	return true
}

// connClosed queues the close event. q is nil if the workers have never seen the connection.
func (p *workerPool) connClosed(q *jobQueue) {
	if q != nil {
		q.cancel()
		p.update(q, func() { q.closed = true })
	}
}

// next waits for a turn in lane l. An empty job is the close event. q is nil after stop.
func (p *workerPool) next(l Lane) (q *jobQueue, job queuedJob) {
	p.mu.Lock()
	defer p.mu.Unlock()
	ready := &p.lanes[l].ready
	for ready.Len() == 0 && !p.stopped {
		p.lanes[l].wake.Wait()
	}
	if p.stopped {
		return nil, job
	}
	q = ready.Remove(ready.Front()).(*jobQueue)
	q.ready = nil
	q.running = true
	if len(q.jobs) > 0 {
		job = q.jobs[0]
		q.jobs[0] = queuedJob{}
		q.jobs = q.jobs[1:]
		if len(q.jobs) == 0 {
			q.jobs = nil
		}
	}
	return q, job
}

func (p *workerPool) run(w *Worker, l Lane) {
	for {
		w.activity.End()
		q, job := p.next(l)
		if q == nil {
			return
		}
		w.activity.Begin()
		if job.Job == nil {
			if q.protocol.Forget != nil {
				q.protocol.Forget(q.conn)
			}
			continue // q stays marked as running, so it is never scheduled again
		}
		size := w.run(q, job)
		paused := false
		p.update(q, func() {
			p.charge(q, -job.cost)
			q.running = false
			q.posted += size
			paused = q.posted > jobsPostedMax && !q.closed
		})
		if paused {
			q.conn.Loop.Post(q)
		}
	}
}

// run runs one job. A panic fails only that.
func (w *Worker) run(q *jobQueue, job queuedJob) (posted int) {
	defer func() {
		w.queue = nil
		w.job = queuedJob{}
		if v := recover(); v != nil {
			w.pool.server.Panicked(v)
		}
	}()
	w.queue = q
	w.job = job
	w.waited.Took(time.Since(job.since), 1)
	if err := job.permit.Check(q.conn.Net.Source); err != nil {
		q.conn.reject(err, job.Job)
		return 0
	}
	return job.Run(w)
}
