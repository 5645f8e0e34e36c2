package grpc

import (
	"bufio"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"

	"peregrine/internal/proxyproto"
)

// handshaker serves plaintext and TLS on one port, after an optional PROXY header
// (ProxyAndTlsProtocolNegotiator). It implements credentials.TransportCredentials.
type handshaker struct{ tls *tls.Config }

func newHandshaker(configured *tls.Certificate) handshaker {
	certificate := sync.OnceValues(func() (*tls.Certificate, error) {
		if configured != nil {
			return configured, nil
		}
		return selfSigned()
	})
	return handshaker{&tls.Config{NextProtos: []string{"h2"},
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return certificate() }}}
}

func selfSigned() (*tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "localhost"}, DNSNames: []string{"localhost"},
		NotBefore: time.Now().AddDate(0, 0, -1), NotAfter: time.Now().AddDate(100, 0, 0),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, err
}

// ServerHandshake runs on its own goroutine, under handshakeTimeout.
func (h handshaker) ServerHandshake(socket net.Conn) (net.Conn, credentials.AuthInfo, error) {
	const tlsHandshakeRecord = 0x16
	c := socket.(*conn)
	peeked := &peekedConn{c, bufio.NewReaderSize(c, proxyproto.ParseMax)}
	if err := peeked.readProxyHeader(); err != nil {
		return nil, nil, err
	}
	first, err := peeked.reader.Peek(1)
	if err != nil {
		return nil, nil, err
	}
	var plain net.Conn = peeked
	if first[0] == tlsHandshakeRecord {
		secure := tls.Server(peeked, h.tls)
		if err := secure.Handshake(); err != nil {
			c.table.logger.Warn("TLS handshake on the gRPC port failed", "remote", c.remote, "err", err,
				"hint", "a client that verifies certificates needs tlsCertPath and tlsKeyPath")
			return nil, nil, err
		}
		plain = secure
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
