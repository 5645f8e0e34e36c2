package generator

import (
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"peregrine/bench/measure"
	"peregrine/bench/requests"
	"peregrine/bench/workload"
)

// worker drives a subset of the connections on one thread. It shares only its two interval
// channels.
type worker struct {
	run   *run
	id    int
	poll  *poller
	conns []*conn
	plan  *measure.Schedule // nil in a closed loop

	unfinishedMax int     // open loop: limit on requests in flight plus queued arrivals
	senders       []*conn // the producers in conns
	consumers     []*conn // the consumers in conns
	waiting       int     // sends in flight
	nextSender    int     // open loop: round-robin index
	brokenCount   int     // connections awaiting a reconnect
	delayedDue    float64 // accumulates Options.Delayed per message
	dirty         []*conn
	sending       bool
	pulling       bool
	nextRetryNs   int64  // when retry has work next
	lastArrivalNs int64  // last receipt of a message from this run
	owed          int64  // the change of run.owed that has not been published
	owedMax       int64  // see run.owedMax
	progress      uint64 // the part of the current interval's messages that Options.Progress has
	busyNs        int64  // in the measured period, outside the waits
	wokenNs       int64  // the end of the last wait
	lastFailure   error  // of any connection
	sendsDone     bool   // publishSendsDone has run

	slow measure.LongestSpans // of the latencies that Report.MainLatency covers
	late measure.LongestSpans // in which the worker has neither sent nor read on time

	cur            *measure.Interval
	boundary       int // index of the current interval's start in run.boundaries
	full           chan *measure.Interval
	empty          chan *measure.Interval
	lastResponseNs int64
	err            error // read only after full is closed
}

// intervalsPerWorker intervals circulate between a worker and the collector, so that the worker
// need not wait for a merge.
const intervalsPerWorker = 3

// newWorker creates worker id of count, with its share of the connections, rate and in-flight
// limit.
func newWorker(r *run, id, count int) (*worker, error) {
	o := &r.opts
	w := &worker{run: r, id: id, full: make(chan *measure.Interval, intervalsPerWorker),
		empty: make(chan *measure.Interval, intervalsPerWorker)}
	var err error
	w.poll, err = newPoller()
	if err != nil {
		return nil, fmt.Errorf("poll: %w", err)
	}
	for range intervalsPerWorker - 1 {
		w.empty <- o.newInterval()
	}
	w.cur = o.newInterval()
	w.owedMax = r.owedMax()
	perConn := o.Inflight
	if o.Rate > 0 {
		perConn = (o.MaxInflight + o.Connections - 1) / o.Connections
	}
	if o.Kind == workload.Ordered {
		perConn = 1 // a broker promises an order only for sends that follow each other
	}
	for i := id; i < o.Connections; i += count {
		t := r.targets[i%len(r.targets)]
		queues := t.queues * len(t.topics)
		if o.Protocol == workload.ProtocolGRPC {
			queues = len(t.topics) // the server chooses among the queues of a topic
		}
		c := &conn{target: t, table: newInflight(perConn), queue: firstQueue(i, o.Connections, queues),
			stream: newStream(uint32(i), queues), left: math.MaxInt}
		if o.MessageLimit > 0 {
			c.left = ((o.MessageLimit+o.Batch-1)/o.Batch + o.Connections - 1 - i) / o.Connections
		}
		// A worker's connections to the same broker share their templates.
		for _, other := range w.senders {
			if other.target == t {
				c.frames = other.frames
			}
		}
		if c.frames == nil {
			salt := r.id + uint32(id*targetsMax+i%len(r.targets))
			c.frames, err = newSizedFrames(o, t, salt*workload.MixSizesMax)
			if err != nil {
				w.disconnectAll()
				return nil, err
			}
		}
		w.senders = append(w.senders, c)
	}
	for i := id; i < r.pullConnections(); i += count {
		group, of := i/o.PullConnections, len(r.targets)
		at := i % o.PullConnections
		t := r.targets[at%of]
		members := (o.PullConnections - at%of + of - 1) / of
		c := &conn{target: t, consumer: newConsumer(o, r.groups[group], t, at/of, members), table: newInflight(inflightSumMax)}
		w.consumers = append(w.consumers, c)
	}
	w.conns = slices.Concat(w.senders, w.consumers)
	for i, c := range w.conns {
		c.index = i
		c.clientID = fmt.Sprintf("bench@%x@%d@%d", r.id, id, i)
		c.rx = make([]byte, ReadBufferBytes)
	}
	w.unfinishedMax = max(1, o.MaxInflight*len(w.senders)/max(1, o.Connections))
	return w, nil
}

