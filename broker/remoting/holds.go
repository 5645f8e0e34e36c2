package remoting

import (
	"cmp"

	"peregrine/broker/frontend"
	"peregrine/broker/longpoll"
	"peregrine/internal/budget"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/wire"
)

// heldPull is a pull that is either parked in the long-poll table or deferred until its connection
// drains. It belongs to its loop, except for the embedded Held while that is in the table.
type heldPull struct {
	longpoll.Held
	conn      *conn
	request   pullRequest
	deferred  bool // waits for the connection to drain, which is closed at the deadline
	throttled bool // is in the list of parked pulls, but waits only for its time; see passesQuota
	until     message.Millis
	deadline  frontend.Deadline
	element   linked.Element[*heldPull] // in a list of conn, unless that has closed
}

// cost returns the bytes that holding r takes.
func (r *pullRequest) cost() int64 { return heldPullBytes + int64(r.FilterBytes()) }

var (
	errHoldsFull = wire.Busy(wire.CauseHeldPulls, "[OVERLOAD]too many pulls are waiting, start flow control for a while")
	errNoRoom    = wire.Busy(wire.CauseOutbound, "[OVERLOAD]too many responses are pending, start flow control for a while")
)

// holds is the memory of a loop's held pulls.
type holds struct {
	free []*heldPull
}

func (c *conn) holdsFull() *wire.Error { return frontend.ForAccount(errHoldsFull, c.Net.Account()) }

func (c *conn) heldCount() int { return c.parked.Len() + c.deferred.Len() }

// hold parks r until a message arrives or the deadline passes. grown reports that the queue has
// grown in the meantime. If both results are false, too many pulls are held.
//
// hot: 0 allocs once the free list has grown.
func (c *conn) hold(r *pullRequest, deadline message.Millis) (held, grown bool) {
	s, ls := c.server, c.loop
	if !c.makeRoom(r.cost()) {
		s.front.Throttled(errHoldsFull.Cause, c.holdsFull().Remark)
		ls.count[countHoldsRejected]++
		return false, false
	}
	p := c.newHeldPull(r)
	p.Wake = postWake
	p.Owner = p
	if !s.fetch.Park(&r.Request, &p.Held) {
		ls.holds.recycle(p)
		c.memory.Add(-r.cost())
		return false, true
	}
	p.until = deadline
	c.parked.PushBack(&p.element)
	c.keep(p)
	return true, false
}

// makeRoom reports whether c may hold another pull. If its account's share is used up and c has
// no more than its part of that, the account's largest holder loses its newest pulls.
func (c *conn) makeRoom(cost int64) bool {
	return c.heldCount() < heldPullsPerConnMax && c.memory.Take(c.Net.Account().Class(), cost)
}

// Shed implements budget.Holder.
func (c *conn) Shed(keep int64, _ budget.Claim) {
	if c.memory.Promise(keep) {
		c.loop.Post(frontend.TaskFunc(func() { c.memory.KeepPromise(c.rejectNewest) }))
	}
}

func (c *conn) rejectNewest() bool {
	e := cmp.Or(c.deferred.Back(), c.parked.Back())
	if e == nil || !c.Attach() || !e.Value.withdraw() {
		return false
	}
	r := e.Value.end()
	c.rejectPull(&r, c.holdsFull())
	return true
}

// deferPull keeps r until there is room for its response.
func (c *conn) deferPull(r *pullRequest) {
	switch {
	case c.Net.Closed():
	case c.heldCount() >= heldPullsPerConnMax && c.Net.IsBackedUp():
		c.Net.CloseAfterIteration(netio.ErrOutboundHard)
	case !c.makeRoom(r.cost()):
		c.rejectPull(r, c.holdsFull())
	default:
		p := c.newHeldPull(r)
		p.deferred = true
		c.loop.count[countDeferred]++
		p.until = message.SteadyAfter(frontend.SlowReaderTimeout)
		c.deferred.PushBack(&p.element)
		c.keep(p)
	}
}

