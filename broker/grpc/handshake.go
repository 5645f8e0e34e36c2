package grpc

import (
	"bufio"
	"context"
	"errors"
	"net"

	"google.golang.org/grpc/credentials"

	"peregrine/internal/proxyproto"
	"peregrine/internal/tlsconfig"
)

// handshaker serves plaintext and TLS on one port, after an optional PROXY header
// (ProxyAndTlsProtocolNegotiator). It implements credentials.TransportCredentials.
type handshaker struct{ tls *tlsconfig.Server }

// ServerHandshake runs on its own goroutine, under handshakeTimeout.
func (h handshaker) ServerHandshake(socket net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c := socket.(*conn)
	peeked := &peekedConn{c, bufio.NewReaderSize(c, proxyproto.ParseMax)}
	if err := peeked.readProxyHeader(); err != nil {
		return nil, nil, err
	}
	plain, err := h.tls.Negotiate(peeked, "h2")
	if err != nil {
		return nil, nil, err
	}
	return &meteredConn{Conn: plain, meter: newMeter(c.charge)}, c, nil
}

func (h handshaker) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.ErrUnsupported
}
func (h handshaker) Info() credentials.ProtocolInfo          { return credentials.ProtocolInfo{} }
func (h handshaker) Clone() credentials.TransportCredentials { return h }
func (h handshaker) OverrideServerName(string) error         { return errors.ErrUnsupported }

// peekedConn is a connection whose first bytes have been examined. Reads that are larger than the
// buffer bypass it.
type peekedConn struct {
	*conn
	reader *bufio.Reader
}

func (p *peekedConn) Read(b []byte) (int, error) { return p.reader.Read(b) }

// readProxyHeader consumes the header if there is one.
func (p *peekedConn) readProxyHeader() error {
	const signatureBytes = 4
	for n := signatureBytes; ; n++ {
		start, err := p.reader.Peek(n)
		if err != nil {
			return err
		}
		client, size, ok := proxyproto.Parse(start)
		switch {
		case !ok && n == signatureBytes:
			return nil
		case !ok:
			return errors.New("invalid PROXY header")
		case size > 0:
			if client.IsValid() {
				p.setRemote(client)
			}
			_, err := p.reader.Discard(size)
			return err
		}
	}
}
