package tlsconfig

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync"
)

// Errors for a client that uses the wrong one of TLS and plaintext.
var (
	ErrDisabled = errors.New("received a TLS handshake, but tls.server.mode is disabled")
	ErrRequired = errors.New("received plaintext, but tls.server.mode is enforcing: enable TLS in the client")
)

// Negotiate waits for the first byte of conn and, if it begins a TLS handshake, runs Handshake and
// returns a *tls.Conn. Otherwise it returns a plaintext connection, unless TLS is required. The
// caller must bound the wait for the first byte, and close conn after an error.
func (s *Server) Negotiate(conn net.Conn, protocols ...string) (net.Conn, error) {
	return s.negotiate(conn, s.Required(), protocols)
}

func (s *Server) negotiate(conn net.Conn, required bool, protocols []string) (net.Conn, error) {
	peeked := &peekedConn{conn, make([]byte, 1)}
	if _, err := io.ReadFull(conn, peeked.first); err != nil {
		return nil, err
	}
	switch isTLS := peeked.first[0] == FirstByte; {
	case isTLS && s == nil:
		return nil, ErrDisabled
	case isTLS:
		return s.Handshake(contextOf(conn), peeked, protocols...)
	case required:
		s.logger.Warn("refusing a plaintext connection", "remote", conn.RemoteAddr(), "err", ErrRequired)
		return nil, ErrRequired
	}
	return peeked, nil
}

// peekedConn is a connection whose first byte has been read ahead.
type peekedConn struct {
	net.Conn
	first []byte
}

func (c *peekedConn) Read(b []byte) (int, error) {
	if len(c.first) == 0 {
		return c.Conn.Read(b)
	}
	n := copy(b, c.first)
	c.first = c.first[n:]
	return n, nil
}

// Listener applies the policy to a port on which the client sends first. Accept never waits for a
// client: it returns a *Conn, which negotiates on first use.
func (s *Server) Listener(inner net.Listener) net.Listener { return listener{inner, s, s.Required()} }

// PermissiveListener is like Listener, but always admits plaintext. It is for servers that apply
// Required to each request.
func (s *Server) PermissiveListener(inner net.Listener) net.Listener {
	return listener{inner, s, false}
}

type listener struct {
	net.Listener
	server   *Server
	required bool
}

func (l listener) Accept() (net.Conn, error) {
	socket, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &Conn{socket, sync.OnceValues(func() (net.Conn, error) {
		conn, err := l.server.negotiate(socket, l.required, nil)
		if err != nil {
			_ = socket.Close()
		}
		return conn, err
	})}, nil
}

// Conn is a connection that calls Server.Negotiate on first use. If that fails, even by a deadline,
// the connection is closed and every call returns the error.
type Conn struct {
	net.Conn   // the socket
	negotiated func() (net.Conn, error)
}

func (c *Conn) Read(b []byte) (int, error) {
	conn, err := c.negotiated()
	if err != nil {
		return 0, err
	}
	return conn.Read(b)
}

func (c *Conn) Write(b []byte) (int, error) {
	conn, err := c.negotiated()
	if err != nil {
		return 0, err
	}
	return conn.Write(b)
}

// CloseWrite half-closes a TCP socket, which net/http does so that an error response is not lost.
func (c *Conn) CloseWrite() error {
	if socket, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return socket.CloseWrite()
	}
	return errors.ErrUnsupported
}

// TLS returns the result of the handshake, or nil if the connection is not encrypted.
func (c *Conn) TLS() *tls.ConnectionState {
	if conn, err := c.negotiated(); err == nil {
		if secure, ok := conn.(*tls.Conn); ok {
			return new(secure.ConnectionState())
		}
	}
	return nil
}
