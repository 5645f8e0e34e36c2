package netio

import (
	"cmp"
	"math"
	"slices"

	"peregrine/internal/account"
)

// This file decides which responses wait while the outbound budget is congested, that is, more
// than half used.
//
// A client that reads slowly holds its response in the budget for seconds, and a few dozen such
// clients would fill any budget. So the budget is divided by how a connection has read its last
// response, which is called its pace:
//
//	slow      gets a response while the slow and unknown connections hold at most 1/2 of the budget
//	unknown   gets a response while those connections hold at most 5/8
//	prompt    gets a response whatever those connections hold
//
// Slow clients thus leave room for the first response of a new client, and both leave room for the
// prompt clients. Any client may stop reading at any time, so two more rules hold for every pace: a
// connection gets one response at a time, and no response may fill the budget beyond 7/8. The last
// eighth is for the responses of up to progressBytes, which never wait for other clients.

// The values of Conn.pace. A response that leaves in time makes a connection prompt. A late
// response takes it down by one step, so that one pause of a client does not put it behind all slow
// clients.
const (
	paceSlow int32 = iota - 1
	paceUnknown
	pacePrompt
)

// outboundUsed returns how much of the outbound budget is used or reserved.
func (s *Server) outboundUsed() int64 { return s.outbound.Used() + s.preparing.Used() }

// congested reports whether half of the outbound budget is used or reserved.
func (s *Server) congested() bool { return s.outboundUsed() > s.outbound.Limit()/2 }

// congested reports whether c must help to relieve the outbound budget.
//
// hot: 0 allocs, and no lock unless the server is congested.
func (c *Conn) congested() bool { return c.loop.srv.congested() && !c.isOfLightUser() }

// isOfLightUser reports whether c belongs to a user that holds little of the outbound budget. Such
// a user is neither delayed nor closed because another user does not read.
func (c *Conn) isOfLightUser() bool {
	s, id := c.loop.srv, c.Account()
	return id != account.None && !id.IsAddress() && s.outbound.Held(id)+s.preparing.Held(id) <= s.outbound.Limit()/8
}

// heldBytes returns what c holds of the outbound budget, or has reserved.
func (c *Conn) heldBytes() int { return c.pending + c.queued + c.budgeted }

// AddsToCongestion reports whether the outbound budget is congested, and an earlier response of c
// holds a part of it. c should then get no further response.
//
// hot: 0 allocs.
func (c *Conn) AddsToCongestion() bool { return c.heldBytes() > progressBytes && c.congested() }

// Admit is Fits for a response that is larger than LargeResponseBytes, or that has yet to be read
// and has at most size bytes. It also counts the responses of c that are being prepared. An
// admitted response does not count toward the hard limit.
//
// hot: 0 allocs.
func (c *Conn) Admit(size int) bool {
	if c.phase == phaseClosed {
		return false
	}
	ahead := c.gc.OutboundBuffered() + len(c.Out) + c.reserved
	if ahead > c.loop.srv.limits.OutboundSoftBytes {
		c.awaitsDrain = true
		c.park()
		return false
	}
	if size > LargeResponseBytes && !c.Fits(size) {
		return false
	}
	c.admitted = min(c.admitted, ahead) + size
	return true
}

// ResponseBytesMax returns the size above which a response to c must wait for Fits, because the
// outbound budget is running out. Without this limit, hundreds of consumers of large messages would
// each get another response, and healthy clients would be closed to make room. It returns 0 if any
// size is fine. Any goroutine may call it.
//
// hot: 0 allocs, and no lock unless the server is congested.
func (c *Conn) ResponseBytesMax() int {
	switch {
	case !c.congested():
		return 0
	case c.hasRoom(c.loop.srv.outbound.Limit()/8, 0):
		// The margin of an eighth is for the responses that other workers are building unreserved.
		return LargeResponseBytes
	}
	return progressBytes
}