// firstQueue spreads the connections over the queues. Neighbours would send to the same queue at
// the same time, which independent producers do not.
func firstQueue(connection, connections, queues int) int {
	return connection * max(1, queues/connections) % queues
}

// work runs the worker until the drain ends.
func (w *worker) work() {
	// Minimal timer slack makes waits accurate to microseconds. The thread stays locked, so it
	// exits with the goroutine.
	runtime.LockOSThread()
	minimizeTimerSlack()
	if w.run.opts.IsNeighbour {
		lowerThreadPriority()
	}
	defer close(w.full)
	defer w.disconnectAll()
	if w.run.opts.Rate == 0 { // a closed loop has no schedule that would make it wait for the other streams
		time.Sleep(time.Until(w.run.timeOf(w.run.boundaries[0])))
	}
	w.begin()
	for w.step() {
	}
}

func (w *worker) begin() {
	r := w.run
	start := r.boundaries[0]
	w.boundary = 0
	w.sending = true
	w.pulling = true
	w.lastResponseNs = start
	w.cur.StartNs = start
	w.cur.Measured = start >= r.warmNs
	now := r.nowNs()
	w.wokenNs = now
	w.retry(now) // sends the first polls, and starts a closed loop
	if r.opts.Rate > 0 && len(w.senders) > 0 {
		share := float64(len(w.senders)) / float64(r.opts.Connections)
		threads := min(r.opts.Threads, r.opts.Connections)
		rate := r.opts.Rate / float64(r.opts.Batch) * share
		if end := r.boundaries[len(r.boundaries)-1]; r.opts.Poisson {
			w.plan = measure.NewPoisson(start, end, rate, uint64(r.id)<<8|uint64(w.id), w.unfinishedMax)
		} else {
			w.plan = measure.NewSchedule(start, end, rate, float64(w.id)/float64(threads), w.unfinishedMax)
		}
		if r.opts.Shape != nil {
			w.plan.Follow(r.opts.Shape.Pace(r.opts.Warmup))
		}
	}
}

// step runs one iteration of the event loop. It returns false when the worker is done.
//
// hot: 0 allocs; three clock reads per iteration and one per read.
func (w *worker) step() bool {
	now := w.run.nowNs()
	if !w.advance(now) {
		return false
	}
	if w.plan != nil {
		w.admit(now, now)
		w.distribute(now)
	}
	w.reconnect(now)
	w.retry(now)
	w.publish()
	wakeNs := w.wakeNs(now)
	now = w.run.nowNs()
	if w.cur.Measured {
		w.busyNs += now - w.wokenNs
	}
	waitNs := min(max(wakeNs-now, 0), int64(waitMax))
	events, err := w.poll.wait(waitNs)
	if err != nil {
		w.err = fmt.Errorf("poll: %w", err)
		return false
	}
	dueNs := w.wokenNs + waitNs // if the work since the last wait had taken no time
	w.wokenNs = w.run.nowNs()
	w.late.Add(measure.Span{FromNs: dueNs, ToNs: w.wokenNs})
	w.serve(events)
	return true
}

// hot: 0 allocs
func (w *worker) serve(events []event) {
	for i := range events {
		c := w.conns[events[i].index()]
		if events[i].writable() || c.state == connConnecting {
			w.writable(c)
		}
		if events[i].readable() && c.state == connUp {
			w.readable(c)
		}
	}
}

// publish tells the other workers, and Options.Progress, what this worker has done.
//
// hot: 0 allocs
func (w *worker) publish() {
	r := w.run
	if w.owed != 0 {
		r.owed.Add(w.owed)
		w.owed = 0
	}
	p := r.opts.Progress
	if p == nil {
		return
	}
	messages := w.cur.Received
	if r.opts.Groups == 0 {
		messages = w.cur.Acked
	}
	p.Messages.Add(int64(messages - w.progress))
	w.progress = messages
	hasSentAll := len(w.senders) > 0 && r.limitNs.Load() > 0 && w.waiting == 0
	if r.doneNs.Load() > 0 || (hasSentAll && r.owed.Load() <= 0) {
		p.IsComplete.Store(true)
	}
}

