package netio

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"peregrine/internal/testutil"
)

// testTimeout limits waits for expected events. Reaching it fails the test.
const testTimeout = time.Minute

func TestMain(m *testing.M) {
	if mode := os.Getenv(childMode); mode != "" {
		os.Exit(runChild(mode))
	}
	goleak.VerifyTestMain(m,
		// Importing gnet starts the first two goroutines. The third ran Enroll and idles for at
		// least ten seconds.
		goleak.IgnoreAnyFunction("github.com/panjf2000/ants/v2.(*poolCommon).purgeStaleWorkers"),
		goleak.IgnoreAnyFunction("github.com/panjf2000/ants/v2.(*poolCommon).ticktock"),
		goleak.IgnoreAnyFunction("github.com/panjf2000/ants/v2.(*goWorker).run.func1"))
}

// scripted is a Handler built from optional functions. By default it echoes frames.
type scripted struct {
	opened           func(c *Conn)
	frame            func(c *Conn, frame []byte)
	iterationEnd     func(l *Loop)
	iterationWritten func(l *Loop)
	mail             func(l *Loop, m Mail)
	closed           func(c *Conn, reason error)
}

func (h *scripted) Opened(c *Conn) {
	if h.opened != nil {
		h.opened(c)
	}
}

func (h *scripted) Frame(c *Conn, frame []byte) {
	if h.frame != nil {
		h.frame(c, frame)
		return
	}
	c.Out = appendFrame(c.Out, frame)
}

func (h *scripted) IterationEnd(l *Loop) {
	if h.iterationEnd != nil {
		h.iterationEnd(l)
	}
}

func (h *scripted) IterationWritten(l *Loop) {
	if h.iterationWritten != nil {
		h.iterationWritten(l)
	}
}

func (h *scripted) Mail(l *Loop, m Mail) {
	if h.mail != nil {
		h.mail(l, m)
	}
}

func (h *scripted) Closed(c *Conn, reason error) {
	if h.closed != nil {
		h.closed(c, reason)
	}
}

func appendFrame(dst, frame []byte) []byte {
	dst = binary.BigEndian.AppendUint32(dst, uint32(len(frame)))
	return append(dst, frame...)
}

// frameOf returns size bytes of content derived from number, without a length field.
func frameOf(number, size int) []byte {
	b := make([]byte, size)
	for i := range b {
		b[i] = byte(number*31 + i)
	}
	binary.BigEndian.PutUint32(b, uint32(number))
	return b
}

func quietLog() *slog.Logger { return slog.New(slog.DiscardHandler) }

// freePort returns an address on which nothing listens.
func freePort(t testing.TB) string {
	t.Helper()
	return "127.0.0.1:" + testutil.FreePort(t)
}

type testServer struct {
	*Server
	addr string
	log  *testutil.Log
}

func startServer(t testing.TB, h Handler, change func(*Options)) *testServer {
	t.Helper()
	log := new(testutil.Log)
	opts := Options{
		Addrs:      []string{"127.0.0.1:0"},
		EventLoops: 1,
		Handler:    h,
		Logger:     slog.New(slog.NewTextHandler(log, nil)),
	}
	if change != nil {
		change(&opts)
	}
	s, err := New(opts)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Start(context.Background()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		s.Shutdown(0, nil)
		if err := s.Err(); err != nil && !t.Failed() {
			t.Errorf("the engine ended with %v", err)
		}
	})
	return &testServer{Server: s, addr: s.Addrs()[0].String(), log: log}
}

func loops(n int) func(*Options) { return func(o *Options) { o.EventLoops = n } }

// onLoops runs a test with one loop and with four.
func onLoops(t *testing.T, f func(t *testing.T, n int)) {
	for _, n := range []int{1, 4} {
		t.Run(strconv.Itoa(n)+"loops", func(t *testing.T) { f(t, n) })
	}
}

type client struct {
	t testing.TB
	*net.TCPConn
}

func dial(t testing.TB, addr string) *client {
	t.Helper()
	c, err := net.DialTimeout("tcp", addr, testTimeout)
	if err != nil {
		t.Fatal(err)
	}
	_ = c.SetDeadline(time.Now().Add(testTimeout))
	t.Cleanup(func() { _ = c.Close() })
	return &client{t, c.(*net.TCPConn)}
}

func (c *client) send(b []byte) {
	c.t.Helper()
	if _, err := c.Write(b); err != nil {
		c.t.Fatalf("write: %v", err)
	}
}

func (c *client) recv() []byte {
	c.t.Helper()
	var head [4]byte
	if _, err := io.ReadFull(c, head[:]); err != nil {
		c.t.Fatalf("read: %v", err)
	}
	b := make([]byte, binary.BigEndian.Uint32(head[:]))
	if _, err := io.ReadFull(c, b); err != nil {
		c.t.Fatalf("read: %v", err)
	}
	return b
}

func (c *client) expect(frame []byte) {
	c.t.Helper()
	if got := c.recv(); !bytes.Equal(got, frame) {
		c.t.Fatalf("got a frame of %d bytes (%x…), want %d bytes (%x…)",
			len(got), got[:min(len(got), 16)], len(frame), frame[:min(len(frame), 16)])
	}
}

func (c *client) ping(number int) {
	c.t.Helper()
	f := frameOf(number, 64)
	c.send(appendFrame(nil, f))
	c.expect(f)
}

// expectClosed waits for the server to close the connection without sending anything.
func (c *client) expectClosed() {
	c.t.Helper()
	rest, err := io.ReadAll(c)
	if ne, ok := err.(net.Error); ok && ne.Timeout() {
		c.t.Fatal("the server did not close the connection")
	}
	if len(rest) > 0 {
		c.t.Fatalf("%d bytes before the close: %x…", len(rest), rest[:min(len(rest), 32)])
	}
}

// reset closes with RST to avoid TIME_WAIT.
func (c *client) reset() {
	_ = c.SetLinger(0)
	_ = c.Close()
}

// rssAnonKB returns the resident anonymous memory of this process.
func rssAnonKB(t testing.TB) int {
	t.Helper()
	b, err := os.ReadFile("/proc/self/status")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(b)) {
		if rest, ok := strings.CutPrefix(line, "RssAnon:"); ok {
			var kb int
			if _, err := fmt.Sscan(rest, &kb); err != nil {
				t.Fatal(err)
			}
			return kb
		}
	}
	t.Fatal("no RssAnon line")
	return 0
}

func writeParts(c *Conn, parts [][]byte) {
	size := 0
	for _, p := range parts {
		size += len(p)
	}
	c.Writev(parts, size)
}
