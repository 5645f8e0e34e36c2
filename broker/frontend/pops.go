package frontend

import (
	"strings"
	"time"

	"peregrine/broker/acl"
	"peregrine/broker/pop"
	"peregrine/broker/quota"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Consumer is the protocol's side of a Pop. Its methods run on the loop.
type Consumer interface {
	// Ready reports whether a response could be written now. A client that does not read must not
	// make messages invisible with all its held pops. After false, the pop waits for
	// netio.MailDrained or Pop.Resume.
	Ready() bool
	// Parked follows a Ready if the search has found nothing, and the pop now waits for a message.
	Parked()
	// Respond is called exactly once, perhaps before Conn.Pop returns, and also for a pop that was
	// cancelled or whose connection has closed. Such a pop has no messages. The consumer must call
	// Result.Release, now or later, and may then reuse the Pop.
	Respond(err *wire.Error)
}

// Pop is a pop or a notification of a connection. A protocol embeds it in its Consumer, and sets
// Request and Principal before it calls Conn.Pop.
type Pop struct {
	pop.Poll
	// Principal is authorized again whenever the pop has waited. It is zero without access control.
	Principal acl.Principal

	conn     *Conn
	consumer Consumer
	state    popState
	element  linked.Element[*Pop] // in a list of conn, unless it is idle

	until   message.Millis // when its wait ends; 0 until it first waits
	timeout Deadline
	turn    quota.Turn
	retry   Deadline // see passesQuota

	// The outcome of a search on a worker.
	waits     bool
	throttled bool // it has not searched
	err       *wire.Error
}

type popState uint8

const (
	popIdle     popState = iota // not begun, running on the loop, or ended
	popParked                   // it waits for a message, or its wake-up is in the mailbox
	popDeferred                 // it waits for its consumer or its quota
	popWorking                  // a worker has it, or its result is in the mailbox
)

// Pop serves p. The strings of its Request may alias the input.
//
// hot: see pop.Service.Search.
func (c *Conn) Pop(p *Pop, consumer Consumer) {
	p.conn = c
	p.consumer = consumer
	p.element.Value = p
	p.Account = p.Principal.UserAccount()
	p.until = 0
	p.turn = quota.Turn{}
	p.QuotaBytes = 0
	p.Waker = (*popWake)(p)
	p.Group, p.Topic = c.Loop.server.o.Pops.Names(p.Group, p.Topic)
	p.AttemptID = strings.Clone(p.AttemptID)

	// An ordered consumer's earlier acks have unblocked the queue that it now pops.
	c.Loop.commitAcks()
	p.search()
}

// search looks for messages on the loop, or leaves that to a worker.
func (p *Pop) search() {
	l := p.conn.Loop
	if !p.conn.Attach() || p.Cancelled() {
		p.end(nil)
		return
	}
	if !p.passesQuota() {
		return
	}
	if !p.consumer.Ready() {
		p.awaitResume()
		return
	}
	waits, err := l.server.o.Pops.Search(&p.Poll, store.NonBlocking)
	l.appended++ // even an empty search may have logged an offset that it follows
	if err != pop.ErrWouldBlock {
		p.chargeQuota()
		p.searched(waits, err)
		return
	}
	if err := p.conn.Submit((*popJob)(p), JobOptions{Bytes: int(p.Bytes()), Permit: p.permit()}); err != nil {
		p.end(err)
		return
	}
	p.enter(popWorking)
}

// searched responds, or parks p.
func (p *Pop) searched(waits bool, err *wire.Error) {
	if !waits || p.expired() {
		p.end(err)
		return
	}
	if err := p.conn.Loop.server.o.Pops.Park(&p.Poll); err != nil {
		p.end(err)
		return
	}
	p.enter(popParked)
	p.keepTime(p.Wait)
	p.consumer.Parked()
}

// awaitResume keeps p until Resume or MailDrained. Meanwhile other pops get the messages.
func (p *Pop) awaitResume() {
	pops := p.conn.Loop.server.o.Pops
	if err := pops.Hold(&p.Poll); err != nil || p.expired() {
		p.end(err)
		return
	}
	pops.PassOn(&p.Poll)
	p.enter(popDeferred)
	if p.Wait > 0 {
		p.keepTime(p.Wait)
	} else {
		p.keepTime(SlowReaderTimeout) // it wants what is there now, and has not even looked
	}
}

// enter moves p to a state, and to the list for that.
func (p *Pop) enter(state popState) {
	p.state = state
	p.element.Remove()
	switch state {
	case popDeferred:
		p.conn.deferred.PushBack(&p.element)
	case popParked, popWorking:
		p.conn.pops.PushBack(&p.element)
	}
}

// keepTime starts the time at the first wait. A pop that is woken in vain is not held for longer.
func (p *Pop) keepTime(wait time.Duration) {
	if p.until == 0 {
		p.until = message.SteadyAfter(min(wait, pop.WaitMax))
		p.conn.Loop.Schedule(&p.timeout, p.until, (*popTimeout)(p))
	}
}

// Waited reports whether p has been held.
func (p *Pop) Waited() bool { return p.until != 0 }

func (p *Pop) expired() bool { return p.until != 0 && !p.timeout.Scheduled() }

// again searches for a pop that has waited.
func (p *Pop) again() {
	p.enter(popIdle)
	if !p.Cancelled() {
		permit := p.permit()
		if err := permit.Check(p.conn.Net.Source); err != nil {
			p.end(err)
			return
		}
	}
	p.search()
}

func (p *Pop) permit() acl.Permit {
	return acl.Permit{Principal: p.Principal, Group: p.Group, Topic: p.Topic}
}

// Resume continues p if it waits for its consumer.
func (p *Pop) Resume() {
	if p.state == popDeferred {
		p.again()
	}
}

// Cancel ends p without messages, now or when its worker is done. It does nothing after
// Consumer.Respond.
func (p *Pop) Cancel() {
	if p.consumer != nil {
		p.Poll.Cancel()
		p.stopWaiting()
	}
}

// stopWaiting ends p, unless another goroutine has it or has woken it. Its mail then follows.
func (p *Pop) stopWaiting() {
	if p.state == popDeferred || p.state == popParked && p.conn.Loop.server.o.Pops.Unpark(&p.Poll) {
		p.end(nil)
	}
}

func (p *Pop) end(err *wire.Error) {
	l := p.conn.Loop
	p.enter(popIdle)
	l.Unschedule(&p.timeout)
	l.Unschedule(&p.retry)
	if p.Cancelled() {
		l.GiveBack(p.Group, p.Topic, p.Result.Messages)
		p.Result.Release()
	}
	l.server.o.Pops.End(&p.Poll)
	consumer := p.consumer
	p.consumer = nil
	p.conn.Net.Touch()
	consumer.Respond(err)
}

// resumePops continues the deferred pops, oldest first. Those that still cannot go to the end.
func (c *Conn) resumePops() {
	for n := c.deferred.Len(); n > 0 && c.deferred.Len() > 0 && !c.Net.IsBackedUp(); n-- {
		c.deferred.Front().Value.again()
	}
}

func (c *Conn) cancelPops() {
	// A consumer's Respond may cancel other pops, so the lists cannot be walked meanwhile.
	for _, p := range append(c.pops.Values(), c.deferred.Values()...) {
		if p.conn == c {
			p.Cancel()
		}
	}
}

// GiveBack makes popped messages that did not reach their consumer visible again, without counting
// the attempt. messages is borrowed.
func (l *Loop) GiveBack(group, topic string, messages []pop.Message) {
	handles := make([]pop.Handle, len(messages))
	for i := range messages {
		handles[i] = messages[i].Handle
	}
	l.GiveBackHandles(group, topic, handles, pop.Unsent)
}

// GiveBackHandles calls pop.Service.GiveBack off the loop. It keeps its arguments.
func (l *Loop) GiveBackHandles(group, topic string, handles []pop.Handle, why pop.Cause) {
	if len(handles) == 0 {
		return
	}
	// The connection may have closed, and then has no workers. The quota of deliveries bounds the
	// number of these goroutines.
	l.server.Go(func() { l.server.o.Pops.GiveBack(group, topic, handles, why) })
}

// popWake brings a parked pop back to its loop.
type popWake Pop

func (w *popWake) Wake() { w.conn.Loop.Post(w) }

func (w *popWake) RunOnLoop() {
	p := (*Pop)(w)
	p.conn.Loop.server.o.Pops.Unpark(&p.Poll)
	p.again()
}

// popTimeout ends the wait of a pop.
type popTimeout Pop

func (t *popTimeout) RunOnLoop() { (*Pop)(t).stopWaiting() }

// popJob is a search on a worker.
type popJob Pop

func (j *popJob) Run(w *Worker) (posted int) {
	p := (*Pop)(j)
	defer p.conn.Finish(j)
	p.waits = false
	p.err = nil
	p.throttled = false

	// Its client has given up by now, so the messages would only stay invisible.
	if time.Since(w.Queued()) > max(min(p.Wait, pop.WaitMax), SlowReaderTimeout) {
		return 0
	}
	// The pops before it in the queue had not been charged when it passed the quota.
	if meters := p.meters(); meters.Delay() > 0 {
		p.throttled = true
		return 0
	}
	p.err = ErrPanic // unless Search returns
	p.waits, p.err = p.conn.Loop.server.o.Pops.Search(&p.Poll, store.Blocking)
	p.chargeQuota()
	return p.resultBytes()
}

func (p *Pop) resultBytes() (n int) {
	for i := range p.Result.Messages {
		n += len(p.Result.Messages[i].Record)
	}
	return n
}

func (j *popJob) RunOnLoop() {
	p := (*Pop)(j)
	if p.throttled {
		p.again()
		return
	}
	p.searched(p.waits && !p.Cancelled(), p.err)
}

func (j *popJob) Reject(err *wire.Error) { (*Pop)(j).end(err) }
