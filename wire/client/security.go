package client

import (
	"context"
	"crypto/tls"
	"errors"
	"net"

	"peregrine/internal/allowlist"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
)

// Security says how to secure outgoing connections. The zero value means unsigned plaintext.
type Security struct {
	// Credentials sign every request, unless they are anonymous.
	Credentials wire.Credentials
	// TLS, if not nil, returns the configuration for a new connection. It is a function so that
	// renewed certificates take effect. ServerName defaults to the host that is dialed.
	TLS func() *tls.Config
	// Peers is set in a server. With an identity, connections use the node handshake and carry no
	// signatures. Credentials and TLS are then only for listed servers that fail that handshake.
	Peers *tlsconfig.Peers
	// Networks is set in a server without access control, and says whom its ports serve.
	Networks *allowlist.Networks
	// Network, if not nil, replaces the system's sockets.
	Network sysio.Network
}

// Dial connects to a broker or name server at addr (host:port). ctx bounds connecting and the TLS
// handshake; it has no effect on the connection afterwards.
func (s Security) Dial(ctx context.Context, addr string, enc wire.Encoding) (*Conn, error) {
	socket, err := s.DialSocket(ctx, addr)
	if err != nil {
		return nil, err
	}
	conn := NewConn(socket, enc)
	if host, _, _ := net.SplitHostPort(addr); s.Network == nil && net.ParseIP(host) == nil {
		conn.hostName = host
	}
	if secured, ok := socket.(*tls.Conn); ok && tlsconfig.IsNode(secured) {
		conn.isNode = true
		return conn, nil
	}
	conn.credentials = s.Credentials
	if s.Peers.HasIdentity() {
		conn.receiver = wire.ReceiverApache + addr
	}
	return conn, nil
}

// SocketOf returns the connection beneath the TLS of conn, or conn itself if conn has no TLS.
func SocketOf(conn net.Conn) net.Conn {
	if secured, ok := conn.(*tls.Conn); ok {
		return secured.NetConn()
	}
	return conn
}

// ForNodes returns s for requests that Apache RocketMQ need not accept, so they go unsigned.
// It ignores a wire.Binding, and would take the signature for that of any request.
//
// A process without a shared identity can verify no server. It has no signature to protect here
// either, so it calls any server, such as a name server that is not listed as Apache's.
func (s Security) ForNodes() Security {
	if s.Peers.HasIdentity() {
		s.Credentials = wire.Credentials{}
	}
	if s.Peers.IsAlone() {
		s.Peers = nil
	}
	return s
}

// DialNode is like DialSocket, but does not trust the listed servers.
func (s Security) DialNode(ctx context.Context, addr string) (net.Conn, error) {
	if !s.Peers.Required() {
		return s.DialSocket(ctx, addr)
	}
	socket, err := sysio.Dial(ctx, s.Network, addr)
	if err != nil {
		return nil, err
	}
	return s.Peers.Connect(ctx, socket)
}

// DialSocket is like Dial, for callers that frame and sign their own requests.
func (s Security) DialSocket(ctx context.Context, addr string) (net.Conn, error) {
	if !s.Peers.HasIdentity() {
		return s.dialAsClient(ctx, addr)
	}
	socket, err := sysio.Dial(ctx, s.Network, addr)
	if err != nil {
		return nil, err
	}
	// Try the node handshake even with a host that is listed as Apache RocketMQ. The host may run
	// both kinds of server, or may have been migrated to peregrine.
	isListed := s.Peers.TrustsServer(addr, socket.RemoteAddr())
	conn, err := s.Peers.Connect(ctx, socket)
	if !isListed || !errors.Is(err, tlsconfig.ErrNotNode) {
		return conn, err
	}
	conn, err = s.dialAsClient(ctx, addr)
	// Check the second connection too, because the host name may have resolved to another address
	// this time, which is not listed.
	if err == nil && !s.Peers.TrustsServer(addr, conn.RemoteAddr()) {
		_ = conn.Close()
		return nil, tlsconfig.ErrNotNode
	}
	return conn, err
}

func (s Security) dialAsClient(ctx context.Context, addr string) (net.Conn, error) {
	if s.TLS == nil {
		return sysio.Dial(ctx, s.Network, addr)
	}
	config := s.TLS()
	socket, err := sysio.Dial(ctx, s.Network, addr)
	if err != nil {
		return nil, err
	}
	if config.ServerName == "" {
		config = config.Clone()
		config.ServerName, _, _ = net.SplitHostPort(addr) // the dial has accepted addr
	}
	conn := tls.Client(socket, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = socket.Close()
		return nil, err
	}
	return conn, nil
}
