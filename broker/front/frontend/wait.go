package frontend

import (
	"slices"
	"time"

	"peregrine/broker/tables/quota"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/wire"
)

// This file has the waits of a Reader on its loop.

// ErrHoldsFull means that a Reader has no room to wait.
var ErrHoldsFull = wire.Busy(wire.CauseHeldPulls, "[OVERLOAD]too many pulls are waiting, start flow control for a while")

// wait keeps r until o.Next happens, or its time is up.
//
// hot: 0 allocs.
func (r *Request) wait(o Outcome) {
	c := r.conn
	if r.cancelled || c.closed || (o.Next == AwaitsDisk && c.Loop.endsDiskWaits) {
		r.interrupt(o.Next, nil)
		return
	}

	// Charge the memory at the first wait, and keep it until the request ends. Otherwise a request
	// that is woken and finds nothing could be refused when it has to wait again.
	if r.charged == 0 && !r.ChargesItself {
		if !c.held.Take(c.Net.Account().Class(), int64(r.Bytes)) {
			r.interrupt(o.Next, ErrHoldsFull)
			return
		}
		r.charged = int32(r.Bytes)
	}
	if o.Until == 0 {
		o.Until = message.SteadyAfter(SlowReaderTimeout)
	}
	r.heldSince = 0
	if o.Next == AwaitsMessage {
		r.heldSince = c.Loop.Net.Arrival(0, 1)
	}
	r.enter(o.Next)
	r.outcome = o
	c.Loop.Schedule(&r.deadline, o.Until, (*timedOut)(r))

	// Hold comes last. It may let other requests respond, and their output can close the
	// connection.
	hadWaited := r.waited
	r.waited = true
	if err := r.reader.Hold(o.Next); err != nil {
		r.waited = hadWaited
		r.interrupt(o.Next, err)
	}
}

func (r *Request) interrupt(awaits Step, err *wire.Error) {
	r.enter(Done)
	r.follow(r.reader.Interrupted(awaits, err))
}

// withdraw reports whether the loop may end the wait of r. If not, another goroutine has r or has
// woken it, and its mail follows.
func (r *Request) withdraw() bool {
	switch r.step {
	case AwaitsMessage, AwaitsDisk:
		return r.reader.Unpark()
	case AwaitsQuota, AwaitsRoom, AwaitsResume:
		return true
	}
	return false
}

func (r *Request) resume() {
	r.enter(Done)
	r.follow(r.retry())
}

// Wake ends AwaitsMessage or AwaitsDisk. Any goroutine may call it, once for each Reader.Hold.
//
// hot: 0 allocs.
func (r *Request) Wake() { r.conn.Loop.Post((*woken)(r)) }

type woken Request

// RunOnLoop does as little as it can, since one message can wake thousands of requests.
func (w *woken) RunOnLoop() {
	r := (*Request)(w)
	c := r.conn
	if r.cancelled || c.closed {
		r.resumeWoken()
		return
	}
	r.awaitTurn()
}

func (r *Request) awaitTurn() {
	r.step = awaitsTurn
	r.element.Remove()
	r.conn.woken.PushBack(&r.element)
	r.conn.Net.AwaitTurn()
}

func (r *Request) resumeWoken() {
	if r.hasResult {
		r.followWorker()
		return
	}
	r.reader.Unpark()
	r.resume()
}

// TakeTurn continues the woken requests for as long as the scheduler allows, and then those that
// have waited for room; see netio.MailTurn.
//
// hot: 0 allocs.
func (c *Conn) TakeTurn() {
	for c.woken.Len() > 0 {
		c.woken.Front().Value.resumeWoken()
		c.Net.FlushIfFull()
		if c.woken.Len() > 0 && c.Loop.Net.TurnIsOver() {
			c.Net.AwaitTurn()
			return
		}
	}
	if c.hasDrained {
		c.hasDrained = false
		c.resumeDeferred()
	}
}

type timedOut Request

func (t *timedOut) RunOnLoop() {
	switch r := (*Request)(t); {
	case r.step == AwaitsQuota:
		r.resume()
	case r.withdraw():
		r.interrupt(r.step, nil)
	}
}

// Resume continues r if it waits for its client.
func (r *Request) Resume() {
	if r.step == AwaitsResume || r.step == AwaitsRoom {
		r.resume()
	}
}

// Cancel interrupts the wait of a Reader, and any later one. It does nothing before Conn.Read and
// after Job.End.
func (r *Request) Cancel() {
	if r.conn == nil {
		return
	}
	r.cancelled = true
	r.reader.Cancelling()
	// The request has been woken, and waits for its connection's turn. Continue it now, because a
	// close or a handover may come before that turn.
	if r.step == awaitsTurn {
		r.resumeWoken()
	} else if r.withdraw() {
		r.interrupt(r.step, nil)
	}
}

