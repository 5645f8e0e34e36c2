package netio

import (
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/buffer"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig"
	"peregrine/internal/tlsconfig/tlstest"
)

func withTLS(t *testing.T, settings ...string) func(*Options) {
	return func(o *Options) { o.TLS = tlstest.Server(t, settings...) }
}

// tlsClient is a TLS connection whose records can be held back.
type tlsClient struct {
	*tls.Conn
	socket *heldSocket
}

// heldSocket collects its output in held once it has read something, if holds is set.
type heldSocket struct {
	*client
	holds, hasRead bool
	held           []byte
}

func (s *heldSocket) Read(b []byte) (int, error) {
	s.hasRead = true
	return s.client.Read(b)
}

func (s *heldSocket) Write(b []byte) (int, error) {
	if s.holds && s.hasRead {
		s.held = append(s.held, b...)
		return len(b), nil
	}
	return s.client.Write(b)
}

// SetWriteDeadline does nothing, so that the socket stays writable after close_notify.
func (*heldSocket) SetWriteDeadline(time.Time) error { return nil }

func overTLS(c *client, version uint16) *tlsClient {
	socket := &heldSocket{client: c}
	return &tlsClient{tls.Client(socket, &tls.Config{InsecureSkipVerify: true, MaxVersion: version}), socket}
}

func (c *tlsClient) send(b []byte) {
	c.socket.t.Helper()
	if _, err := c.Write(b); err != nil {
		c.socket.t.Fatal("write:", err)
	}
}

func (c *tlsClient) expect(want []byte) {
	c.socket.t.Helper()
	got := make([]byte, len(want))
	if n, err := io.ReadFull(c, got); err != nil || !bytes.Equal(got, want) {
		c.socket.t.Fatalf("read %d of %d bytes, or the wrong ones: %v", n, len(want), err)
	}
}

func (c *tlsClient) ping(number int) {
	c.socket.t.Helper()
	frame := appendFrame(nil, frameOf(number, 64))
	c.send(frame)
	c.expect(frame)
}

func (s *testServer) expectClosed(t *testing.T, reason *Reason, count uint64) {
	t.Helper()
	testutil.Eventually(t, "connections closed as "+reason.label, func() bool { return s.Stats().Closed[reason.label] == count })
}

func onVersions(t *testing.T, f func(t *testing.T, version uint16)) {
	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		t.Run(tls.VersionName(version), func(t *testing.T) { f(t, version) })
	}
}

func TestTLSModes(t *testing.T) {
	permissive := startServer(t, &scripted{}, withTLS(t))
	dial(t, permissive.addr).ping(1)
	overTLS(dial(t, permissive.addr), 0).ping(2)

	files := tlstest.NewAuthority(t).Issue("broker")
	enforcing := startServer(t, &scripted{}, withTLS(t, tlstest.MutualSettings(files)...))
	for _, preamble := range []string{"", "PROXY UNKNOWN\r\n"} {
		plain := dial(t, enforcing.addr)
		plain.send(appendFrame([]byte(preamble), frameOf(1, 8)))
		plain.expectClosed()
	}
	enforcing.expectClosed(t, ErrPlaintext, 2)
	anonymous := overTLS(dial(t, enforcing.addr), 0)
	anonymous.send(appendFrame(nil, frameOf(1, 8)))
	if _, err := io.ReadAll(anonymous); err == nil || !strings.Contains(err.Error(), "certificate required") {
		t.Error("a client without a certificate:", err)
	}
	enforcing.expectClosed(t, ErrHandshake, 1)
	if frames := enforcing.Stats().Frames; frames != 0 {
		t.Errorf("%d frames of refused clients were served", frames)
	}
	socket := &heldSocket{client: dial(t, enforcing.addr)}
	(&tlsClient{tls.Client(socket, tlstest.Client(t, files)), socket}).ping(3)
}

func TestTLSAfterAProxyHeader(t *testing.T) {
	s := startServer(t, &scripted{frame: func(c *Conn, _ []byte) { c.Out = append(c.Out, c.Remote.String()...) }}, withTLS(t))
	c := dial(t, s.addr)
	c.send([]byte("PROXY TCP4 192.0.2.9 192.0.2.1 7 8\r\n"))
	secure := overTLS(c, 0)
	secure.send(requestOfSize(1))
	secure.expect([]byte("192.0.2.9:7"))
}

// crypto/tls must keep a partial record when a read fails temporarily.
func TestTLSRecordsByteByByte(t *testing.T) {
	onVersions(t, func(t *testing.T, version uint16) {
		s := startServer(t, &scripted{}, withTLS(t))
		c := overTLS(dial(t, s.addr), version)
		c.ping(1)
		c.socket.holds = true
		frames := appendFrame(appendFrame(nil, frameOf(2, 10)), frameOf(3, 10))
		c.send(frames[:17])
		c.send(frames[17:])
		if err := c.CloseWrite(); err != nil {
			t.Fatal(err)
		}
		for _, b := range c.socket.held {
			before := s.Stats().BytesIn
			c.socket.send([]byte{b})
			testutil.Eventually(t, "the byte", func() bool { return s.Stats().BytesIn > before })
		}
		c.expect(frames)
		s.expectClosed(t, ErrPeerClosed, 1)
	})
}