// advance publishes completed intervals and moves from sending to draining. It returns false once
// the drain is over.
func (w *worker) advance(now int64) bool {
	r := w.run
	for w.sending && now >= r.boundaries[w.boundary+1] {
		if w.plan != nil {
			w.admit(r.boundaries[w.boundary+1]-1, now) // arrivals belong to the interval in which they were due
		}
		w.boundary++
		w.handOver(r.boundaries[w.boundary])
		if int64(w.boundary) >= r.endBoundary.Load() {
			w.sending = false
			if w.plan != nil {
				w.plan.EndNs = min(w.plan.EndNs, r.boundaries[w.boundary])
			}
		}
	}
	if w.sending {
		return true
	}
	queued := 0
	if w.plan != nil {
		queued = w.plan.Len
	}
	if !w.drained(queued, now) && now < r.boundaries[w.boundary]+r.drainNs() {
		return true
	}
	w.pulling = false
	for _, c := range w.senders {
		w.failPending(c, measure.CodeNoResponse, "")
	}
	for _, c := range w.conns {
		if c.consumer != nil && c.consumer.acks > 0 {
			w.cur.Errors.Add(measure.CodeNoResponse, uint64(c.consumer.acks), []byte("acknowledgements"))
		}
		if c.state != connUp { // record outages that are still ongoing
			w.cur.OutageMaxNs = max(w.cur.OutageMaxNs, now-c.downSinceNs)
		}
	}
	w.publishSendsDone()
	if queued > 0 {
		why := "never sent: too many requests in flight"
		if slices.ContainsFunc(w.senders, func(c *conn) bool { return c.state != connUp }) {
			why = "never sent: no connection"
		}
		w.cur.Errors.Add(measure.CodeNoResponse, uint64(queued*r.opts.Batch), []byte(why))
	}
	w.handOver(now)
	return false
}

// drained reports whether all sends have completed and every acknowledged message has been
// consumed.
func (w *worker) drained(queued int, now int64) bool {
	if w.waiting+queued > 0 {
		return false
	}
	w.publishSendsDone()
	r := w.run
	if slices.ContainsFunc(w.consumers, func(c *conn) bool { return !c.isSettled(&r.opts) }) {
		return false
	}
	if len(w.consumers) == 0 || r.opts.Consumes != ConsumeArriving {
		return true
	}
	if r.sendersBusy.Load() > 0 || r.owed.Load() > 0 {
		return false
	}
	return !r.unacked.Load() || now-max(w.lastArrivalNs, r.boundaries[w.boundary]) > int64(quietMin)
}

// publishSendsDone adds this worker's final count to the run's totals, once.
func (w *worker) publishSendsDone() {
	if !w.sendsDone {
		w.sendsDone = true
		w.publish()
		w.run.sendersBusy.Add(-1)
	}
}

// handOver closes the current interval at endNs and opens the next one.
func (w *worker) handOver(endNs int64) {
	w.publish()
	w.progress = 0
	w.cur.EndNs = endNs
	w.full <- w.cur
	w.cur = <-w.empty
	w.cur.StartNs = endNs
	r := w.run
	w.cur.Measured = endNs >= r.warmNs && int64(w.boundary) < r.endBoundary.Load()
}

// wakeNs returns the deadline of the next wait.
func (w *worker) wakeNs(now int64) int64 {
	r := w.run
	at := r.boundaries[w.boundary] + r.drainNs()
	if w.sending {
		at = r.boundaries[w.boundary+1]
		if w.plan != nil {
			at = min(at, w.plan.NextNs())
		}
	} else if w.waiting == 0 && (w.plan == nil || w.plan.Len == 0) {
		at = now
		if len(w.consumers) > 0 {
			at += int64(otherWorkersGap)
		}
	}
	at = min(at, w.nextRetryNs)
	if w.brokenCount == 0 {
		return at
	}
	for _, c := range w.conns {
		switch c.state {
		case connDown:
			if w.needed(c) {
				at = min(at, c.retryNs)
			}
		case connConnecting:
			at = min(at, c.connectUntilNs)
		}
	}
	return at
}

// flush writes as much as the socket accepts, and reports whether there was anything to write.
//
// hot: 0 allocs with Remoting
func (w *worker) flush(c *conn) (wrote bool) {
	if c.h2 != nil && c.state == connUp {
		if err := c.writeCalls(); err != nil {
			w.fail(c, err)
		}
	}
	wrote = c.unsent() > 0
	for c.state == connUp && c.unsent() > 0 {
		n, err := unix.Write(c.fd, c.tx[c.txFrom:])
		switch {
		case err == nil:
			c.txFrom += n
			w.cur.Written += uint64(n)
		case err == unix.EINTR:
		case err == unix.EAGAIN:
			if !c.wantsWritable {
				c.wantsWritable = true
				w.check(w.poll.watch(c, true))
			}
			return wrote
		default:
			w.fail(c, err)
			return wrote
		}
	}
	c.tx = c.tx[:0]
	c.txFrom = 0
	if c.wantsWritable && c.state == connUp {
		c.wantsWritable = false
		w.check(w.poll.watch(c, false))
	}
	return wrote
}

// check records a poller error, which indicates a bug and fails the run.
func (w *worker) check(err error) {
	if err != nil && w.err == nil {
		w.err = fmt.Errorf("poll: %w", err)
	}
}

