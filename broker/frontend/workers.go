package frontend

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/acl"
	"peregrine/broker/quota"
	"peregrine/internal/account"
	"peregrine/internal/linked"
	"peregrine/internal/message"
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
	// Settles marks a send-back, an ack or a commit, which some clients never repeat. Its
	// connection is left unread before the queue is full, and the job does not yield its place.
	Settles bool
}

// queuedJob is a Job in a jobQueue.
type queuedJob struct {
	Job
	permit    acl.Permit
	cost      int64 // bytes charged to the budget
	since     time.Time
	lane      Lane
	settles   bool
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
	bytes   int64                     // cost of jobs and of the running one
	owner   account.ID                // of the connection, at its latest job
	ready   linked.Element[*jobQueue] // its place in a lane, if it waits for a worker
	readyIn Lane
	running bool
	parked  int // jobs that wait for the tier
	posted  int // response bytes since the loop last confirmed that the client reads
	closed  bool

	lastBegan time.Time // of the latest job; only the worker that runs q uses it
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
	starved  time.Duration
}

// Context returns a context that ends when the connection of the running job closes.
func (w *Worker) Context() context.Context { return w.queue.ctx }

// Queued returns when the running job was submitted.
func (w *Worker) Queued() time.Time { return w.job.since }

// IsStarved reports whether the running job has waited for longer than
// waitTimeMillsInAdminBrokerQueue. The time behind a long series of quick jobs of its own
// connection does not count, since their client sees progress.
func (w *Worker) IsStarved() bool {
	return w.starved.Milliseconds() > w.pool.server.o.Config.Get().WaitTimeMillsInAdminBrokerQueue
}

// ClientWaits reports whether the client of the running job is still connected. It asks the loop,
// because that may not have got as far as the end of the connection.
func (w *Worker) ClientWaits() bool {
	c := w.queue.conn
	waits := make(chan bool, 1)
	c.Loop.Post(TaskFunc(func() { waits <- !c.closed && !c.Left && !c.Net.PeerHasClosed() }))
	select {
	case answer := <-waits:
		return answer
	case <-w.Context().Done():
		return false
	}
}

// workerPool runs the jobs. Accounts share the workers' time, and the connections of one account
// take turns, one job at a time. Each is served in order and Protocol.Forget comes last, so a
// heartbeat cannot register a connection that has been cleaned up.
type workerPool struct {
	server    *Server
	workers   []*Worker
	submitted atomic.Uint64

	mu    sync.Mutex // a leaf lock
	lanes [laneCount]struct {
		ready account.Queue[*jobQueue]
		wake  sync.Cond
	}
	backlogs map[account.ID]*backlog // by class
	shares   account.Shares          // of the memory, by class; see charge
	parked   account.Shares          // of parkedJobsMax
	stopped  bool
}

// backlog is the memory of one account's jobs. All addresses have one together, in which each
// connection finds room for a route query.
type backlog struct {
	holders map[*jobQueue]struct{} // queues with bytes > 0
	bytes   int64
}

func newWorkerPool(s *Server) *workerPool {
	p := &workerPool{server: s, backlogs: map[account.ID]*backlog{}, parked: account.Shares{Limit: parkedJobsMax}}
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
		p.lanes[l].ready.Workers = workers[l]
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
		c.jobs.ready.Value = c.jobs
		c.jobs.ctx, c.jobs.cancel = context.WithCancel(context.Background())
	}
	q := c.jobs
	queued := queuedJob{Job: job, permit: o.Permit, cost: int64(jobBytes + o.Bytes), since: time.Now(), settles: o.Settles}
	queued.lane = cmp.Or(o.Lane, q.protocol.Lane)
	if !s.pool.makeRoom(q, queued.cost, o.Settles) {
		err := ForAccount(errWorkersBusy, c.Net.Account())
		s.Throttled(err.Cause, err.Remark)
		return err
	}
	if o.Admitted != nil {
		o.Admitted()
	}
	c.Net.BeginRequest()
	s.pool.submitted.Add(1)
	s.pool.update(q, func() { q.jobs = append(q.jobs, queued) })
	if o.Settles {
		(*inputHold)(c).RunOnLoop()
	}
	return nil
}

// inputHold leaves a connection unread for as long as its jobs are near their limits.
type inputHold Conn

