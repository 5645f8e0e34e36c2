package netio

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"time"

	"github.com/panjf2000/gnet/v2"
)

// engine implements gnet.EventHandler. The separate type keeps the callbacks out of Server's API.
type engine Server

// OnBoot runs after the listeners are open and before the loops start.
func (e *engine) OnBoot(eng gnet.Engine) gnet.Action {
	s := (*Server)(e)
	s.engine = eng
	if s.bound, s.bootErr = s.configureListeners(eng); s.bootErr != nil {
		return gnet.Shutdown
	}
	return gnet.None
}

// OnTick advances the coarse clock and schedules sweeps. It runs on its own goroutine, starting
// once all loops are running.
func (e *engine) OnTick() (time.Duration, gnet.Action) {
	s := (*Server)(e)
	now := time.Now().UnixMilli()
	s.clock.Store(now)
	s.startOnce.Do(func() {
		s.swept = now
		close(s.started)
	})
	every := s.limits.SweepInterval
	if now-s.swept >= coarse(every) {
		s.swept = now
		for _, l := range s.loops {
			if l.stats.conns.Load() > 0 {
				l.signal(controlSweep)
			}
		}
	}
	return min(time.Second, every), gnet.None
}

// OnOpen runs on the loop that gnet has chosen.
func (e *engine) OnOpen(gc gnet.Conn) ([]byte, gnet.Action) {
	s := (*Server)(e)
	if w, ok := gc.Context().(*waker); ok {
		return nil, w.onOpen(gc)
	}
	if s.stopping.Load() {
		s.rejected.Add(1)
		return nil, gnet.Close
	}
	if s.connections.Add(1) > int64(s.limits.Connections) {
		s.connections.Add(-1)
		s.rejected.Add(1)
		s.countClosed(ErrTooManyConnections, remoteOf(gc))
		return nil, gnet.Close
	}
	l, enrolled := s.claim(gc.EventLoop())
	if enrolled != nil {
		l.enroll(enrolled)
	}
	l.opened(gc)
	return nil, gnet.None
}

// claim returns the Loop for a gnet loop. gnet exposes loops only through connections, so a loop's
// first connection assigns the next free index. In that case the caller must pass enrolled, if not
// nil, to Loop.enroll.
func (s *Server) claim(el gnet.EventLoop) (l *Loop, enrolled chan struct{}) {
	s.claimMu.Lock()
	defer s.claimMu.Unlock()
	for _, l := range s.loops {
		if l.el == el {
			return l, nil
		}
		if l.el == nil {
			l.el = el
			l.mail.mu.Lock()
			l.mail.notifier = l
			l.mail.mu.Unlock()
			if !s.mailboxesClosed {
				enrolled = make(chan struct{})
				l.enrolled = enrolled
			}
			return l, enrolled
		}
	}
	panic("BUG: gnet started more event loops than configured")
}

// OnTraffic runs one iteration: a read from a connection or a mailbox drain.
//
// hot: 0 allocs.
func (e *engine) OnTraffic(gc gnet.Conn) gnet.Action {
	ctx := gc.Context()
	c, ok := ctx.(*Conn)
	if !ok {
		if w, ok := ctx.(*waker); ok {
			return w.onTraffic()
		}
		return gnet.Close // rejected in OnOpen
	}
	l := c.loop
	data, _ := gc.Peek(-1)
	l.beginIteration()
	c.lastActive = l.srv.clock.Load()
	if !c.closing {
		l.splitFrames(c, data)
	}
	l.endIteration(c)
	poison(data)
	if !c.closed {
		_, _ = gc.Discard(-1) // keeps the inbound ring empty
	}
	l.drainEarly()
	return gnet.None
}

// OnClose is called synchronously whenever gnet closes a connection.
func (e *engine) OnClose(gc gnet.Conn, err error) gnet.Action {
	if w, ok := gc.Context().(*waker); ok {
		w.onClose(err)
		return gnet.None
	}
	c, ok := gc.Context().(*Conn)
	if !ok {
		return gnet.None // rejected in OnOpen
	}
	s := (*Server)(e)
	s.connections.Add(-1)
	reason := c.reason
	switch {
	case reason != nil:
	case err == nil:
		reason = ErrShutdown // gnet closes all connections at shutdown
	case errors.Is(err, io.EOF):
		reason = ErrPeerClosed
	default:
		reason = ErrPeerReset
	}
	c.loop.onClose(c, reason)
	return gnet.None
}

// OnShutdown drains the server. It runs before the loops and listeners stop, and is the last point
// at which the wake-up descriptors are known to be open.
func (e *engine) OnShutdown(gnet.Engine) {
	s := (*Server)(e)
	deadline := time.Now().Add(s.drainFor)
	// Poll, because neither s.drained nor gnet's outbound buffers offer a notification.
	poll := time.NewTicker(2 * time.Millisecond)
	defer poll.Stop()
	for time.Now().Before(deadline) && !((s.drained == nil || s.drained()) && s.idle()) {
		<-poll.C
	}
	s.closeMailboxes()
}

// remoteOf copies the peer's address: gnet recycles the zone string when the connection closes.
func remoteOf(gc gnet.Conn) netip.AddrPort {
	a, ok := gc.RemoteAddr().(*net.TCPAddr)
	if !ok {
		return netip.AddrPort{}
	}
	ip, _ := netip.AddrFromSlice(a.IP)
	return netip.AddrPortFrom(ip.Unmap(), uint16(a.Port))
}
