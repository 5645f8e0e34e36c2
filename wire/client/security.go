package client

import (
	"context"
	"crypto/tls"
	"net"

	"peregrine/wire"
)

// Security says how to secure outgoing connections. The zero value means unsigned plaintext.
type Security struct {
	// Credentials sign every request, unless they are anonymous.
	Credentials wire.Credentials
	// TLS, if not nil, returns the configuration for a new connection. It is a function so that
	// renewed certificates take effect. ServerName defaults to the host that is dialed.
	TLS func() *tls.Config
}

// Dial connects to a broker or name server at addr (host:port). ctx bounds connecting and the TLS
// handshake; it has no effect on the connection afterwards.
func (s Security) Dial(ctx context.Context, addr string, enc wire.Encoding) (*Conn, error) {
	socket, err := s.DialSocket(ctx, addr)
	if err != nil {
		return nil, err
	}
	conn := NewConn(socket, enc)
	conn.credentials = s.Credentials
	return conn, nil
}

// DialSocket is like Dial, for callers that frame and sign their own requests.
func (s Security) DialSocket(ctx context.Context, addr string) (net.Conn, error) {
	if s.TLS == nil {
		return new(net.Dialer).DialContext(ctx, "tcp", addr)
	}
	return (&tls.Dialer{Config: s.TLS()}).DialContext(ctx, "tcp", addr)
}
