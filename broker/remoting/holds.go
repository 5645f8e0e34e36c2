package remoting

import (
	"container/heap"
	"time"

	"peregrine/broker/longpoll"
	"peregrine/internal/message"
	"peregrine/netio"
)

// heldPull is a pull that is either parked in the long-poll table or deferred until its connection
// drains. It belongs to its loop, except for the embedded Held while that is in the table.
type heldPull struct {
	longpoll.Held
	request  pullRequest
	deadline message.Millis
	parked   bool // in the long-poll table as far as this loop knows
	deferred bool // waits for the connection to drain, which is closed at the deadline
	index    int  // in the loop's heap, or -1

	next, prev *heldPull // list of the connection's pulls
}

// holds is a heap of a loop's held pulls by deadline, with one timer for the earliest.
type holds struct {
	byDeadline []*heldPull
	free       []*heldPull
	timer      *time.Timer
	armedFor   message.Millis // 0 if the timer is not running
}

func (h *holds) Len() int           { return len(h.byDeadline) }
func (h *holds) Less(i, j int) bool { return h.byDeadline[i].deadline < h.byDeadline[j].deadline }
func (h *holds) Swap(i, j int) {
	h.byDeadline[i], h.byDeadline[j] = h.byDeadline[j], h.byDeadline[i]
	h.byDeadline[i].index, h.byDeadline[j].index = i, j
}
func (h *holds) Push(x any) {
	p := x.(*heldPull)
	p.index = len(h.byDeadline)
	h.byDeadline = append(h.byDeadline, p)
}
func (h *holds) Pop() any {
	last := len(h.byDeadline) - 1
	p := h.byDeadline[last]
	h.byDeadline[last] = nil
	h.byDeadline = h.byDeadline[:last]
	p.index = -1
	return p
}

// hold parks r until a message arrives or the deadline passes. grown reports that the queue has
// grown in the meantime. If both results are false, too many pulls are held.
//
// hot: 0 allocs once the free list has grown.
func (ls *loopState) hold(s *Server, c *netio.Conn, r *pullRequest, deadline message.Millis) (held, grown bool) {
	state := c.State.(*connState)
	if state.heldCount >= heldPullsPerConnMax || s.polls.Held() >= heldPullsMax {
		ls.count[countHoldsRejected]++
		return false, false
	}
	p := ls.holds.take()
	p.request, p.deadline = *r, deadline
	p.Wake, p.Owner = s.wake, p
	if !s.fetch.Park(&r.Request, &p.Held) {
		ls.holds.recycle(p)
		return false, true
	}
	p.parked = true
	ls.keep(s, state, p)
	return true, false
}

// deferPull keeps r until the connection has drained its output. If it does not, it is closed.
func (ls *loopState) deferPull(s *Server, c *netio.Conn, r *pullRequest) {
	state := c.State.(*connState)
	if state.heldCount >= heldPullsPerConnMax {
		c.CloseAfterIteration(netio.ErrOutboundHard)
		return
	}
	p := ls.holds.take()
	p.request, p.deadline, p.deferred = *r, now()+message.Millis(slowReaderTimeout.Milliseconds()), true
	ls.count[countDeferred]++
	ls.keep(s, state, p)
}

func (ls *loopState) keep(s *Server, state *connState, p *heldPull) {
	if state.held != nil {
		state.held.prev = p
	}
	p.next, p.prev = state.held, nil
	state.held = p
	state.heldCount++
	heap.Push(&ls.holds, p)
	ls.armHoldTimer(s)
}

func (h *holds) take() *heldPull {
	if n := len(h.free); n > 0 {
		p := h.free[n-1]
		h.free = h.free[:n-1]
		return p
	}
	return &heldPull{index: -1}
}

// recycle returns p to the free list. No other goroutine may refer to it.
func (h *holds) recycle(p *heldPull) {
	*p = heldPull{index: -1}
	if len(h.free) < freeHoldsMax {
		h.free = append(h.free, p)
	}
}

