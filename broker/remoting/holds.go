package remoting

import (
	"cmp"
	"container/heap"
	"slices"
	"time"

	"peregrine/broker/longpoll"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/wire"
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

	next, prev *heldPull // in a pullList of the connection
}

// pullList is a list of pulls, oldest first.
type pullList struct{ head, tail *heldPull }

// insert adds p after prev, or at the front if prev is nil.
func (l *pullList) insert(p, prev *heldPull) {
	next := l.head
	if prev != nil {
		next = prev.next
	}
	l.link(prev, p)
	l.link(p, next)
}

// link makes b follow a. nil stands for the respective end of the list.
func (l *pullList) link(a, b *heldPull) {
	if a != nil {
		a.next = b
	} else {
		l.head = b
	}
	if b != nil {
		b.prev = a
	} else {
		l.tail = a
	}
}

func (c *connState) listOf(p *heldPull) *pullList {
	if p.deferred {
		return &c.deferred
	}
	return &c.parked
}

// cost returns the bytes that holding r takes.
func (r *pullRequest) cost() int64 { return heldPullBytes + int64(r.FilterBytes()) }

var (
	errHoldsFull = wire.Busy(wire.CauseHeldPulls, "[OVERLOAD]too many pulls are waiting, start flow control for a while")
	errNoRoom    = wire.Busy(wire.CauseOutbound, "[OVERLOAD]too many responses are pending, start flow control for a while")
)

// holds is a heap of a loop's held pulls by deadline, with one timer for the earliest.
type holds struct {
	byDeadline []dueAt
	free       []*heldPull
	timer      *time.Timer
	armedFor   message.Millis // 0 if the timer is not running

	bytes, limit int64        // used and allowed by the loop's part of the budget
	holders      []*connState // connections with held pulls
}

// dueAt is an entry of the heap. It repeats the deadline, so that comparing takes no cache miss.
type dueAt struct {
	deadline message.Millis
	pull     *heldPull
}

func (h *holds) Len() int           { return len(h.byDeadline) }
func (h *holds) Less(i, j int) bool { return h.byDeadline[i].deadline < h.byDeadline[j].deadline }
func (h *holds) Swap(i, j int) {
	h.byDeadline[i], h.byDeadline[j] = h.byDeadline[j], h.byDeadline[i]
	h.byDeadline[i].pull.index = i
	h.byDeadline[j].pull.index = j
}
func (h *holds) Push(x any) {
	p := x.(*heldPull)
	p.index = len(h.byDeadline)
	h.byDeadline = append(h.byDeadline, dueAt{p.deadline, p})
}
func (h *holds) Pop() any {
	last := len(h.byDeadline) - 1
	p := h.byDeadline[last].pull
	h.byDeadline[last].pull = nil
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
	if !ls.makeRoom(s, state, r.cost()) {
		s.throttled(errHoldsFull.Cause, errHoldsFull.Remark)
		ls.count[countHoldsRejected]++
		return false, false
	}
	p := ls.holds.take()
	p.request = *r
	p.deadline = deadline
	p.Wake = s.wake
	p.Owner = p
	if !s.fetch.Park(&r.Request, &p.Held) {
		ls.holds.recycle(p)
		return false, true
	}
	p.parked = true
	ls.keep(s, state, p, state.parked.tail)
	return true, false
}

// makeRoom reports whether a connection may hold another pull. If the budget is used up and the
// connection is within its share, the largest holder loses its newest pulls.
func (ls *loopState) makeRoom(s *Server, state *connState, cost int64) bool {
	h := &ls.holds
	switch {
	case state.heldCount >= heldPullsPerConnMax:
		return false
	case h.bytes+cost <= h.limit:
		return true
	case state.heldBytes+cost > h.limit/int64(len(h.holders)+1):
		return false
	}
	victim := slices.MaxFunc(h.holders, func(a, b *connState) int { return cmp.Compare(a.heldBytes, b.heldBytes) })
	keep := victim.heldBytes - max(cost, victim.heldBytes/8) // more than needed, to amortize the search
	for _, p := range [...]*heldPull{victim.deferred.tail, victim.parked.tail} {
		for p != nil && victim.heldBytes > keep {
			prev := p.prev
			if p.deferred || s.polls.Remove(&p.Held) {
				ls.rejectHeld(s, ls.loop.Conn(p.request.ref), p, errHoldsFull)
			}
			p = prev
		}
	}
	return h.bytes+cost <= h.limit
}