func (c *conn) newHeldPull(r *pullRequest) (p *heldPull) {
	h := &c.loop.holds
	if n := len(h.free); n > 0 {
		p = h.free[n-1]
		h.free = h.free[:n-1]
	} else {
		p = new(heldPull)
	}
	p.conn = c
	p.request = *r
	p.element.Value = p
	return p
}

// recycle returns p to the free list. No other goroutine may refer to it.
func (h *holds) recycle(p *heldPull) {
	*p = heldPull{}
	if len(h.free) < freeHoldsMax {
		h.free = append(h.free, p)
	}
}

// keep keeps the time of p, which has just entered a list of c.
func (c *conn) keep(p *heldPull) {
	c.loop.Schedule(&p.deadline, p.until, (*holdTimeout)(p))
}

// release takes p from its list and undoes keep, unless that has been done.
func (p *heldPull) release() {
	if !p.element.Remove() {
		return
	}
	c := p.conn
	c.loop.Unschedule(&p.deadline)
	c.memory.Add(-p.request.cost())
}

// withdraw ends the wait of p. It returns false if a wake-up is in flight, which will run it.
func (p *heldPull) withdraw() bool {
	return p.deferred || p.throttled || p.conn.server.polls.Remove(&p.Held)
}

// end frees p, which must not be in the long-poll table, and returns its request.
func (p *heldPull) end() pullRequest {
	p.release()
	r := p.request
	p.conn.loop.holds.recycle(p)
	return r
}

// postWake posts a woken pull to its loop.
func postWake(h *longpoll.Held) {
	p := h.Owner.(*heldPull)
	p.conn.loop.Post(p)
}

// RunOnLoop runs a pull that has left the long-poll table, unless its connection has closed.
//
// hot: 0 allocs.
func (p *heldPull) RunOnLoop() {
	c := p.conn
	r := p.end()
	if c.Attach() {
		c.rerun(&r)
	}
}

// holdTimeout responds to an expired pull, and closes a connection that has not drained in time.
type holdTimeout heldPull

func (t *holdTimeout) RunOnLoop() {
	p := (*heldPull)(t)
	c := p.conn
	if !p.deferred {
		if p.withdraw() { // otherwise a wake-up is in flight and will run it
			p.RunOnLoop()
		}
		return
	}
	c.Net.Touch()
	if c.Net.IsBackedUp() { // otherwise it has waited for the disk or for other clients
		c.Net.CloseAfterIteration(netio.ErrNotReading)
	}
	r := p.end()
	c.rejectPull(&r, errNoRoom)
}

// runDeferred resumes the deferred pulls, oldest first, while there is room.
func (c *conn) runDeferred() {
	for c.deferred.Len() > 0 && !c.Net.Closed() {
		// The pull leaves the list first, because its response can close the connection and holding
		// it can evict others.
		p := c.deferred.Front().Value
		p.release()
		if !c.tryRerun(&p.request) {
			c.deferred.PushFront(&p.element)
			c.memory.Add(p.request.cost())
			c.keep(p)
			return
		}
		c.loop.holds.recycle(p)
	}
}

// EndPolls implements frontend.Handler.
func (c *conn) EndPolls() {
	for _, p := range c.parked.Values() {
		if p.throttled {
			r := p.end()
			c.rejectPull(&r, errHoldsFull)
		} else if p.withdraw() { // otherwise a wake-up is in flight
			p.request.holdUntil = message.SteadyNow() // see waitsAgain
			postWake(&p.Held)
		}
	}
	for c.deferred.Len() > 0 {
		r := c.deferred.Front().Value.end()
		c.rejectPull(&r, errNoRoom)
	}
}

// dropHolds discards the held pulls of a closed connection.
func (c *conn) dropHolds() {
	for c.heldCount() > 0 {
		p := cmp.Or(c.parked.Front(), c.deferred.Front()).Value
		if p.withdraw() {
			p.end()
		} else {
			p.release() // its wake-up frees it
		}
	}
}