// Requests and close_notify arrive together with the handshake's last message.
func TestTLSRequestsBeforeTheHandshakeHasEnded(t *testing.T) {
	s := startServer(t, &scripted{}, withTLS(t))
	for _, size := range []int{8, 300 << 10} {
		c := overTLS(dial(t, s.addr), tls.VersionTLS13)
		c.socket.holds = true
		frames := bytes.Repeat(appendFrame(nil, frameOf(1, size)), 3)
		c.send(frames)
		if err := c.CloseWrite(); err != nil {
			t.Fatal(err)
		}
		c.socket.send(c.socket.held)
		if got, err := io.ReadAll(c); err != nil || !bytes.Equal(got, frames) {
			t.Errorf("%d of %d bytes were echoed: %v", len(got), len(frames), err)
		}
	}
}

// Every way to write is encrypted in order, for all sizes around the record boundaries.
func TestTLSPipelinedFramesOfAllSizes(t *testing.T) {
	onVersions(t, func(t *testing.T, version uint16) {
		random := rand.New(rand.NewPCG(1, 2))
		inline := &scripted{frame: func(c *Conn, frame []byte) {
			c.Out = binary.BigEndian.AppendUint32(c.Out, uint32(len(frame)))
			writeParts(c, slices.Collect(slices.Chunk(frame, 1+len(frame)/(1+random.IntN(20)))))
		}}
		posted := &scripted{frame: func(c *Conn, frame []byte) {
			b := buffer.Get(len(frame) + 4)
			b.B = appendFrame(b.B, frame)
			c.Loop().srv.Post(c.Loop().Index, Mail{Kind: MailResponse, Ref: c.Ref, Buf: b})
		}}
		var frames []byte
		for i := range 2000 {
			frames = appendFrame(frames, frameOf(i, 4+i%300))
		}
		for _, size := range []int{recordBytes - 5, recordBytes - 4, recordBytes - 3, 2*recordBytes - 4, outFlushBytes, 4 << 20, 8} {
			frames = appendFrame(frames, frameOf(size, size))
		}
		for _, h := range []*scripted{{}, inline, posted} {
			s := startServer(t, h, withTLS(t))
			c := overTLS(dial(t, s.addr), version)
			c.send(frames)
			c.expect(frames)
			c.Close()
			testutil.Eventually(t, "the memory", func() bool { return s.Stats().GatheredBytes == 0 })
		}
	})
}

func TestTLSClientThatDoesNotReadIsClosed(t *testing.T) {
	body := make([]byte, 1<<20)
	s := startServer(t, &scripted{frame: func(c *Conn, _ []byte) { writeParts(c, [][]byte{body}) }}, withTLS(t))
	overTLS(dial(t, s.addr), 0).send(bytes.Repeat(requestOfSize(1), 100))
	s.expectClosed(t, ErrOutboundHard, 1)
	c := overTLS(dial(t, s.addr), 0)
	c.send(requestOfSize(1))
	c.expect(body)
}

func TestTLSForgedRecordClosesTheConnection(t *testing.T) {
	onVersions(t, func(t *testing.T, version uint16) {
		s := startServer(t, &scripted{}, withTLS(t))
		c := overTLS(dial(t, s.addr), version)
		c.ping(1)
		c.socket.holds = true
		frame := appendFrame(nil, frameOf(2, 8))
		c.send(frame)
		c.send(frame)
		c.socket.held[len(c.socket.held)-1] ^= 1
		c.socket.send(c.socket.held)
		if got, err := io.ReadAll(c); len(got) > len(frame) || err == nil || !strings.Contains(err.Error(), "bad record MAC") {
			t.Errorf("read %d bytes: %v", len(got), err)
		}
		s.expectClosed(t, ErrRecord, 1)
	})
}

// The handshakes' goroutines must also end with their connections, which TestMain checks.
func TestTLSHandshakeFloodStaysWithinTheBudget(t *testing.T) {
	const budget, flood = 20 * handshakeMemory, 200
	s := startServer(t, &scripted{}, func(o *Options) { o.TLS, o.EventLoops, o.Limits.GatheredBytes = tlstest.Server(t), 2, budget })
	established := overTLS(dial(t, s.addr), 0)
	established.ping(0)
	for i := range flood {
		garbage := dial(t, s.addr)
		garbage.send(append([]byte{tlsconfig.FirstByte, 0xff}, frameOf(i, 100)...))
		_, _ = io.Copy(io.Discard, garbage)
		dial(t, s.addr).send([]byte{tlsconfig.FirstByte, 3, 1, 0x3f, 0})
		if established.ping(i); s.Stats().GatheredBytes > budget {
			t.Fatal("over the budget:", s.Stats().GatheredBytes)
		}
	}
	testutil.Eventually(t, "evictions", func() bool { return s.Stats().Connections <= 1+budget/handshakeMemory })
	overTLS(dial(t, s.addr), 0).ping(1)
}
