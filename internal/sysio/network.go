package sysio

import (
	"context"
	"net"
)

// Network stands in for the system's TCP sockets, as FS does for its files. Wherever one is
// accepted, nil means the real sockets. Package memnet has an implementation for simulations.
//
// Addresses are host:port, and those of listeners and connections are *net.TCPAddr. A write to a
// connection must not wait for the peer, because event loops make it.
type Network interface {
	Listen(addr string) (net.Listener, error)
	Dial(ctx context.Context, addr string) (net.Conn, error)
}

// Dial connects to addr through network, which may be nil. ctx bounds only the attempt.
func Dial(ctx context.Context, network Network, addr string) (net.Conn, error) {
	if network != nil {
		return network.Dial(ctx, addr)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// Listen listens on addr through network, which may be nil.
func Listen(network Network, addr string) (net.Listener, error) {
	if network != nil {
		return network.Listen(addr)
	}
	return net.Listen("tcp", addr)
}
