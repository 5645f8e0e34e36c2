package frontend

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/acl"
	"peregrine/broker/quota"
	"peregrine/internal/account"
	"peregrine/internal/budget"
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
	memory  budget.Holding            // the part of bytes that counts; see counted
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
	memory    *budget.Pool
	submitted atomic.Uint64

	mu    sync.Mutex // only the lock of the ledger is taken under it
	lanes [laneCount]struct {
		ready account.Queue[*jobQueue]
		wake  sync.Cond
	}
	evicted map[*Conn][]Job // by the running makeRoom
	parked  account.Shares  // of parkedJobsMax
	stopped bool
}

func newWorkerPool(s *Server) *workerPool {
	p := &workerPool{server: s, memory: s.Ledgers().Open(budget.Jobs), parked: account.Shares{Limit: parkedJobsMax}}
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
		c.jobs.memory.Pool = s.pool.memory
		c.jobs.memory.Holder = c.jobs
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
	isShortOfMemory := len(q.jobs) > 1 && q.usesHalfOfShare()
	if len(q.jobs) < jobsMax/4 && !isShortOfMemory {
		return 0, false
	}
	return time.Since(q.jobs[0].since), true
}

func (q *jobQueue) usesHalfOfShare() bool {
	held, limit := q.memory.Share()
	return held > limit/2
}

// follow moves q to the present account of its connection.
func (p *workerPool) follow(q *jobQueue) {
	id := q.conn.Net.Account()
	if id == q.owner {
		return
	}
	p.lanes[q.readyIn].ready.Remove(q.owner, &q.ready)
	q.owner = id
	q.memory.MoveTo(id.Class())
	p.schedule(q)
}

// makeRoom charges cost to q, if necessary by rejecting the newest jobs of the connections of its
// account that hold the most. It returns false if q is one of those, or if that frees too little.
func (p *workerPool) makeRoom(q *jobQueue, cost int64, settles bool) (ok bool) {
	p.mu.Lock()
	p.follow(q)
	ok = len(q.jobs) < jobsMax && q.take(cost, settles)
	p.unlockAndReject()
	return ok
}

// unlockAndReject releases mu, and then answers the jobs that were evicted under it.
func (p *workerPool) unlockAndReject() {
	evicted := p.evicted
	p.evicted = nil
	p.mu.Unlock()
	for c, jobs := range evicted {
		err := ForAccount(errWorkersBusy, c.Net.Account())
		for range jobs {
			p.server.Throttled(err.Cause, err.Remark)
		}
		c.reject(err, jobs...)
	}
}

// take charges the cost of a new job, if there is room.
func (q *jobQueue) take(cost int64, settles bool) bool {
	mayExceed := len(q.jobs) == 0 && cost <= smallCost
	if settles && !mayExceed {
		held, limit := q.memory.Share()
		mayExceed = cost <= limit && held <= limit+limit/4
	}
	if mayExceed {
		q.charge(cost)
		return true
	}
	if !q.memory.Take(q.owner.Class(), q.counted(q.bytes+cost)-q.counted(q.bytes)) {
		return false
	}
	q.bytes += cost
	return true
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

// Shed implements budget.Holder. The claimant holds workerPool.mu.
func (q *jobQueue) Shed(keep int64, claim budget.Claim) {
	p := q.conn.Loop.server.pool
	before := len(q.jobs)
	for q.counted(q.bytes) > keep && q.lastJobYields(claim) {
		last := len(q.jobs) - 1
		if p.evicted == nil {
			p.evicted = map[*Conn][]Job{}
		}
		p.evicted[q.conn] = append(p.evicted[q.conn], q.jobs[last].Job)
		q.charge(-q.jobs[last].cost)
		q.jobs = slices.Delete(q.jobs, last, last+1)
	}
	if len(q.jobs) == before {
		return
	}
	q.jobs = append([]queuedJob(nil), q.jobs...) // frees the rest of the array

	// A worker would take the turn of an empty queue for the close event.
	if len(q.jobs) == 0 && p.lanes[q.readyIn].ready.Remove(q.owner, &q.ready) {
		p.schedule(q)
	}
}

func (q *jobQueue) lastJobYields(claim budget.Claim) bool {
	switch {
	case len(q.jobs) == 0:
		return false
	case q.closed:
		return true
	case q.jobs[len(q.jobs)-1].settles && q.posted <= jobsPostedMax:
		return false
	case len(q.jobs) == 1 && q.ready.InList():
		// It is next in turn. If equal jobs displaced each other, none of them would ever run.
		return q.counted(q.bytes) > claim.Bytes
	}
	return true
}

// counted returns what the ledger has for jobs of the given cost. The one small job that an open
// connection may always have is bounded by the number of connections. If it counted, thousands of
// those could leave nothing for other accounts.
func (q *jobQueue) counted(bytes int64) int64 {
	if q.closed {
		return bytes
	}
	return max(bytes-smallCost, 0)
}

// charge changes the memory of q, whether or not there is room.
func (q *jobQueue) charge(delta int64) {
	if change := q.counted(q.bytes+delta) - q.counted(q.bytes); change != 0 {
		q.memory.Add(change)
	}
	q.bytes += delta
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
	if q.parked >= jobsMax || q.usesHalfOfShare() || owner.IsTenant() && !p.parked.Allows(owner, 1) {
		return false, ForAccount(errTierBusy, owner)
	}
	p.parked.Add(owner, 1)
	q.parked++
	q.charge(next.cost)
	go func() {
		<-fetched
		queued := false
		p.update(q, func() {
			q.parked--
			p.parked.Add(owner, -1)
			if q.closed {
				q.charge(-next.cost)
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
	if q == nil {
		return
	}
	q.cancel()
	p.mu.Lock()
	defer p.unlockAndReject()

	// Its jobs still run, since a client may leave right after a one-way commit. But a client that
	// connects again and again must not pile up jobs that count nowhere.
	counted := q.counted(q.bytes)
	q.closed = true
	if rest := q.bytes - counted; !q.memory.Take(q.owner.Class(), rest) {
		q.memory.Add(rest)
		if held, limit := q.memory.Share(); held > limit+limit/4 {
			q.Shed(counted, budget.Claim{})
		}
	}
	p.schedule(q)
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
			q.charge(-job.cost)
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
