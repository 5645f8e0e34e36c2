package netio

import (
	"time"

	"golang.org/x/sys/unix"

	"peregrine/internal/buffer"
)

// This file has what a handler needs to implement a protocol of its own within netio's budgets.

// Sweeper enforces the timeouts of a connection.
type Sweeper interface {
	// Sweep is called on the loop every Limits.SweepInterval, until the connection begins to close.
	Sweep()
}

// protocol returns the ALPN name of a listener, or "" if it is framed.
func (s *Server) protocol(listener int) string {
	if listener < len(s.opts.Protocols) {
		return s.opts.Protocols[listener]
	}
	return ""
}

// hot: 0 allocs.
func (l *Loop) deliverUnframed(c *Conn, data []byte) {
	if len(data) > 0 {
		c.inbound.advance(len(data))
		l.deliver(c, data[:len(data):len(data)])
	}
}

func (l *Loop) callSweeper(c *Conn) {
	defer func() {
		if v := recover(); v != nil {
			l.panicked(c, "Sweep", v)
		}
	}()
	c.Sweeper.Sweep()
	if len(l.dirty) >= outKeepMax {
		// Write the output now instead of at the end of the sweep. Thousands of connections can be
		// due for a ping, and no budget counts the memory of their Out buffers.
		l.flush()
	}
}

// closesInStages reports whether c lingers until the client has closed its side too. A client of
// HTTP/2 writes while it reads. A closed socket would answer with a reset, and drop the output that
// it has not sent yet: the last response, or the GOAWAY that names an error.
func (c *Conn) closesInStages() bool {
	return c.unframed && c.reason != ErrPeerClosed && c.gc.Fd() >= 0
}

// closeWrite ends the output of c, none of which is pending.
func (c *Conn) closeWrite() {
	if c.tls != nil && c.phase == phaseLingering {
		c.sendCloseNotify()
	}
	if c.pending == 0 && c.enter(phaseHalfClosed) {
		_ = unix.Shutdown(c.gc.Fd(), unix.SHUT_WR) // after an error, the next read closes c
	}
}

// Limits returns the server's limits with their defaults. The result is read-only.
func (l *Loop) Limits() *Limits { return &l.srv.limits }

// Clock returns a monotonic time that advances every 250 ms, or every SweepInterval if that is
// shorter. Only differences are meaningful.
func (l *Loop) Clock() time.Duration { return time.Duration(l.srv.clock.Load()) * time.Millisecond }

// Iteration returns a number that identifies the running iteration.
func (l *Loop) Iteration() uint64 { return l.stats.iterationEdges.Load() }

// PutAfterIteration passes b to buffer.Put after Handler.IterationEnd has returned.
func (l *Loop) PutAfterIteration(b *buffer.Buffer) {
	l.iterationBuffers = append(l.iterationBuffers, b)
}

// HoldInput sets the bytes that the handler of an unframed connection holds for its requests. They
// count toward Limits.GatheredBytes until the next call or the close. It takes a lock that all
// loops share, and may mark c or other connections for closing.
func (c *Conn) HoldInput(bytes int) {
	if c.phase != phaseClosed {
		c.inbound.set(int64(bytes))
	}
}

// HoldOutput is like HoldInput for responses that the protocol's flow control holds back. They
// count toward Limits.OutboundBytes, like those that the socket has not accepted.
func (c *Conn) HoldOutput(bytes int) {
	if c.phase == phaseClosed {
		return
	}
	c.queued = bytes
	c.outbound.set(int64(c.pending + bytes))
	if bytes > progressBytes {
		c.loop.watch(c) // see hasStalled
	}
}

// IsInputCongested reports whether half of Limits.GatheredBytes is used.
func (l *Loop) IsInputCongested() bool { return l.srv.inbound.Used() > l.srv.inbound.Limit()/2 }

// FlushIfFull writes Out if it has grown large. A failed write calls Handler.Closed at once.
//
// hot: 0 allocs.
func (c *Conn) FlushIfFull() {
	if len(c.Out)+c.loop.borrowedBytes > outFlushBytes {
		c.flushOut()
	}
}
