package generator

import (
	"math"
	"slices"
	"time"

	"peregrine/bench/measure"
	"peregrine/bench/requests"
	"peregrine/bench/workload"
	"peregrine/internal/message"
	"peregrine/wire"
)

// consumer is the state of a connection that consumes. Like a push consumer of the official
// clients, it keeps one request in flight for each of its polls. pull.go, pop.go and grpc.go have
// the requests of each protocol.
type consumer struct {
	group    *group
	cursors  []*cursor // the group's cursors at this connection's broker
	name     *string   // of the group in the present pass
	pass     uint64
	polls    []poll
	ready    []int32 // indexes of the polls that are due for a request, oldest first
	acks     int     // acknowledgements in flight
	counts   consumed
	listener listener

	// Scratch space, so that a message costs no allocation.
	view  message.View
	plain requests.Inflater
	pull  pullState
	pop   popState
}

// poll is one queue that a consumer pulls, or one topic that it pops.
type poll struct {
	queue   int   // numbered as in target; for a topic, its first queue
	next    int64 // the next offset to pull
	acks    int   // acknowledgements in flight
	isBusy  bool  // it is in consumer.ready, or its request is in flight
	isDone  bool  // its backlog has been pulled
	retryNs int64 // the end of a pause, or 0
}

// consumed holds a consumer's totals for the run.
type consumed struct {
	messages   uint64 // without duplicates
	duplicates uint64 // only those that no sequence has counted
	corrupt    uint64 // an invalid record or checksum
	foreign    uint64 // not sent by this run, or after the end of the backlog
}

// newConsumer returns member i of the count members that a group has at a broker. The members
// divide the queues among themselves if they pull, and each of them pops all queues.
func newConsumer(o *Options, g *group, t *target, i, count int) *consumer {
	c := &consumer{group: g, cursors: g.cursors[t], name: g.name.Load()}
	read := 0
	for queue, cursor := range c.cursors {
		if cursor == nil {
			continue
		}
		isOwn := read%count == i
		if o.Pops() {
			isOwn = queue < len(t.topics)
		}
		if isOwn {
			c.polls = append(c.polls, poll{queue: queue, next: cursor.begin})
			c.resume(o, int32(len(c.polls)-1))
		}
		read++
	}
	return c
}

// resume makes a poll due for its next request, unless the poll has to wait for something.
//
// hot: 0 allocs
func (c *consumer) resume(o *Options, i int32) {
	p := &c.polls[i]
	if !p.isBusy && !p.isDone && p.retryNs == 0 && p.acks <= o.unackedMax(len(c.polls)) {
		p.isBusy = true
		c.ready = append(c.ready, i)
	}
}

// sendPolls sends a request for every poll of c that is due.
//
// hot: 0 allocs with Remoting
func (w *worker) sendPolls(c *conn, now int64) {
	k, o := c.consumer, &w.run.opts
	// After the measured period, only the messages of this run are still awaited.
	isPolling := w.sending || (w.pulling && o.Consumes == ConsumeArriving)
	sent := 0
	for ; isPolling && sent < len(k.ready) && c.canSend(); sent++ {
		i := k.ready[sent]
		opaque := c.table.add(request{kind: requestPoll, intendedNs: now, sentNs: now, queue: i, sequence: k.pass})
		switch o.Protocol {
		case workload.ProtocolPull:
			c.writePull(o, &k.polls[i], opaque)
		case workload.ProtocolPop:
			c.writePop(o, &k.polls[i], opaque, w.run.epochMs(now))
		case workload.ProtocolGRPC:
			c.callReceive(o, &k.polls[i], opaque)
		}
	}
	k.ready = slices.Delete(k.ready, 0, sent)
}

// addAck registers the acknowledgement of a message that poll i has received, and returns its
// opaque. It returns false only if the broker has delivered far more messages than were asked for.
//
// hot: 0 allocs
func (c *conn) addAck(i int32) (opaque int32, ok bool) {
	if c.table.full() {
		return 0, false
	}
	c.consumer.acks++
	c.consumer.polls[i].acks++
	return c.table.add(request{kind: requestAck, queue: i}), true
}

// endConsumerRequest follows the response to a poll or an acknowledgement, or its failure.
//
// hot: 0 allocs
func (w *worker) endConsumerRequest(c *conn, req *request, hasFailed bool, now int64) {
	k := c.consumer
	p := &k.polls[req.queue]
	switch {
	case req.kind == requestAck:
		k.acks--
		p.acks--
	case req.sequence != k.pass:
		return // followPass has replaced this request
	default:
		p.isBusy = false
		if hasFailed {
			w.pause(p, now)
		}
	}
	k.resume(&w.run.opts, req.queue)
}

// polled counts a poll that has ended without an error.
//
// hot: 0 allocs
func (w *worker) polled(c *conn, req *request, now int64) {
	r, g := w.run, c.consumer.group
	w.cur.Pulls++
	isBacklog := r.opts.Consumes != ConsumeArriving
	if req.hasMessages && isBacklog && now >= r.warmNs && w.sending {
		w.cur.Record(w.cur.Pull, now-req.sentNs)
		w.slow.Add(measure.Span{FromNs: req.sentNs, ToNs: now})
	}
	// A pop does not say that a queue is at its end. If the broker has dropped a message, only
	// silence shows that the pass is over.
	isSilent := !req.hasMessages && now-max(g.lastArrivalNs.Load(), r.boundaries[0]) > int64(r.opts.Drain)
	if isSilent && isBacklog && r.opts.Pops() && g.unread.Swap(0) > 0 {
		r.endPopPass(g)
	}
}

