package perf

import (
	"bufio"
	"net"
	"net/http"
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

// proxiedConn skips the header at its first read, so that Accept never waits for a client. The
// address in the header is not used.
type proxiedConn struct {
	net.Conn
	input     *bufio.Reader
	hasHeader func() bool
	err       error // of reading the header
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
		if _, size, ok := proxyproto.Parse(start); !ok {
			return false
		} else if size > 0 {
			_, c.err = c.input.Discard(size)
			return true
		}
	}
	return false
}

// isProxied reports whether the connection of r began with a header.
func isProxied(r *http.Request) bool {
	c, ok := r.Context().Value(connKey{}).(*connState)
	return ok && c.conn.(*tlsconfig.Conn).Conn.(*proxiedConn).hasHeader()
}
