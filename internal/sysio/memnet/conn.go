package memnet

import (
	"bytes"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"
)

// pipe is one direction of a connection. Its buffer has no limit, so a write never waits.
type pipe struct {
	changed chan struct{} // wakes the reader

	mu           sync.Mutex // guards the rest
	data         bytes.Buffer
	deadline     time.Time // of reads
	readerClosed bool
	writerClosed bool

	// While the pipe is cut, what is written waits in held, and the reader does not see a close.
	cut  bool
	held []byte
	// silent hides that the writer has closed, because its machine has lost power.
	silent bool
}

func newPipe() *pipe { return &pipe{changed: make(chan struct{}, 1)} }

// change applies f and wakes the reader.
func (p *pipe) change(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f()
	select {
	case p.changed <- struct{}{}:
	default:
	}
}

// setCut holds back or delivers what is written. With reset, a pipe that has held data back ends
// instead, as a connection does whose retransmissions have timed out.
func (p *pipe) setCut(cut, reset bool) (ended bool) {
	p.change(func() {
		p.cut = cut
		if cut {
			return
		}
		ended = reset && len(p.held) > 0
		if !ended {
			p.data.Write(p.held)
		}
		p.held = nil
	})
	return ended
}

// tryRead returns no bytes and no error if the reader must wait.
func (p *pipe) tryRead(b []byte) (n int, deadline time.Time, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.readerClosed:
		err = net.ErrClosed
	case !p.deadline.IsZero() && !time.Now().Before(p.deadline):
		err = os.ErrDeadlineExceeded
	case p.data.Len() > 0:
		n, err = p.data.Read(b)
	case p.writerClosed && !p.cut && !p.silent:
		err = io.EOF
	}
	return n, p.deadline, err
}

func (p *pipe) wait(deadline time.Time) {
	if deadline.IsZero() {
		<-p.changed
		return
	}
	timer := time.NewTimer(time.Until(deadline))
	defer timer.Stop()
	select {
	case <-p.changed:
	case <-timer.C:
	}
}

// conn implements net.Conn, for one reader at a time.
type conn struct {
	host          *Host
	local, remote netip.AddrPort
	in, out       *pipe
	resets        bool // see SetLinger; guarded by the network's lock
}

func (c *conn) Read(b []byte) (int, error) {
	for {
		n, deadline, err := c.in.tryRead(b)
		if n > 0 || err != nil || len(b) == 0 {
			return n, err
		}
		c.in.wait(deadline)
	}
}

func (c *conn) Write(b []byte) (n int, err error) {
	c.out.change(func() {
		switch {
		case c.out.writerClosed:
			err = net.ErrClosed
		case c.out.cut:
			c.out.held = append(c.out.held, b...)
			n = len(b)
		case c.out.readerClosed:
			err = syscall.EPIPE
		default:
			n, err = c.out.data.Write(b)
		}
	})
	if err == syscall.EPIPE { // the peer's reset also ends the wait of the reader
		c.in.change(func() { c.in.silent = false })
	}
	return n, err
}

func (c *conn) Close() error {
	c.host.network.mu.Lock()
	delete(c.host.open, c)
	delete(c.host.network.conns, c)
	// A frozen peer's kernel has taken the data, so that is not lost.
	n, from := c.host.network, c.local.Addr()
	discards := c.resets && (n.drops(from, c.remote.Addr()) || n.frozen[from])
	c.host.network.mu.Unlock()
	c.in.change(func() { c.in.readerClosed = true })
	c.out.change(func() {
		c.out.writerClosed = true
		if discards {
			c.out.held = nil
		}
	})
	return nil
}

// SetLinger with 0 makes Close discard what has not reached the peer's machine, as for a
// net.TCPConn.
func (c *conn) SetLinger(seconds int) error {
	c.host.network.mu.Lock()
	defer c.host.network.mu.Unlock()
	c.resets = seconds == 0
	return nil
}

func (c *conn) LocalAddr() net.Addr  { return net.TCPAddrFromAddrPort(c.local) }
func (c *conn) RemoteAddr() net.Addr { return net.TCPAddrFromAddrPort(c.remote) }

func (c *conn) SetReadDeadline(t time.Time) error {
	c.in.change(func() { c.in.deadline = t })
	return nil
}

func (c *conn) SetDeadline(t time.Time) error    { return c.SetReadDeadline(t) }
func (c *conn) SetWriteDeadline(time.Time) error { return nil }