func (h *inputHold) RunOnLoop() {
	c := (*Conn)(h)
	// The queue of a client that does not read stands still, and must not keep the loop busy.
	if c.closed || c.jobsPaused {
		return
	}
	waited, isCrowded := c.Loop.server.pool.crowding(c.jobs)
	if !isCrowded {
		return
	}

	// Each pause that ends before the next check lets a whole read in, so a queue that stands still
	// gets longer ones.
	c.Net.PauseReading(min(2*inputCheckInterval+waited, quota.DelayMax))
	c.Loop.Schedule(&c.inputCheck, message.SteadyAfter(inputCheckInterval), h)
}

// crowding reports whether q should get shorter before it takes more jobs, and if so for how long
// its next job has waited.
func (p *workerPool) crowding(q *jobQueue) (waited time.Duration, isCrowded bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	isShortOfMemory := len(q.jobs) > 1 && p.backlogOf(q).bytes > p.limitFor(q, 0)/2
	if len(q.jobs) < jobsMax/4 && !isShortOfMemory {
		return 0, false
	}
	return time.Since(q.jobs[0].since), true
}

// backlogOf returns that of the owner of q. There is one for each user that has had a job.
func (p *workerPool) backlogOf(q *jobQueue) *backlog {
	b := p.backlogs[q.owner.Class()]
	if b == nil {
		b = &backlog{holders: map[*jobQueue]struct{}{}}
		p.backlogs[q.owner.Class()] = b
	}
	return b
}

// follow moves q to the present account of its connection.
func (p *workerPool) follow(q *jobQueue) {
	id, held := q.conn.Net.Account(), q.bytes
	if id == q.owner {
		return
	}
	p.lanes[q.readyIn].ready.Remove(q.owner, &q.ready)
	p.charge(q, -held)
	q.owner = id
	p.charge(q, held)
	p.schedule(q)
}

// limitFor returns the memory that the account of q may have, with a new job of the given cost.
func (p *workerPool) limitFor(q *jobQueue, cost int64) int64 {
	p.shares.Limit = max(p.server.memory.Control, int64(p.server.o.Config.Get().MaxMessageSize)+1<<20)
	id := q.owner.Class()
	limit := max(p.shares.Share(id), smallCost)
	if cost > limit && p.shares.Allows(id, cost) { // a user's only large job
		return p.backlogOf(q).bytes + cost
	}
	return limit
}

