package memnet

import (
	"bytes"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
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
	readerDown   bool // the host of the reader is closed
	writerClosed bool

	// inFlight is on its way to data, oldest first.
	inFlight []segment
	// A broken pipe drops what is written. Its ends learn of that only when it is reset.
	broken, reset bool

	// While the pipe is cut, what is written waits in held, and the reader does not see a close.
	cut  bool
	held []byte
	// silent hides that the writer has closed, because its machine has lost power.
	silent bool
	slow   Slowness
}

// segment is the data of one write.
type segment struct {
	arrival time.Time
	data    []byte
}

// send lets a copy of b arrive after latency, but not before earlier data. The caller holds mu.
func (p *pipe) send(b []byte, latency time.Duration) {
	latency = max(latency, p.slowDelay(len(b)))
	if latency == 0 && len(p.inFlight) == 0 {
		p.data.Write(b)
		return
	}
	p.inFlight = append(p.inFlight, segment{time.Now().Add(latency), bytes.Clone(b)})
}

// receive moves the segments that have arrived to data. The caller holds mu.
func (p *pipe) receive() {
	for len(p.inFlight) > 0 && !p.inFlight[0].arrival.After(time.Now()) {
		p.data.Write(p.inFlight[0].data)
		p.inFlight = p.inFlight[1:]
	}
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

// setFaults holds back or delivers what is written. With reset, a pipe that has held data back ends
// instead, as a connection does whose retransmissions have timed out.
func (p *pipe) setFaults(slow Slowness, cut, reset bool) (ended bool) {
	p.change(func() {
		p.setSlowness(slow)
		p.cut = cut
		if cut {
			return
		}
		ended = reset && len(p.held) > 0
		if !ended && len(p.held) > 0 {
			p.send(p.held, 0)
		}
		p.held = nil
	})
	return ended
}

// tryRead returns no bytes and no error if the reader must wait. It must then try again at the
// given time, unless that is zero.
func (p *pipe) tryRead(b []byte) (n int, again time.Time, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.receive()
	isIntact := !p.cut && !p.silent && !p.broken
	switch {
	case p.readerClosed:
		err = net.ErrClosed
	case !p.deadline.IsZero() && !time.Now().Before(p.deadline):
		err = os.ErrDeadlineExceeded
	case p.data.Len() > 0:
		n, err = p.data.Read(b)
	case p.reset:
		err = syscall.ECONNRESET
	case len(p.inFlight) > 0:
		if arrival := p.inFlight[0].arrival; p.deadline.IsZero() || arrival.Before(p.deadline) {
			return 0, arrival, nil
		}
	case p.writerClosed && isIntact:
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
		n, again, err := c.in.tryRead(b)
		if n > 0 || err != nil || len(b) == 0 {
			return n, err
		}
		c.in.wait(again)
	}
}

func (c *conn) Write(b []byte) (n int, err error) {
	var latency time.Duration
	if n := c.host.network; n.Latency != nil && c.local.Addr() != c.remote.Addr() {
		latency = n.Latency()
	}
	c.out.change(func() {
		switch {
		case c.out.writerClosed:
			err = net.ErrClosed
		case c.out.broken:
			n = len(b)
		case c.out.cut:
			c.out.held = append(c.out.held, b...)
			n = len(b)
		case c.out.readerClosed:
			err = syscall.EPIPE
		default:
			c.out.send(b, latency)
			n = len(b)
		}
	})
	if err == syscall.EPIPE { // the peer's reset also ends the wait of the reader
		c.in.change(func() { c.in.silent = false })
	}
	return n, err
}

func (c *conn) Close() error {
	c.host.network.mu.Lock()
	c.host.forget(c)
	c.host.network.conns = slices.DeleteFunc(c.host.network.conns, func(other *conn) bool { return other == c })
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

// IsPeerReachable reports whether the peer's kernel would acknowledge a write. That of a frozen
// machine does, and so does the failing relay of Host.Break. But a Break that is followed by
// Host.Close stands for a machine that has lost its power.
func (c *conn) IsPeerReachable() bool {
	n, local, remote := c.host.network, c.local.Addr(), c.remote.Addr()
	n.mu.Lock()
	defer n.mu.Unlock()
	c.out.mu.Lock()
	defer c.out.mu.Unlock()
	return !c.out.readerDown && !n.drops(local, remote) && !n.drops(remote, local)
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