// Fits reports whether the outbound budget has room for a response of size bytes. The caller must
// write or reserve the response in this iteration. If there is no room, MailDrained follows as for
// IsBackedUp.
//
// hot: 0 allocs, and no lock or system call unless the server is congested.
func (c *Conn) Fits(size int) bool {
	if c.phase == phaseClosed || (size <= LargeResponseBytes && !c.congested()) {
		return true
	}
	c.updatePending(0)
	c.judgePace()
	if size <= progressBytes {
		return true
	}

	// Claim the bytes before the check. The budget counts a response only after its write, which
	// can take milliseconds, and every other loop could admit a response into the same room.
	l, bytes := c.loop, int64(size)
	claimedBefore := l.srv.claimed.Add(bytes) - bytes
	if !c.AddsToCongestion() && c.hasRoom(bytes, claimedBefore) {
		l.claimed += bytes
		return true
	}
	l.srv.claimed.Add(-bytes)
	c.needsRoom = size
	c.park()
	return false
}

// hasRoom reports whether a connection with the pace of c may add size bytes to the budget.
// promised is the size of the responses that have been admitted, but that the budget does not count
// yet. Any goroutine may call it.
func (c *Conn) hasRoom(size, promised int64) bool {
	s, pace := c.loop.srv, c.pace.Load()
	used, eighth := s.outboundUsed()+promised, s.outbound.Limit()/8
	if used <= 4*eighth || c.isOfLightUser() {
		return true
	}
	// Leave out what prompt connections hold. Otherwise enough prompt clients with a backlog could
	// keep every other client waiting for as long as that backlog lasts.
	usedByOthers := used - s.promptBytes.Load()
	isWithinShare := pace == pacePrompt || usedByOthers <= 4*eighth || (pace == paceUnknown && usedByOthers <= 5*eighth)
	return isWithinShare && used+size <= 7*eighth
}

// NoteResponse tells c that a response of size bytes is being written, so that the time which the
// client takes to read it can decide the pace of c. Borrow calls it.
//
// hot: 0 allocs.
func (c *Conn) NoteResponse(size int) {
	if size > progressBytes {
		c.respondedAt = sinceStart()
		c.isUnjudged = true
	}
}

// judgePace revises the pace of c once its latest response has left, or is late. c.pending must be
// up to date.
func (c *Conn) judgePace() {
	hasLeft := c.pending+c.queued+len(c.Out) <= progressBytes
	// The kernel takes megabytes for a client that reads nothing, so the socket must be asked too.
	// That system call can wait until the pace matters.
	if !c.isUnjudged || (hasLeft && !c.congested()) {
		return
	}
	if hasLeft {
		queued, _ := socketQueued(c.gc.Fd()) // 0 where the system cannot tell
		hasLeft = queued <= promptQueuedBytes
	}
	isLate := sinceStart()-c.respondedAt > int64(promptTime)
	if hasLeft {
		c.pace.Store(pacePrompt)
	} else if isLate {
		c.pace.Store(max(c.pace.Load()-1, paceSlow))
	}
	c.isUnjudged = !hasLeft && !isLate
}

// admitWaiting sends MailDrained to as many of the connections that wait for room as now have room.
//
// Connections that have had no response yet come first, the latest arrival before the others, so
// that a new client does not queue behind hundreds of slow clients that have arrived together. The
// rest are ordered by their time without a response per byte that they need. So each gets its turn,
// and a client of small messages gets its turn more often.
func (l *Loop) admitWaiting() {
	var waiting []*Conn
	var promptBytes int64
	for _, c := range slices.Backward(l.watched) {
		if c.pace.Load() == pacePrompt {
			promptBytes += int64(c.heldBytes())
		}
		if c.needsRoom > 0 && !c.awaitsDrain && !c.AddsToCongestion() {
			waiting = append(waiting, c)
		}
	}
	l.srv.promptBytes.Add(promptBytes - l.promptBytes)
	l.promptBytes = promptBytes

	now := sinceStart()
	urgency := func(c *Conn) float64 {
		if c.respondedAt == 0 {
			return math.Inf(1)
		}
		return float64(now-c.respondedAt) / float64(c.needsRoom)
	}
	slices.SortStableFunc(waiting, func(a, b *Conn) int { return cmp.Compare(urgency(b), urgency(a)) })
	var promised int64
	for _, c := range waiting {
		if !c.Closed() && c.hasRoom(int64(c.needsRoom), promised) {
			promised += int64(c.needsRoom)
			l.unpark(c)
		} else if now-c.respondedAt > int64(promptIdleMax) {
			// Even prompt connections find no room, so many of them have become slow. Stop trusting
			// those that have not read a response lately. Otherwise each of hundreds would take the
			// room once, and the clients that are still prompt would wait for them all.
			c.pace.CompareAndSwap(pacePrompt, paceUnknown)
		}
	}
}