// makeRoom charges cost to q, if necessary by rejecting the newest jobs of the connections of its
// account that hold the most. It returns false if q is one of those, or if that frees too little.
func (p *workerPool) makeRoom(q *jobQueue, cost int64, settles bool) (ok bool) {
	var evicted map[*Conn][]Job
	p.mu.Lock()
	p.follow(q)
	b, limit := p.backlogOf(q), p.limitFor(q, cost)
	free := len(q.jobs) == 0 && cost <= smallCost
	switch {
	case len(q.jobs) >= jobsMax || cost > limit:
	case b.bytes+cost <= limit || (free || settles) && b.bytes <= limit+limit/4:
		ok = true
	case free || q.bytes == 0 || q.bytes+cost <= limit/int64(len(b.holders)):
		evicted = p.evict(q, cost, (limit-cost)/int64(2*len(b.holders)))
		ok = free || b.bytes+cost <= limit
	}
	if ok {
		p.charge(q, cost)
	}
	p.mu.Unlock()
	for c, jobs := range evicted {
		err := ForAccount(errWorkersBusy, c.Net.Account())
		for range jobs {
			p.server.Throttled(err.Cause, err.Remark)
		}
		c.reject(err, jobs...)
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

// evict shortens the other queues of keep's account to share bytes and returns the removed jobs. A
// job that is next in turn yields only to a smaller one of the given cost, unless its client
// has left.
func (p *workerPool) evict(keep *jobQueue, cost, share int64) map[*Conn][]Job {
	evicted := map[*Conn][]Job{}
	for q := range p.backlogOf(keep).holders {
		for n := len(q.jobs) - 1; n >= 0 && q != keep && q.bytes > share; n-- {
			if n == 0 && q.ready.InList() && !q.closed && q.bytes <= max(cost, smallCost) {
				break
			}
			if q.jobs[n].settles && !q.closed && q.posted <= jobsPostedMax {
				break
			}
			evicted[q.conn] = append(evicted[q.conn], q.jobs[n].Job)
			p.charge(q, -q.jobs[n].cost)
			q.jobs[n] = queuedJob{}
			q.jobs = q.jobs[:n]
			if n == 0 && p.lanes[q.readyIn].ready.Remove(q.owner, &q.ready) {
				p.schedule(q)
			}
		}
		if len(evicted[q.conn]) > len(q.jobs) {
			q.jobs = append([]queuedJob(nil), q.jobs...) // frees the array
		}
	}
	return evicted
}

// charge changes the memory of q. The one small job that a connection may always have stays out of
// the shares, or thousands of connections could leave nothing of them.
func (p *workerPool) charge(q *jobQueue, delta int64) {
	b := p.backlogOf(q)
	p.shares.Add(q.owner.Class(), max(q.bytes+delta, smallCost)-max(q.bytes, smallCost))
	b.bytes += delta
	q.bytes += delta
	if q.bytes > 0 {
		b.holders[q] = struct{}{}
	} else {
		delete(b.holders, q)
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
	if q.running || q.ready.InList() || !q.closed && (len(q.jobs) == 0 || q.posted > jobsPostedMax) {
		return
	}
	q.readyIn = q.protocol.Lane
	if len(q.jobs) > 0 {
		q.readyIn = q.jobs[0].lane
	}
	p.lanes[q.readyIn].ready.Push(q.owner, &q.ready)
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

var errTierBusy = wire.Busy(wire.CauseControlQueue, "[OVERLOAD]too many requests are waiting for the tier")

// Park runs the job again when the tier has fetched what it needs, so that it delays no other one.
// If parked is false the job must fail instead, with busy if that is set.
func (w *Worker) Park(fetched <-chan struct{}) (parked bool, busy *wire.Error) {
	p := w.pool
	q := w.queue
	next := w.job
	next.tierWaits++
	if next.tierWaits > store.PendingWaitsMax {
		return false, nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	owner := q.owner
	if q.parked >= jobsMax || p.backlogOf(q).bytes > p.shares.Share(owner.Class())/2 || owner.IsTenant() && !p.parked.Allows(owner, 1) {
		return false, ForAccount(errTierBusy, owner)
	}
	p.parked.Add(owner, 1)
	q.parked++
	p.charge(q, next.cost)
	go func() {
		<-fetched
		queued := false
		p.update(q, func() {
			q.parked--
			p.parked.Add(owner, -1)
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
	return true, nil
}

// connClosed queues the close event. q is nil if the workers have never seen the connection.
func (p *workerPool) connClosed(q *jobQueue) {
	if q != nil {
		q.cancel()
		p.update(q, func() { q.closed = true })
	}
}

// next waits for a turn in lane l. An empty job is the close event. q is nil after stop.
func (p *workerPool) next(l Lane) (q *jobQueue, job queuedJob, owner account.ID) {
	p.mu.Lock()
	defer p.mu.Unlock()
	ready := &p.lanes[l].ready
	for !ready.IsReady() && !p.stopped {
		p.lanes[l].wake.Wait()
	}
	if p.stopped {
		return nil, job, owner
	}
	q, owner, _ = ready.Pop()
	if ready.IsReady() { // the end of this worker's last job may have let its account continue
		p.lanes[l].wake.Signal()
	}
	q.running = true
	if len(q.jobs) > 0 {
		job = q.jobs[0]
		q.jobs[0] = queuedJob{}
		q.jobs = q.jobs[1:]
		if len(q.jobs) == 0 {
			q.jobs = nil
		}
	}
	return q, job, owner
}

func (p *workerPool) run(w *Worker, l Lane) {
	for {
		w.activity.End()
		q, job, owner := p.next(l)
		if q == nil {
			return
		}
		w.activity.Begin()
		began := time.Now()
		if job.Job == nil {
			if q.protocol.Forget != nil {
				q.protocol.Forget(q.conn)
			}
			p.update(q, func() { p.lanes[l].ready.Done(owner, time.Since(began)) })
			continue // q stays marked as running, so it is never scheduled again
		}
		size := w.run(q, job)
		paused := false
		p.update(q, func() {
			p.charge(q, -job.cost)
			q.running = false
			q.posted += size
			paused = q.posted > jobsPostedMax && !q.closed
			p.schedule(q) // first, because the time of an account without jobs is forgotten
			p.lanes[l].ready.Done(owner, time.Since(began))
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
	now := time.Now()
	w.waited.Took(now.Sub(job.since), 1)
	w.starved = min(now.Sub(job.since), now.Sub(q.lastBegan))
	q.lastBegan = now
	if err := job.permit.Check(q.conn.Net.Source); err != nil {
		q.conn.reject(err, job.Job)
		return 0
	}
	return job.Run(w)
}

// Report adds what each tenant holds to u.
func (s *Server) Report(u account.Usage) {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	for _, b := range s.pool.backlogs {
		for q := range b.holders {
			u.Add("control_bytes", q.owner, q.bytes)
		}
	}
}
