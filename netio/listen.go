package netio

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"

	"github.com/panjf2000/gnet/v2"
	"golang.org/x/sys/unix"
)

// ProbeAddrs binds and releases all addresses and returns an error that names the first unusable
// one. gnet's own error omits the address, and gnet leaks the listeners it has already opened.
func ProbeAddrs(addrs []string) error {
	var held []net.Listener
	defer func() {
		for _, ln := range held {
			_ = ln.Close()
		}
	}()
	for i, addr := range addrs {
		ln, err := net.Listen("tcp", addr)
		if err == nil {
			held = append(held, ln)
			continue
		}
		switch {
		case errors.Is(err, syscall.EADDRINUSE):
			for _, other := range addrs[:i] {
				if portOf(other) == portOf(addr) {
					return fmt.Errorf("cannot listen on %s: %w by our own listener %s: use different ports", addr, ErrPortInUse, other)
				}
			}
			return fmt.Errorf("cannot listen on %s: %w: stop the process that holds it, or choose another port", addr, ErrPortInUse)
		case errors.Is(err, syscall.EACCES):
			return fmt.Errorf("cannot listen on %s: permission denied: ports below 1024 need privileges", addr)
		case errors.Is(err, syscall.EADDRNOTAVAIL):
			return fmt.Errorf("cannot listen on %s: this machine has no such address", addr)
		}
		return fmt.Errorf("cannot listen on %s: %w", addr, err)
	}
	return nil
}

func portOf(addr string) string { return addr[strings.LastIndexByte(addr, ':')+1:] }

// gnetAddrs formats the addresses for gnet. gnet identifies listeners by their address string, so
// repeated ports 0 are spelled 0, 00, 000 and so on.
func gnetAddrs(addrs []string) []string {
	out := make([]string, len(addrs))
	zeros := 0
	for i, addr := range addrs {
		if portOf(addr) == "0" {
			addr += strings.Repeat("0", zeros)
			zeros++
		}
		out[i] = "tcp://" + addr
	}
	return out
}

// configureListeners returns the bound addresses and reduces each listener's backlog. gnet uses
// somaxconn and accepts the whole queue before registering anything, so a burst could exhaust the
// descriptors before a loop rejects a connection.
func (s *Server) configureListeners(eng gnet.Engine) ([]netip.AddrPort, error) {
	bound := make([]netip.AddrPort, len(s.opts.Addrs))
	for i, addr := range gnetAddrs(s.opts.Addrs) {
		fd, err := eng.DupListener("tcp", strings.TrimPrefix(addr, "tcp://"))
		if err != nil {
			return nil, fmt.Errorf("cannot access the listener of %s: %w", s.opts.Addrs[i], err)
		}
		bound[i], err = socketAddr(fd)
		if err == nil {
			// On a listening socket this only changes the backlog; the duplicate is the same
			// socket.
			err = os.NewSyscallError("listen", unix.Listen(fd, s.backlog))
		}
		_ = unix.Close(fd)
		if err != nil {
			return nil, fmt.Errorf("cannot set up the listener of %s: %w", s.opts.Addrs[i], err)
		}
	}
	return bound, nil
}

// socketAddr returns the local address of a socket, with IPv4 unmapped.
func socketAddr(fd int) (netip.AddrPort, error) {
	sa, err := unix.Getsockname(fd)
	if err != nil {
		return netip.AddrPort{}, os.NewSyscallError("getsockname", err)
	}
	switch a := sa.(type) {
	case *unix.SockaddrInet4:
		return netip.AddrPortFrom(netip.AddrFrom4(a.Addr), uint16(a.Port)), nil
	case *unix.SockaddrInet6:
		return netip.AddrPortFrom(netip.AddrFrom16(a.Addr).Unmap(), uint16(a.Port)), nil
	}
	return netip.AddrPort{}, fmt.Errorf("unexpected address family %T", sa)
}

// listenerOf returns the index of the listener that accepted gc. All connections of a listener
// share one LocalAddr pointer, which serves as the cache key.
func (l *Loop) listenerOf(gc gnet.Conn) int {
	addr := gc.LocalAddr()
	for _, known := range l.locals {
		if known.addr == addr {
			return known.listener
		}
	}
	local, err := socketAddr(gc.Fd())
	if err != nil {
		return 0 // the connection is broken; its first read will fail
	}
	found := matchListener(l.srv.bound, local)
	l.locals = append(l.locals, localAddr{addr, found})
	return found
}

// matchListener returns the index of the bound address equal to local, or else of the wildcard
// address with the same port.
func matchListener(bound []netip.AddrPort, local netip.AddrPort) int {
	found := 0
	for i, b := range bound {
		if b == local {
			return i
		}
		if b.Port() == local.Port() && b.Addr().IsUnspecified() {
			found = i
		}
	}
	return found
}