func (w *worker) pause(p *poll, now int64) {
	p.retryNs = now + int64(pullPause)
	w.nextRetryNs = min(w.nextRetryNs, p.retryNs)
}

// retry continues whatever waits for a time or for another worker.
func (w *worker) retry(now int64) {
	if now < w.nextRetryNs {
		return
	}
	w.nextRetryNs = math.MaxInt64
	o := &w.run.opts
	if o.Pops() && o.Consumes == ConsumeRepeatedly {
		w.nextRetryNs = now + int64(otherWorkersGap)
	}
	for _, c := range w.consumers {
		k := c.consumer
		k.followPass()
		w.sendDueAcks(c, now)
		for i := range k.polls {
			if p := &k.polls[i]; p.retryNs > now {
				w.nextRetryNs = min(w.nextRetryNs, p.retryNs)
			} else {
				p.retryNs = 0
				k.resume(o, int32(i))
			}
		}
	}
	for _, c := range w.conns {
		w.refill(c, now)
	}
}

// followPass begins a new pass if the group has a new name. The broker still holds the requests of
// the last pass, until they expire.
func (c *consumer) followPass() {
	if name := c.group.name.Load(); name != c.name {
		c.name = name
		c.pass++
		c.ready = c.ready[:0]
		for i := range c.polls {
			c.polls[i].isBusy = false
		}
	}
}

// isSettled reports whether the connection can be closed at the end of a run. Otherwise the broker
// would deliver its messages again, and the offsets that other members have received beyond those
// messages would look like a loss.
func (c *conn) isSettled(o *Options) bool {
	k := c.consumer
	mayBringMessages := o.Pops() && o.Consumes != ConsumeArriving && k.group.unread.Load() > 0
	isPollInFlight := func(r request) bool { return r.waiting && r.kind == requestPoll && r.sequence == k.pass }
	return k.acks == 0 && !(mayBringMessages && slices.ContainsFunc(c.table.slots, isPollInFlight))
}

// readDeliveries processes every complete response in the read buffer of a Remoting consumer.
//
// hot: 0 allocs
func (w *worker) readDeliveries(c *conn, now int64) {
	for c.state == connUp {
		frame, size, err := wire.SplitFrame(c.rx[c.rxFrom:c.rxTo])
		if err == nil && frame == nil {
			c.reserve(size)
			return
		}
		if err == nil {
			c.rxFrom += size
			err = w.readDelivery(c, frame, now)
		}
		if err != nil {
			w.fail(c, err)
		}
	}
}

func (w *worker) readDelivery(c *conn, frame []byte, now int64) (err error) {
	cmd := &c.reader.Cmd
	if err := c.reader.Dec.Decode(frame, cmd); err != nil || !cmd.IsResponse() {
		return err
	}
	a := requests.Response{Opaque: cmd.Opaque, Code: cmd.Code, Remark: cmd.Remark}
	if req := c.table.find(a.Opaque); req != nil && req.kind == requestPoll {
		req.hasMessages = a.Code == 0
		switch wire.ResponseCode(a.Code) {
		case wire.ResponsePullNotFound, wire.ResponsePullRetryImmediately, wire.ResponsePollingTimeout:
			a.Code = 0
		}
		if !w.run.opts.Pops() {
			err = w.pulled(c, req.queue, cmd, now)
		} else if req.hasMessages && req.sequence == c.consumer.pass {
			err = w.popped(c, req.queue, cmd, now)
		}
	}
	if err == nil {
		w.account(c, a, now)
	}
	return err
}

// nextRecord passes the first record of a response to arrive, and returns the other records. The
// record stays in consumer.view. If it is invalid, the rest cannot be found, and ok is false.
//
// hot: 0 allocs
func (w *worker) nextRecord(c *conn, p *poll, records []byte, now int64) (rest []byte, ok bool) {
	k := c.consumer
	v := &k.view
	if message.ParseView(records, v) != nil {
		k.counts.corrupt++
		return nil, false
	}
	m := arrival{queue: p.queue, offset: int64(v.QueueOffset), body: v.Body, bytes: len(v.Body)}
	if w.run.opts.Pops() {
		m.queue += int(v.QueueID) * len(c.target.topics)
		m.isRetry = string(v.Topic) != c.target.topicOf(p.queue)
	}
	switch codec := v.SysFlag & message.SysFlagCompressionMask; {
	case v.SysFlag&message.SysFlagCompressed == 0:
	case codec == 0 || codec == message.SysFlagCompressionZLIB:
		var err error
		m.body, err = k.plain.Body(v.Body)
		m.isCorrupt = err != nil
	default:
		m.body = nil // from another producer, so it has no stamp
	}
	w.arrive(c, &m, w.process(c, p, m.queue, now))
	return records[v.Size:], true
}

// pollTime returns how long the broker may hold a request of the run's consumers.
func (o *Options) pollTime() time.Duration {
	switch {
	case o.Consumes != ConsumeArriving:
		return backlogPollTime
	case o.Protocol == workload.ProtocolGRPC:
		return receiveHoldMax
	}
	return longpollHoldMax
}