func (ls *loopState) rejectHeld(s *Server, c *netio.Conn, p *heldPull, err *wire.Error) {
	s.rejectPull(c, &p.request, err)
	ls.release(c.State.(*connState), p)
	ls.holds.recycle(p)
}

// deferPull keeps r until there is room for its response.
func (ls *loopState) deferPull(s *Server, c *netio.Conn, r *pullRequest) {
	switch state := c.State.(*connState); {
	case c.Closed():
	case state.heldCount >= heldPullsPerConnMax && c.IsBackedUp():
		c.CloseAfterIteration(netio.ErrOutboundHard)
	case !ls.makeRoom(s, state, r.cost()):
		s.rejectPull(c, r, errHoldsFull)
	default:
		p := ls.holds.take()
		p.request = *r
		p.deadline = message.SteadyNow() + message.Millis(slowReaderTimeout.Milliseconds())
		p.deferred = true
		ls.count[countDeferred]++
		ls.keep(s, state, p, state.deferred.tail)
	}
}

// keep adds p to the heap, and to its connection's list after prev.
func (ls *loopState) keep(s *Server, state *connState, p, prev *heldPull) {
	h := &ls.holds
	state.listOf(p).insert(p, prev)
	state.heldCount++
	if state.heldCount == 1 {
		state.holder = len(h.holders)
		h.holders = append(h.holders, state)
	}
	state.heldBytes += p.request.cost()
	h.bytes += p.request.cost()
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
	h := &ls.holds
	state.listOf(p).link(p.prev, p.next)
	state.heldBytes -= p.request.cost()
	h.bytes -= p.request.cost()
	state.heldCount--
	if state.heldCount == 0 {
		last := len(h.holders) - 1
		h.holders[last].holder = state.holder
		h.holders[state.holder] = h.holders[last]
		h.holders[last] = nil
		h.holders = h.holders[:last]
	}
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
	for now := message.SteadyNow(); len(ls.holds.byDeadline) > 0 && ls.holds.byDeadline[0].deadline <= now; {
		p := ls.holds.byDeadline[0].pull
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
			if c.IsBackedUp() { // otherwise it has waited for the disk or for other clients
				c.CloseAfterIteration(netio.ErrNotReading)
			}
			ls.rejectHeld(s, c, p, errNoRoom)
			continue
		}
		ls.release(c.State.(*connState), p)
		r := p.request
		ls.holds.recycle(p)
		s.rerun(ls, c, &r)
	}
	ls.armHoldTimer(s)
}

// runDeferred resumes the deferred pulls of a connection, oldest first, while there is room.
func (ls *loopState) runDeferred(s *Server, c *netio.Conn) {
	for state := c.State.(*connState); state.deferred.head != nil && !c.Closed(); {
		p := state.deferred.head
		ls.release(state, p)
		if !s.tryRerun(ls, c, &p.request) {
			ls.keep(s, state, p, nil)
			return
		}
		ls.holds.recycle(p)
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
	wait := max(time.Duration(next-message.SteadyNow())*time.Millisecond, time.Millisecond)
	if h.timer == nil {
		index := ls.loop.Index
		h.timer = time.AfterFunc(wait, func() { s.net.Post(index, netio.Mail{Kind: netio.MailRerun, Held: h}) })
		return
	}
	h.timer.Reset(wait)
}

// dropHolds discards the held pulls of a closed connection.
func (ls *loopState) dropHolds(s *Server, state *connState) {
	for state.heldCount > 0 {
		p := cmp.Or(state.parked.head, state.deferred.head)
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