// writable completes a connect or resumes writing.
func (w *worker) writable(c *conn) {
	now := w.run.nowNs()
	switch c.state {
	case connConnecting:
		if err := c.connected(&w.run.opts); err != nil {
			w.fail(c, err)
			return
		}
		w.brokenCount--
		w.cur.Reconnects++
		w.cur.OutageMaxNs = max(w.cur.OutageMaxNs, now-c.downSinceNs)
	case connDown:
		return
	}
	w.refill(c, now)
}

// refill sends further requests on c, except for the sends of an open loop.
//
// hot: 0 allocs
func (w *worker) refill(c *conn, now int64) {
	if c.state != connUp {
		return
	}
	c.keepRegistered(&w.run.opts, now)
	switch {
	case c.consumer != nil:
		w.sendPolls(c, now)
	case w.run.opts.Rate == 0:
		w.drive(c, now)
		return
	}
	w.flush(c)
}

// readable processes all available responses and refills the connection.
//
// hot: 0 allocs
func (w *worker) readable(c *conn) {
	for c.state == connUp {
		n, err := c.read(c.rx[c.rxTo:])
		now := w.run.nowNs()
		switch {
		case err == unix.EINTR:
			continue
		case err == unix.EAGAIN:
			return
		case err != nil:
			w.fail(c, err)
			return
		case n == 0:
			w.fail(c, errors.New("the broker closed the connection"))
			return
		}
		filled := n == len(c.rx)-c.rxTo
		c.rxTo += n
		w.cur.Read += uint64(n)
		switch {
		case c.h2 != nil:
			w.readFrames(c, now)
		case c.consumer != nil:
			w.readDeliveries(c, now)
		default:
			w.readResponses(c, now)
		}
		w.refill(c, now)
		if !filled {
			return // the socket is drained
		}
	}
}

// readResponses processes every complete response in a producer's read buffer.
//
// hot: 0 allocs
func (w *worker) readResponses(c *conn, now int64) {
	for {
		a, size, need, ok, err := c.reader.Next(c.rx[c.rxFrom:c.rxTo])
		switch {
		case err != nil:
			w.fail(c, err)
			return
		case size == 0:
			c.reserve(need)
			return
		}
		frame := c.rx[c.rxFrom:][:size]
		c.rxFrom += size
		if !ok {
			continue
		}
		if w.run.opts.Kind == workload.Transactional {
			if err := c.commit(&w.run.opts, a, frame); err != nil {
				w.fail(c, err)
				return
			}
		}
		w.account(c, a, now)
	}
}

// account counts one response.
//
// hot: 0 allocs
func (w *worker) account(c *conn, a requests.Response, now int64) {
	req, known := c.table.remove(a.Opaque)
	if !known {
		w.accountOther(c, a)
		return
	}
	w.lastResponseNs = now
	if req.kind != requestSend {
		if a.Code != 0 {
			w.cur.Errors.Add(a.Code, 1, a.Remark)
		} else if req.kind == requestPoll {
			w.polled(c, &req, now)
		}
		w.endConsumerRequest(c, &req, a.Code != 0, now)
		return
	}
	w.waiting--
	iv, batch := w.cur, uint64(w.run.opts.Batch)
	if a.Code != 0 {
		iv.Errors.Add(a.Code, batch, a.Remark)
		w.markUnacked(c, &req)
		return
	}
	iv.Acked += batch
	iv.AckedBytes += uint64(req.bytes)
	if r, queue := w.run, int(req.queue); r.readers != nil {
		matches := r.opts.SelectionOf(queue, r.streamOf(c.stream.number, req.delayed)).Count(req.sequence, req.sequence+batch)
		deliveries := int64(matches) * r.readers[queue%len(r.readers)]
		w.owed += deliveries
		iv.Owed += uint64(deliveries)
	}
	if req.intendedNs < w.run.warmNs {
		return
	}
	iv.Record(iv.Service, now-req.sentNs)
	if iv.Response != nil {
		iv.Record(iv.Response, now-req.intendedNs)
	}
	if w.run.opts.Consumes == ConsumeNothing {
		w.slow.Add(measure.Span{FromNs: req.intendedNs, ToNs: now})
	}
}

// accountOther counts a response whose request is not in the connection's table.
func (w *worker) accountOther(c *conn, a requests.Response) {
	switch {
	case a.Opaque == opaqueGreeting && a.Code == 0:
		c.greetings--
	case a.Opaque == opaqueGreeting:
		w.fail(c, fmt.Errorf("the client was rejected: %s: %.*s", measure.CodeName(a.Code), measure.RemarkBytesMax, a.Remark))
	case a.Opaque != opaqueUntracked:
		w.cur.Unmatched++
	case a.Code != 0:
		w.cur.Errors.Add(a.Code, 1, a.Remark)
	}
}
