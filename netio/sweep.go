package netio

import "time"

// sweep closes connections that are idle or stalled in a frame. It takes about 100 us for 20,000
// slots.
func (l *Loop) sweep() {
	l.scheduler.sweep()
	l.srv.slowed.sweep()
	now := l.srv.clock.Load()
	idle := coarse(l.srv.limits.IdleTimeout)
	stalled := coarse(l.srv.limits.FrameTimeout)
	for i := range l.slots {
		c := l.slots[i].conn
		if c == nil || c.Closed() {
			continue
		}
		switch {
		case c.Sweeper != nil:
			l.callSweeper(c)
		case now-c.lastActive > idle:
			c.Abandon(ErrIdle)
		case c.hasPartialInput() && now-c.gatherSince > stalled:
			c.Abandon(ErrFrameStalled)
		}
	}
}

// IsPeerReachable reports whether the peer's kernel acknowledges what is written to it, whether or
// not its process reads that. Call it several seconds after a write.
func (c *Conn) IsPeerReachable() bool {
	if s, ok := c.gc.(*stream); ok {
		simulated, ok := s.socket.(interface{ IsPeerReachable() bool })
		return ok && simulated.IsPeerReachable()
	}
	return isAcknowledged(c.gc.Fd())
}

// hasPartialInput reports whether a frame or a PROXY header has begun to arrive.
func (c *Conn) hasPartialInput() bool {
	return c.gather != nil || c.prefixLen > 0 || c.proxyHeader != nil
}

// coarse converts d to the unit of the server's coarse clock.
func coarse(d time.Duration) int64 { return d.Milliseconds() }

// coarseNow returns the time in that unit. Steps of the system clock do not affect it.
func coarseNow() int64 { return coarse(time.Duration(sinceStart())) }

// watch starts polling the outbound buffer of c, because gnet does not report when it drains.
func (l *Loop) watch(c *Conn) {
	if !c.watched {
		c.watched = true
		l.watched = append(l.watched, c)
	}
	l.armWatch()
}

// armWatch starts the polling timer, or shortens it if a connection is parked or lingering.
func (l *Loop) armWatch() {
	due := watchSlowInterval
	if l.waiting > 0 {
		due = watchFastInterval
	}
	if l.watchDue != 0 && l.watchDue <= due {
		return
	}
	l.watchDue = due
	if l.watchTimer == nil {
		l.watchTimer = time.AfterFunc(due, func() { l.signal(controlWatch) })
		return
	}
	l.watchTimer.Reset(due)
}

// hasStalled reports whether c holds a part of the budget and has stopped reading. It also samples
// the progress, so it must be called while the budget is not congested too. With an old sample, a
// client that reads would seem to have stalled as soon as a congestion begins.
func (c *Conn) hasStalled() bool {
	// Count progress in the socket's send queue too. gnet's buffer shrinks only in steps of
	// megabytes, so by that alone a client that reads slowly would seem to have stalled.
	if queued, err := socketQueued(c.gc.Fd()); err == nil {
		c.outbound.advance(max(c.socketQueued-queued, 0))
		c.socketQueued = queued
	}
	// A throttled peer may be waiting for memory of its own. It closes its stalled clients itself.
	mustRead := c.pending+c.queued > progressBytes && !c.throttled
	return mustRead && c.phase < phaseAbandoned && sinceStart()-c.outbound.Progressed.Load() > int64(stallTimeout)
}

// checkWatched sends MailDrained for parked connections that have caught up, closes lingering ones
// that are done, and stops watching those without pending output.
func (l *Loop) checkWatched() {
	l.watchDue = 0
	now := coarseNow()
	list := l.watched
	l.watched = nil // updatePending and the handler may add entries
	keep := list[:0]
	for _, c := range list {
		if c.phase == phaseClosed {
			continue
		}
		c.updatePending(0) // c.watched is still set, so c is not added twice
		c.judgePace()
		switch {
		case c.lingers() && c.pending == 0 && now < c.lingerUntil && c.closesInStages():
			c.closeWrite()
		case c.lingers() && (c.pending == 0 || now >= c.lingerUntil):
			c.Abandon(c.reason)
		case c.pending+c.queued > 0 && c.hasStalled() && c.congested():
			c.Abandon(ErrOutboundBudget)
		case c.parked && !c.Closed() && c.hasDrained():
			l.unpark(c)
		}
		hasOutput := c.pending > 0 || c.queued > progressBytes
		if hasOutput || c.parked || c.lingers() {
			keep = append(keep, c)
			continue
		}
		c.watched = false
	}
	clear(list[len(keep):])
	l.watched = append(keep, l.watched...)
	l.admitWaiting()
	if len(l.watched) > 0 {
		l.armWatch()
	}
}

// hasDrained reports whether enough of its own output has left for a parked connection to continue.
// A connection that waits only for room in the budget is left to admitWaiting.
func (c *Conn) hasDrained() bool {
	// Work that waits only for the client to read must not wait for the budget too, just because
	// another response of the connection does. The handler asks again for that response.
	waitsOnlyForRoom := c.needsRoom > 0 && !c.awaitsDrain
	if waitsOnlyForRoom || c.pending > c.loop.srv.limits.OutboundSoftBytes/2 {
		return false
	}
	return c.pending == 0 || !c.congested()
}

func (l *Loop) unpark(c *Conn) {
	c.parked = false
	c.needsRoom = 0
	c.awaitsDrain = false
	l.waiting--
	l.callMail(Mail{Kind: MailDrained, Ref: c.Ref})
}