// release removes p from the heap and from its connection's list. It must not be in the long-poll
// table.
func (ls *loopState) release(state *connState, p *heldPull) {
	if p.index >= 0 {
		heap.Remove(&ls.holds, p.index)
	}
	if p.prev != nil {
		p.prev.next = p.next
	} else {
		state.held = p.next
	}
	if p.next != nil {
		p.next.prev = p.prev
	}
	state.heldCount--
}

// wakeHeld runs a pull that the long-poll table has released, unless its connection has closed.
func (ls *loopState) wakeHeld(s *Server, p *heldPull) {
	p.parked = false
	c := ls.loop.Conn(p.request.ref)
	if c == nil {
		ls.holds.recycle(p) // dropHolds left it to this wake-up
		return
	}
	ls.release(c.State.(*connState), p)
	r := p.request
	ls.holds.recycle(p)
	s.rerun(ls, c, &r)
}

// runDueHolds responds to expired pulls and closes connections that have not drained within
// slowReaderTimeout.
func (ls *loopState) runDueHolds(s *Server) {
	ls.holds.armedFor = 0
	for now := now(); len(ls.holds.byDeadline) > 0 && ls.holds.byDeadline[0].deadline <= now; {
		p := ls.holds.byDeadline[0]
		if p.parked && !s.polls.Remove(&p.Held) {
			// A wake-up is in flight and will run it, so it stays in the connection's list.
			heap.Remove(&ls.holds, p.index)
			continue
		}
		p.parked = false
		c := ls.loop.Conn(p.request.ref)
		if c == nil {
			panic("BUG: remoting: a closed connection kept a held pull")
		}
		if p.deferred {
			ls.dropHolds(s, c.State.(*connState))
			c.CloseAfterIteration(netio.ErrNotReading)
			continue
		}
		ls.release(c.State.(*connState), p)
		r := p.request
		ls.holds.recycle(p)
		s.rerun(ls, c, &r)
	}
	ls.armHoldTimer(s)
}

// runDeferred resumes the deferred pulls of a connection that has drained.
func (ls *loopState) runDeferred(s *Server, c *netio.Conn) {
	state := c.State.(*connState)
	for p := state.held; p != nil; {
		following := p.next
		if p.deferred {
			ls.release(state, p)
			r := p.request
			ls.holds.recycle(p)
			if s.rerun(ls, c, &r); c.IsBackedUp() {
				return // the rest waits for the next MailDrained
			}
		}
		p = following
	}
}

// armHoldTimer schedules runDueHolds for the earliest deadline.
func (ls *loopState) armHoldTimer(s *Server) {
	h := &ls.holds
	if len(h.byDeadline) == 0 {
		return
	}
	next := h.byDeadline[0].deadline
	if h.armedFor != 0 && h.armedFor <= next {
		return
	}
	h.armedFor = next
	wait := max(time.Duration(next-now())*time.Millisecond, time.Millisecond)
	if h.timer == nil {
		index := ls.loop.Index
		h.timer = time.AfterFunc(wait, func() { s.net.Post(index, netio.Mail{Kind: netio.MailRerun, Held: h}) })
		return
	}
	h.timer.Reset(wait)
}

// dropHolds discards the held pulls of a closed connection.
func (ls *loopState) dropHolds(s *Server, state *connState) {
	for state.held != nil {
		p := state.held
		waking := p.parked && !s.polls.Remove(&p.Held)
		ls.release(state, p)
		if !waking {
			ls.holds.recycle(p)
		}
	}
}

// postWake posts a woken pull to its loop.
func (s *Server) postWake(h *longpoll.Held) {
	p := h.Owner.(*heldPull)
	s.net.Post(int(p.request.ref.Loop), netio.Mail{Kind: netio.MailRerun, Ref: p.request.ref, Held: p})
}
