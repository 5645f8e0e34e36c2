package perf

import (
	"bufio"
	"net"
	"net/http"
	"net/netip"
	"sync"

	"peregrine/internal/proxyproto"
	"peregrine/internal/tlsconfig"
)

// proxiedListener accepts connections that may begin with a header of the PROXY protocol. Some load
// balancers, such as Amazon's, also send that header in their health checks.
type proxiedListener struct{ *net.TCPListener }

func (l proxiedListener) Accept() (net.Conn, error) {
	socket, err := l.AcceptTCP()
	if err != nil {
		return nil, err
	}
	c := &proxiedConn{Conn: socket, input: bufio.NewReaderSize(socket, proxyproto.ParseMax)}
	c.hasHeader = sync.OnceValue(c.skipHeader)
	return c, nil
}

// proxiedConn skips the header at its first read, so that Accept never waits for a client.
type proxiedConn struct {
	net.Conn
	input     *bufio.Reader
	hasHeader func() bool
	// These are set by hasHeader.
	client netip.AddrPort // zero unless the header names a client
	err    error          // of reading the header
}

func (c *proxiedConn) Read(b []byte) (int, error) {
	if c.hasHeader(); c.err != nil {
		return 0, c.err
	}
	return c.input.Read(b)
}

// CloseWrite is what net/http calls so that an error response is not lost.
func (c *proxiedConn) CloseWrite() error { return c.Conn.(*net.TCPConn).CloseWrite() }

// skipHeader leaves input that is no valid header to the HTTP server.
func (c *proxiedConn) skipHeader() (found bool) {
	for n := 1; c.err == nil; n++ {
		var start []byte
		start, c.err = c.input.Peek(n)
		if client, size, ok := proxyproto.Parse(start); !ok {
			return false
		} else if size > 0 {
			c.client = netip.AddrPortFrom(client.Addr().Unmap(), client.Port())
			_, c.err = c.input.Discard(size)
			return true
		}
	}
	return false
}

// ProxyHeader reports whether the connection of r began with a header. client is the address that
// the header names, or zero. Any peer can send a header.
func ProxyHeader(r *http.Request) (client netip.AddrPort, found bool) {
	state, ok := r.Context().Value(connKey{}).(*connState)
	if !ok {
		return client, false
	}
	c := state.conn.(*tlsconfig.Conn).Conn.(*proxiedConn)
	found = c.hasHeader()
	return c.client, found
}
