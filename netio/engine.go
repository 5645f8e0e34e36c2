package netio

import (
	"errors"
	"io"
	"net"
	"time"

	"github.com/panjf2000/gnet/v2"
	"golang.org/x/sys/unix"

	"peregrine/internal/buffer"
)

// driver runs one event loop.
type driver interface {
	// enroll passes conn to the loop and reports whether that has opened c.
	enroll(conn net.Conn, c *Conn) bool
	// Stop closes the connections and waits for the loop to exit.
	Stop() error
}

// gnetDriver is the driver for the system's sockets.
type gnetDriver struct{ *gnet.Client }

func (d gnetDriver) enroll(conn net.Conn, c *Conn) bool {
	// Clear the IPv6 zones. gnet would recycle the memory of these strings when the connection
	// closes, but package net shares them among connections.
	if local, isTCP := conn.LocalAddr().(*net.TCPAddr); isTCP {
		local.Zone = ""
		conn.RemoteAddr().(*net.TCPAddr).Zone = ""
	}
	// EnrollContext fails if there is no descriptor for gnet's duplicate of the socket. It hides
	// other errors, so also check c.loop, which is set only if OnOpen has accepted c.
	_, err := d.EnrollContext(conn, c)
	return err == nil && c.loop != nil
}

// engine implements gnet.EventHandler. The separate type keeps the callbacks out of Server's API.
type engine Server

// The Server starts, times and drains all its engines together, so it needs none of these.
func (*engine) OnBoot(gnet.Engine) gnet.Action       { return gnet.None }
func (*engine) OnTick() (time.Duration, gnet.Action) { return 0, gnet.None }
func (*engine) OnShutdown(gnet.Engine)               {}

// OnOpen runs on the loop that Server.admit has chosen.
func (e *engine) OnOpen(gc gnet.Conn) ([]byte, gnet.Action) {
	s := (*Server)(e)
	if w, ok := gc.Context().(*waker); ok {
		return nil, w.onOpen(gc)
	}
	l, enrolled := s.claim(gc.EventLoop())
	if enrolled != nil {
		l.enroll(enrolled)
	}
	l.opened(gc.Context().(*Conn), gc)
	l.beginWait()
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
			if err := l.poller.open(el); err != nil {
				s.log.Error("an event loop cannot schedule or pause its connections, so one busy client can delay all others", "err", err,
					"hint", "build the program with the version of github.com/panjf2000/gnet/v2 that peregrine's go.mod names")
			}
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

// OnTraffic serves a read from a connection or a wake-up, and then all that follows; see poll.go.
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
	l.readOutOfTurn(c, data, gnetReadBytes)
	if c.phase != phaseClosed {
		_, _ = gc.Discard(-1) // keeps the inbound ring empty
	}
	if c.isPaused() {
		// gnet has read from a paused connection, so it must have turned the input events on again.
		// Turn them off; see noteEvent.
		c.setEvents()
	}
	l.serve()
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
	// gnet also calls OnClose from within another callback, and the loop is then still busy.
	if !c.loop.Busy.Running() {
		defer c.loop.beginWait()
	}
	if err != nil && !c.Closed() && !c.loop.inIteration {
		c.readAfterReset()
	}
	(*Server)(e).socketClosed(c, err)
	return gnet.None
}

// readAfterReset serves a client's last requests, such as the commits of a consumer that exits.
// gnet does not read them if c is paused or has buffered output when the reset arrives; for other
// connections, see writeDirectly. The socket closes when this callback returns, so there is only
// one read: a full receive buffer would hold up the loop's other clients.
func (c *Conn) readAfterReset() {
	b := buffer.Get(readBufferBytes)
	defer buffer.Put(b)
	n, _ := unix.Read(c.gc.Fd(), b.B[:readBufferBytes])
	if n > 0 {
		c.wasReset = true
		c.loop.read(c, b.B[:n], readBufferBytes)
	}
}

// socketClosed runs on the loop of c. err is that of a read or write, or nil if we closed it.
func (s *Server) socketClosed(c *Conn, err error) {
	s.connections.Add(-1)
	c.loop.onClose(c, c.closeReason(err))
}

func (c *Conn) closeReason(err error) error {
	switch {
	case c.reason != nil:
		return c.reason
	case err == nil:
		return ErrShutdown // gnet closes all connections at shutdown
	case errors.Is(err, io.EOF) && !c.wasReset:
		return ErrPeerClosed
	}
	return ErrPeerReset
}
