package generator

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"

	"peregrine/bench/requests"
	"peregrine/bench/workload"
	"peregrine/wire"
)

type connState uint8

const (
	connDown       connState = iota // waiting to reconnect
	connConnecting                  // a non-blocking connect is under way
	connUp
)

// conn is a non-blocking connection owned by one worker.
type conn struct {
	index  int // in worker.conns; used as the poller's key
	target *target
	server endpoint // of the last connect
	state  connState
	fd     int

	signer   *wire.Signer // nil without credentials
	tls      *tls.Conn    // nil without TLS
	unsealed []byte       // scratch for seal

	h2              *h2Conn // nil with Remoting
	clientID        string
	greetings       int // responses that must arrive before the load can use the connection
	nextHeartbeatNs int64

	frames   *sizedFrames
	queue    int       // next queue to send to
	stream   *stream   // nil for consumers
	left     int       // closed loop: remaining requests
	consumer *consumer // nil for producers
	table    inflight
	reader   requests.ResponseReader

	rx             []byte
	rxFrom, rxTo   int // unread bytes of rx
	tx             []byte
	txFrom         int // unsent bytes are tx[txFrom:]
	wantsWritable  bool
	dirty          bool  // has unflushed frames
	downSinceNs    int64 // when the connection was last lost, or 0
	retryNs        int64 // when to connect again
	connectUntilNs int64 // connect deadline
}

func socketAddress(ap netip.AddrPort) (family int, sa unix.Sockaddr) {
	addr := ap.Addr().Unmap()
	if addr.Is4() {
		return unix.AF_INET, &unix.SockaddrInet4{Port: int(ap.Port()), Addr: addr.As4()}
	}
	return unix.AF_INET6, &unix.SockaddrInet6{Port: int(ap.Port()), Addr: addr.As16()}
}

// dial starts a non-blocking connect; the outcome is reported as writability.
func (c *conn) dial() error {
	c.server = c.target.server()
	family, sa := socketAddress(c.server.ap)
	fd, err := unix.Socket(family, unix.SOCK_STREAM, 0)
	if err != nil {
		return fmt.Errorf("socket: %w", err)
	}
	unix.CloseOnExec(fd)
	if err := errors.Join(unix.SetNonblock(fd, true), unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NODELAY, 1)); err != nil {
		_ = unix.Close(fd)
		return fmt.Errorf("socket options: %w", err)
	}
	if err := unix.Connect(fd, sa); err != nil && err != unix.EINPROGRESS {
		_ = unix.Close(fd)
		return fmt.Errorf("connect to %s: %w", c.server.addr, err)
	}
	c.fd = fd
	c.state = connConnecting
	return nil
}

// connected completes a connect once the descriptor is writable.
func (c *conn) connected(o *Options) error {
	code, err := unix.GetsockoptInt(c.fd, unix.SOL_SOCKET, unix.SO_ERROR)
	if err == nil && code != 0 {
		err = unix.Errno(code)
	}
	if err != nil {
		return fmt.Errorf("connect to %s: %w", c.server.addr, err)
	}
	if err := c.secure(o); err != nil {
		return err
	}
	c.state = connUp
	c.greetings = 0
	if o.Protocol == workload.ProtocolGRPC {
		c.h2 = newH2Conn(c.metadataOf(o.Security.Credentials))
		c.callSettings(o)
	} else if c.registersFilter(o) {
		c.greetings = 1
		c.writeHeartbeat(o, opaqueGreeting)
	}
	return nil
}

func (c *conn) registersFilter(o *Options) bool {
	return c.consumer != nil && !o.Pops() && o.expression.ExpressionType == wire.ExpressionSQL92
}

// keepRegistered sends a heartbeat if one is due. A broker forgets a client after two minutes
// without heartbeats.
//
// hot: 0 allocs between heartbeats
func (c *conn) keepRegistered(o *Options, now int64) {
	if c.nextHeartbeatNs == 0 {
		c.nextHeartbeatNs = now + int64(heartbeatGap)
	}
	if now < c.nextHeartbeatNs {
		return
	}
	c.nextHeartbeatNs = 0
	if c.h2 != nil {
		c.callHeartbeat(o)
	} else if c.registersFilter(o) {
		c.writeHeartbeat(o, opaqueUntracked)
	}
}

// disconnect closes the descriptor, which removes it from the poller, and discards buffered
// data.
func (c *conn) disconnect() {
	if c.state != connDown {
		_ = unix.Close(c.fd)
	}
	c.state = connDown
	c.rxFrom = 0
	c.rxTo = 0
	c.tx = c.tx[:0]
	c.txFrom = 0
	c.wantsWritable = false
	c.dirty = false
}

func (c *conn) unsent() int { return len(c.tx) - c.txFrom }

// canSend reports whether another request may be queued.
func (c *conn) canSend() bool {
	unsent := c.unsent()
	if c.h2 != nil {
		unsent += c.h2.unsentBytes
	}
	return c.state == connUp && c.greetings == 0 && !c.table.full() && unsent < writeSoftBytes
}

// reserve compacts or grows the read buffer so that it can hold a frame of need bytes.
func (c *conn) reserve(need int) {
	if c.rxFrom == c.rxTo {
		c.rxFrom = 0
		c.rxTo = 0
	}
	if len(c.rx)-c.rxFrom >= need && c.rxTo < len(c.rx) {
		return
	}
	if need > len(c.rx) {
		grown := make([]byte, need)
		copy(grown, c.rx[c.rxFrom:c.rxTo])
		c.rx = grown
	} else {
		copy(c.rx, c.rx[c.rxFrom:c.rxTo])
	}
	c.rxTo -= c.rxFrom
	c.rxFrom = 0
}
