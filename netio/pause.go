package netio

import "time"

// pause is the state of a connection whose input is left in its socket.
type pause struct {
	timer     *time.Timer
	until     int64 // sinceStart; 0 while the connection is read
	forbidden bool
}

// PauseReading leaves c unread from the end of this iteration until d from now, unless an earlier
// call has asked for longer. TCP then slows a client that does not wait for responses.
//
// gnet has no such call, so this changes the events of its epoll descriptor. It does nothing on
// other systems, and callers must still limit what they accept.
func (c *Conn) PauseReading(d time.Duration) {
	if d <= 0 || c.loop.epoll == 0 || c.Closed() || c.pause.forbidden {
		return
	}
	wasPaused := c.pause.until != 0
	c.pause.until = max(c.pause.until, sinceStart()+int64(d))
	if !wasPaused {
		c.applyPause()
	}
}

// PauseLeft returns how much longer c is left unread.
func (c *Conn) PauseLeft() time.Duration { return time.Duration(max(c.pause.until-sinceStart(), 0)) }

// KeepReading ends a pause and prevents further ones, for a connection that must be read to its end
// in time.
func (c *Conn) KeepReading() {
	c.pause.forbidden = true
	c.applyPause()
}

// applyPause continues or ends a pause. It must also follow each read, because gnet asks for input
// again whenever its outbound buffer fills or empties.
//
// hot: one comparison without a pause.
func (c *Conn) applyPause() {
	if c.pause.until != 0 && c.phase != phaseClosed {
		c.setEvents()
	}
}

func (c *Conn) setEvents() {
	p, l := &c.pause, c.loop
	left := time.Duration(p.until - sinceStart())
	reads := left <= 0 || p.forbidden
	if err := watchSocket(l.epoll, c.gc.Fd(), reads, c.gc.OutboundBuffered() > 0); err != nil {
		l.srv.log.Warn("cannot pause or resume a connection", "remote", c.Source, "err", err)
	}
	switch {
	case reads:
		p.until = 0
	case p.timer == nil:
		mail := Mail{Kind: MailRerun, Ref: c.Ref, Held: p}
		p.timer = time.AfterFunc(left, func() { l.srv.Post(l.Index, mail) })
	default:
		p.timer.Reset(left)
	}
}