// Cancelled reports whether Cancel has been called. Only the loop may ask.
func (r *Request) Cancelled() bool { return r.cancelled }

// Waited reports whether r has been held on its loop.
func (r *Request) Waited() bool { return r.waited }

// AwaitQuota returns what Reader.Try must return, unless the quotas let r read now. left is how
// much longer its client waits.
//
// hot: 0 allocs.
func (r *Request) AwaitQuota(meters *quota.Meters, left time.Duration) (o Outcome, passes bool) {
	wait, err := meters.Await(&r.waiter, left)
	switch {
	case err != nil:
		r.conn.Loop.server.Throttled(err.Cause, err.Remark)
		return Outcome{Err: err}, false
	case wait > 0:
		return Outcome{Next: AwaitsQuota, Until: message.SteadyAfter(wait)}, false
	}
	return Outcome{}, true
}

// Readers returns the number of the connection's pulls and pops that wait for anything.
func (c *Conn) Readers() int { return c.readers.Len() + c.deferred.Len() + c.woken.Len() }

// resumeDeferred continues the requests that wait for room, oldest first, until one still has none.
func (c *Conn) resumeDeferred() {
	for c.deferred.Len() > 0 && !c.Net.IsBackedUp() {
		r := c.deferred.Front().Value
		until := r.outcome.Until
		r.resume()
		if r.step != AwaitsRoom {
			continue
		}

		// There is still no room, and resume has queued the request at the back with a new
		// deadline. Restore its place at the front and its old deadline.
		r.outcome.Until = until
		r.element.Remove()
		c.deferred.PushFront(&r.element)
		c.Loop.Schedule(&r.deadline, until, (*timedOut)(r))
		return
	}
}

func (c *Conn) cancelReaders() {
	// Walk a copy of the lists, because ending one request may cancel others and so change the
	// lists.
	for _, r := range slices.Concat(c.readers.Values(), c.deferred.Values(), c.woken.Values()) {
		if r.conn == c {
			r.Cancel()
		}
	}
}

// EndDiskWaits answers the pulls that wait for the disk, now and from now on, because the process
// stops. rocketmq-client-go would not notice the end of the connection, and wait for its timeout.
func (l *Loop) EndDiskWaits() {
	l.endsDiskWaits = true
	for c := range l.Conns {
		for _, r := range c.readers.Values() {
			if r.step == AwaitsDisk {
				r.Cancel()
			}
		}
	}
}

// heldReaders implements budget.Holder for Conn.held.
type heldReaders Conn

func (h *heldReaders) Shed(keep int64, _ budget.Claim) {
	if isFirst := h.held.Promise(keep); isFirst {
		h.Loop.Post(h)
	}
}

// RunOnLoop rejects the newest requests, first those whose client does not read.
func (h *heldReaders) RunOnLoop() {
	c := (*Conn)(h)
	rest := append(c.readers.Values(), c.deferred.Values()...)
	c.held.KeepPromise(func() bool {
		if len(rest) == 0 {
			return false
		}
		r := rest[len(rest)-1]
		rest = rest[:len(rest)-1]
		if r.conn == c && r.charged > 0 && r.withdraw() {
			r.refuse(ErrHoldsFull)
		}
		return true
	})
}

// roomWait is the Reader behind AwaitRoom. It has no step but AwaitsRoom.
type roomWait struct {
	Request
	size  int
	until message.Millis
	fits  bool
	then  func(fits bool)
}

// AwaitRoom is for a response that turns out to be far larger than the records for which it was
// admitted. It waits until the outbound budget has room for size bytes, the time is up, or c
// closes. then runs once on the loop, perhaps before AwaitRoom returns. If it gets true, it must
// write or reserve the response; see netio.Conn.Fits.
func (c *Conn) AwaitRoom(size int, wait time.Duration, then func(fits bool)) {
	w := &roomWait{size: size, until: message.SteadyAfter(wait), then: then}
	c.Read(&w.Request, w)
}

func (w *roomWait) Try() Outcome {
	w.fits = w.conn.Net.Fits(w.size)
	if w.fits {
		return Outcome{Next: Done}
	}
	return Outcome{Next: AwaitsRoom, Until: w.until}
}

func (w *roomWait) End(*wire.Error)                       { w.then(w.fits) }
func (w *roomWait) Run(*Worker) Outcome                   { return Outcome{Next: Again} }
func (w *roomWait) Hold(Step) *wire.Error                 { return nil }
func (w *roomWait) Unpark() bool                          { return true }
func (w *roomWait) Interrupted(Step, *wire.Error) Outcome { return Outcome{Next: Done} }
func (w *roomWait) Cancelling()                           {}
