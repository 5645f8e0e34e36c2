package generator

import (
	"crypto/hmac"
	"crypto/sha1"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"peregrine/bench/workload"
	"peregrine/wire"
	"peregrine/wire/client"
)

// secure returns s for connections to t.ap, which expect a certificate for the host of t.addr.
func (t endpoint) secure(s client.Security) client.Security {
	if current := s.TLS; current != nil {
		s.TLS = func() *tls.Config {
			config := current()
			if config.ServerName == "" {
				config.ServerName, _, _ = net.SplitHostPort(t.addr)
			}
			config.DynamicRecordSizingDisabled = true
			return config
		}
	}
	return s
}

func (t endpoint) dialControl(s client.Security) (*Control, error) {
	return DialControl(t.ap.String(), t.secure(s))
}

// withAnyCertificate returns s with TLS. Unless s has TLS already, any certificate is accepted,
// because a broker's default certificate is self-signed.
func withAnyCertificate(s client.Security) client.Security {
	if s.TLS == nil {
		s.TLS = func() *tls.Config { return &tls.Config{InsecureSkipVerify: true} }
	}
	return s
}

// secure prepares a connection that has just opened. The handshake blocks the worker.
func (c *conn) secure(o *Options) error {
	s := o.Security
	if o.Protocol != workload.ProtocolGRPC {
		c.signer = wire.NewSigner(s.Credentials)
	} else if o.GRPCTLS {
		s = withAnyCertificate(s)
	}
	c.tls = nil
	if s.TLS == nil {
		return nil
	}
	config := c.server.secure(s).TLS()
	if o.Protocol == workload.ProtocolGRPC {
		config.NextProtos = []string{"h2"}
	}
	socket := &tlsSocket{c: c, deadline: time.Now().Add(connectTimeout)}
	secure := tls.Client(socket, config)
	err := secure.Handshake()
	if err == nil {
		err = socket.flush()
	}
	if err != nil {
		return fmt.Errorf("TLS handshake with %s: %w; check the --tls flags; for a gRPC port without TLS, set --grpc-tls=false",
			c.server.addr, err)
	}
	c.tls = secure
	socket.deadline = time.Time{}
	return nil
}

// seal signs and encrypts the request in c.tx[from:]. As with the Java client, every request gets
// its own record.
//
// hot: 0 allocs without TLS.
func (c *conn) seal(from int) {
	if c.signer == nil && c.tls == nil {
		return
	}
	if c.signer != nil {
		c.unsealed, _ = c.signer.AppendSigned(c.unsealed[:0], c.tx[from:]) // our own frames are valid
	} else {
		c.unsealed = append(c.unsealed[:0], c.tx[from:]...)
	}
	c.tx = c.tx[:from]
	if c.tls == nil {
		c.tx = append(c.tx, c.unsealed...)
	} else {
		_, _ = c.tls.Write(c.unsealed) // fails only after an alert, which closes the connection
	}
}

// read is unix.Read with decryption. Less than len(b) means that the socket is drained.
//
// hot: 0 allocs without TLS.
func (c *conn) read(b []byte) (total int, err error) {
	if c.tls == nil {
		return unix.Read(c.fd, b)
	}
	for total < len(b) && err == nil {
		var n int
		n, err = c.tls.Read(b[total:])
		total += n
	}
	if total > 0 || err == io.EOF {
		return total, nil // the next read repeats the error
	}
	return 0, err
}

// tlsSocket is the net.Conn underneath a conn's tls.Conn. It writes to the send buffer. Reads fail
// with EAGAIN, which crypto/tls takes as temporary, except during the handshake.
type tlsSocket struct {
	net.Conn // nil: crypto/tls only reads and writes
	c        *conn
	deadline time.Time // of the handshake; zero afterwards
}

func (s *tlsSocket) Write(b []byte) (int, error) {
	s.c.tx = append(s.c.tx, b...)
	return len(b), nil
}

func (s *tlsSocket) Read(b []byte) (int, error) {
	for {
		n, err := unix.Read(s.c.fd, b)
		switch {
		case n > 0:
			return n, nil
		case err == nil:
			return 0, io.EOF
		case err == unix.EAGAIN && !s.deadline.IsZero():
			if err = s.flush(); err == nil {
				err = s.wait(unix.POLLIN)
			}
		}
		if err != nil && err != unix.EINTR {
			return 0, err
		}
	}
}

// flush writes the handshake's output.
func (s *tlsSocket) flush() error {
	for out := s.c.tx; len(out) > 0; {
		n, err := unix.Write(s.c.fd, out)
		if out = out[max(n, 0):]; err == unix.EAGAIN {
			err = s.wait(unix.POLLOUT)
		}
		if err != nil && err != unix.EINTR {
			return err
		}
	}
	s.c.tx = s.c.tx[:0]
	return nil
}

func (s *tlsSocket) wait(event int16) error {
	n, err := unix.Poll([]unix.PollFd{{Fd: int32(s.c.fd), Events: event}}, int(max(time.Until(s.deadline), 0).Milliseconds()))
	if n == 0 && err == nil {
		return os.ErrDeadlineExceeded
	}
	return err
}

// authorization signs a gRPC call like the RocketMQ 5 SDKs. It returns "" without credentials.
func authorization(c wire.Credentials, dateTime string) string {
	if c.AccessKey == "" {
		return ""
	}
	mac := hmac.New(sha1.New, []byte(c.SecretKey))
	mac.Write([]byte(dateTime))
	return fmt.Sprintf("MQv2-HMAC-SHA1 Credential=%s, SignedHeaders=x-mq-date-time, Signature=%X", c.AccessKey, mac.Sum(nil))
}
