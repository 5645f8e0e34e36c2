// Package memnet is a network in memory. It waits only on channels and timers, so it works within a
// testing/synctest bubble. Only tests import it.
package memnet

import (
	"context"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"time"
)

const (
	backlog        = 128
	firstLocalPort = 32768
)

// Network connects hosts. The zero value is ready for use, by any goroutine.
//
// Connections are kept in slices, not in maps with their addresses as keys, so that a fault meets
// them in the same order in each run.
type Network struct {
	// Latency, if set before the first use, returns how long the next write to another machine
	// takes to arrive. Any goroutine may call it.
	Latency func() time.Duration

	mu        sync.Mutex // guards the network and its hosts; the lock of a pipe comes after it
	listeners map[netip.AddrPort]*listener
	conns     []*conn // the ends that are open

	cuts      map[link]bool
	frozen    map[netip.Addr]bool
	slow      map[netip.Addr]Slowness
	blocked   map[netip.AddrPort]bool
	powerless map[netip.Addr]bool
	changed   chan struct{} // closed when those change; nil if no Dial waits
}

// Host is one process's access to a Network. It implements sysio.Network.
type Host struct {
	network *Network
	ip      netip.Addr
	ports   uint16 // local ports handed out
	open    []io.Closer
	down    bool
}

// Host returns a new host with the given IP address. Hosts may share an address, as the successive
// processes of one machine do. A machine that has lost power has it again.
func (n *Network) Host(ip string) *Host {
	h := &Host{network: n, ip: netip.MustParseAddr(ip)}
	n.change(false, func() { delete(n.powerless, h.ip) })
	return h
}

// Close closes the listeners and connections of h and refuses new ones, as the end of a process
// does. Peers can still read what h has written before.
func (h *Host) Close() {
	h.network.mu.Lock()
	open := h.open
	h.open = nil
	h.down = true
	h.network.mu.Unlock()
	for _, c := range open {
		if c, ok := c.(*conn); ok {
			c.in.change(func() { c.in.readerDown = true })
		}
		_ = c.Close()
	}
}

// forget requires the network's lock.
func (h *Host) forget(c io.Closer) {
	h.open = slices.DeleteFunc(h.open, func(other io.Closer) bool { return other == c })
}

func (h *Host) localAddr() netip.AddrPort {
	h.ports++
	return netip.AddrPortFrom(h.ip, firstLocalPort+h.ports%firstLocalPort)
}

// Listen listens on the port of addr, at the host's address. Port 0 picks a free one.
func (h *Host) Listen(addr string) (net.Listener, error) {
	wanted, err := netip.ParseAddrPort(addr)
	if err != nil {
		return nil, err
	}
	n := h.network
	n.mu.Lock()
	defer n.mu.Unlock()
	at := netip.AddrPortFrom(h.ip, wanted.Port())
	if at.Port() == 0 {
		at = h.localAddr()
	}
	switch {
	case h.down:
		return nil, syscall.ENETDOWN
	case n.listeners[at] != nil:
		return nil, syscall.EADDRINUSE
	case n.listeners == nil:
		n.listeners = map[netip.AddrPort]*listener{}
	}
	l := &listener{host: h, addr: at, waiting: make(chan *conn, backlog)}
	n.listeners[at] = l
	h.open = append(h.open, l)
	return l, nil
}

// Dial connects to a numeric address. It waits only while no packet gets there and back.
func (h *Host) Dial(ctx context.Context, addr string) (net.Conn, error) {
	to, err := netip.ParseAddrPort(addr)
	if err != nil {
		return nil, err
	}
	if err := h.awaitRoute(ctx, to); err != nil {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Addr: net.TCPAddrFromAddrPort(to), Err: err}
	}
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	l := h.network.listeners[to]
	isUnreachable := h.down || l == nil || l.host.down
	if isUnreachable || len(l.waiting) == backlog {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Addr: net.TCPAddrFromAddrPort(to), Err: syscall.ECONNREFUSED}
	}
	from := h.localAddr()
	request, response := newPipe(), newPipe()
	ours := &conn{host: h, local: from, remote: to, in: response, out: request}
	theirs := &conn{host: l.host, local: to, remote: from, in: request, out: response}
	h.open = append(h.open, ours)
	l.host.open = append(l.host.open, theirs)
	for _, c := range []*conn{ours, theirs} {
		h.network.conns = append(h.network.conns, c)
		c.in.cut = h.network.holds(c.remote, c.local)
		c.in.slow = h.network.slownessOf(c)
	}
	l.waiting <- theirs
	return ours, nil
}

type listener struct {
	host    *Host
	addr    netip.AddrPort
	waiting chan *conn // sent to and closed under the network's lock
}

func (l *listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.addr) }

func (l *listener) Accept() (net.Conn, error) {
	if c, ok := <-l.waiting; ok {
		return c, nil
	}
	return nil, net.ErrClosed
}

func (l *listener) Close() error {
	n := l.host.network
	n.mu.Lock()
	if n.listeners[l.addr] == l {
		delete(n.listeners, l.addr)
		l.host.forget(l)
		close(l.waiting)
	}
	n.mu.Unlock()
	for c := range l.waiting {
		_ = c.Close()
	}
	return nil
}
