package h2

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"peregrine/internal/sysio/memnet"
	"peregrine/internal/testutil"
	"peregrine/netio"
)

// server is a netio.Handler for the test service.
type server struct {
	*netio.Server
	t              testing.TB
	addr           string
	network        *memnet.Network // nil with real sockets
	log            testutil.Log
	conns          sync.Map // netio.ConnRef
	opened, closed atomic.Int64
	undelivered    atomic.Int64
}

// setup holds the options of a test server.
type setup struct {
	Options
	net netio.Options
}

// startServer serves on loopback, or on setup.net.Network. At the end of the test it checks that
// all streams were closed and all memory was returned.
func startServer(t testing.TB, set setup) *server {
	t.Helper()
	s := &server{t: t}
	set.Headers = []string{"x-mq-language", "x-mq-client-version", "x-mq-client-id", "x-mq-date-time", "authorization"}
	set.net.Addrs = []string{"127.0.0.1:0"}
	set.net.Protocols = []string{Protocol}
	set.net.EventLoops = max(set.net.EventLoops, 1)
	set.net.Limits.GatheredBytes = cmp.Or(set.net.Limits.GatheredBytes, 512<<20) // the default depends on the machine
	set.net.Handler = s
	set.net.Logger = s.log.Logger()
	var err error
	if s.Server, err = netio.New(set.net); err != nil {
		t.Fatal(err)
	}
	for i := range s.Loops() {
		s.Loop(i).State = NewLoop(set.Options)
	}
	if err := s.Start(context.Background()); err != nil {
		t.Fatal(err)
	}
	s.addr = s.Addrs()[0].String()
	t.Cleanup(func() {
		s.Shutdown(0, nil)
		if st := s.Stats(); st.Panics != 0 || st.GatheredBytes != 0 || s.opened.Load() != s.closed.Load() {
			t.Errorf("%d panics, %d bytes held, %d streams opened and %d closed\n%s",
				st.Panics, st.GatheredBytes, s.opened.Load(), s.closed.Load(), &s.log)
		}
	})
	return s
}

// inBubble runs f in virtual time, with a server on a network in memory.
func inBubble(t *testing.T, set setup, f func(t *testing.T, s *server)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		network := new(memnet.Network)
		set.net.Network = network.Host("127.0.0.1")
		s := startServer(t, set)
		s.network = network
		f(t, s)
	})
}

func (s *server) Opened(c *netio.Conn) {
	c.State = NewConn(c, service{s}, c.Loop().State.(*Loop))
	s.conns.Store(c.Ref, true)
}

func (s *server) Frame(c *netio.Conn, data []byte) { c.State.(*Conn).Receive(data) }
func (s *server) IterationEnd(*netio.Loop)         {}
func (s *server) IterationWritten(*netio.Loop)     {}

func (s *server) Mail(l *netio.Loop, m netio.Mail) {
	c := l.Conn(m.Ref)
	switch {
	case c == nil:
	case m.Kind == netio.MailDrained:
		c.State.(*Conn).Drained()
	default:
		m.Held.(func(*Conn))(c.State.(*Conn))
	}
}

func (s *server) Closed(c *netio.Conn, _ error) {
	conn := c.State.(*Conn)
	conn.Closed()
	s.conns.Delete(c.Ref)
	listed := conn.ready.Len() + conn.parked.Len() + conn.starving.Len()
	if conn.input.used != 0 || conn.output.used != 0 || conn.granted != 0 || listed != 0 {
		s.t.Errorf("a closed connection has input %d, output %d, grants %d and %d streams in lists",
			conn.input.used, conn.output.used, conn.granted, listed)
	}
}

func (s *server) post(ref netio.ConnRef, f func(*Conn)) {
	s.Post(int(ref.Loop), netio.Mail{Kind: netio.MailRerun, Ref: ref, Held: f})
}

// each runs f for every connection on its loop, without waiting.
func (s *server) each(f func(*Conn)) {
	for ref := range s.conns.Range {
		s.post(ref.(netio.ConnRef), f)
	}
}

// service implements these methods:
//
//	/t/Echo    returns each message
//	/t/Sum     returns the checksum of each message
//	/t/Slow    does the same, but pauses until a later iteration
//	/t/Fail    ends with the code in the first byte of the message, and the rest as text
//	/t/Refuse  ends at once
//	/t/Hold    charges holdBytes and never answers
//	/t/Large   returns as many bytes as the message says
//	/t/Flow    returns as many messages of flowBytes as the message says, while there is room
//	/t/Meta    returns the client ID and whether there is a timeout
//	/t/Trust   trusts the connection and never answers
type service struct{ *server }

const holdBytes, flowBytes = 1000, 50_000

var zeros = make([]byte, 16<<20)

func number(n int) []byte { return binary.BigEndian.AppendUint32(nil, uint32(n)) }

func checksum(msg []byte) []byte { return number(int(crc32.ChecksumIEEE(msg))) }

func numberIn(msg []byte, limit int) int {
	if len(msg) != 4 {
		return 0
	}
	return int(binary.BigEndian.Uint32(msg)) % (limit + 1)
}

func (v service) Opened(s *Stream) {
	v.opened.Add(1)
	if s.State != nil {
		v.t.Error("a new stream has state")
	}
	s.State = 0
	switch s.Path() {
	case "/t/Refuse":
		s.Finish(Unauthenticated, "who are you?")
	case "/t/Hold":
		s.Charge(holdBytes)
	case "/t/Trust":
		s.conn.Trust()
	case "/t/Echo", "/t/Sum", "/t/Slow", "/t/Fail", "/t/Large", "/t/Flow", "/t/Meta":
	default:
		s.Finish(Unimplemented, "unknown method")
	}
}

func (v service) checkLive(s *Stream) {
	if s.closed || s.finished || s.State == nil {
		v.t.Errorf("a callback for stream %d, which is not open", s.ID())
	}
}

func (v service) Message(s *Stream, msg []byte) {
	v.checkLive(s)
	if s.paused {
		v.t.Error("a message for a paused stream")
	}
	switch s.Path() {
	case "/t/Echo":
		s.Send(msg)
	case "/t/Sum":
		s.Send(checksum(msg))
	case "/t/Slow":
		v.answerLater(s, bytes.Clone(msg))
	case "/t/Fail":
		if len(msg) > 0 {
			s.Finish(Code(msg[0]), string(msg[1:]))
		}
	case "/t/Large":
		s.Send(zeros[:numberIn(msg, len(zeros))])
	case "/t/Flow":
		s.State = numberIn(msg, 1000)
	case "/t/Meta":
		timeout, ok := s.Timeout()
		s.Send(fmt.Append(nil, s.Header("x-mq-client-id"), " ", ok, " ", timeout.Round(time.Hour)))
	}
}

func (v service) answerLater(s *Stream, msg []byte) {
	id := s.ID()
	s.Pause()
	s.Charge(len(msg))
	v.post(s.conn.net.Ref, func(c *Conn) {
		if s := c.Stream(id); s != nil {
			s.Charge(-len(msg))
			s.Send(checksum(msg))
			s.Resume()
		}
	})
}

func (v service) HalfClosed(s *Stream) {
	if path := s.Path(); path != "/t/Hold" && path != "/t/Trust" {
		v.Drained(s)
	}
}

func (v service) Drained(s *Stream) {
	v.checkLive(s)
	for left := s.State.(int); left > 0; left-- {
		s.State = left
		if s.IsBackedUp() {
			return
		}
		s.Send(zeros[:flowBytes])
	}
	s.Finish(OK, "")
}

func (v service) Closed(s *Stream) {
	v.closed.Add(1)
	if s.State == nil {
		v.t.Errorf("stream %d was closed twice", s.ID())
	}
	s.State = nil
	if s.Undelivered() {
		v.undelivered.Add(1)
	}
	s.Send([]byte("ignored"))
	s.Finish(Internal, "ignored")
}

// script builds a client's output. It can produce invalid frames.
type script struct {
	bytes.Buffer
	*http2.Framer
	encoder *hpack.Encoder
	block   bytes.Buffer
}

// newScript starts with the preface and these settings.
func newScript(settings ...http2.Setting) *script {
	w := new(script)
	w.Framer = http2.NewFramer(&w.Buffer, nil)
	w.AllowIllegalWrites = true
	w.encoder = hpack.NewEncoder(&w.block)
	w.WriteString(preface)
	w.WriteSettings(settings...)
	return w
}

func window(size int) http2.Setting {
	return http2.Setting{ID: http2.SettingInitialWindowSize, Val: uint32(size)}
}

// encode returns the header block for names and values in turn.
func (w *script) encode(fields ...string) []byte {
	w.block.Reset()
	for ; len(fields) > 0; fields = fields[2:] {
		w.encoder.WriteField(hpack.HeaderField{Name: fields[0], Value: fields[1]})
	}
	return w.block.Bytes()
}

// headers writes a block of any size.
func (w *script) headers(id uint32, end bool, fields ...string) {
	block := w.encode(fields...)
	n := min(len(block), frameBytesMax)
	w.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block[:n], EndStream: end, EndHeaders: n == len(block)})
	for block = block[n:]; len(block) > 0; block = block[n:] {
		n = min(len(block), frameBytesMax)
		w.WriteContinuation(id, n == len(block), block[:n])
	}
}

func callFields(method string, more ...string) []string {
	return append([]string{":method", "POST", ":scheme", "http", ":path", "/t/" + method, ":authority", "broker",
		"content-type", "application/grpc", "te", "trailers"}, more...)
}

func (w *script) open(id uint32, method string, more ...string) {
	w.headers(id, false, callFields(method, more...)...)
}

func framed(msg []byte) []byte { return append(append([]byte{0}, number(len(msg))...), msg...) }

// data writes b in frames of the largest size, whatever the window.
func (w *script) data(id uint32, end bool, b []byte) {
	for ; len(b) > frameBytesMax; b = b[frameBytesMax:] {
		w.WriteData(id, false, b[:frameBytesMax])
	}
	w.WriteData(id, end, b)
}

func (w *script) call(id uint32, method string, msg []byte, more ...string) {
	w.open(id, method, more...)
	w.data(id, true, framed(msg))
}

// take returns what has been written since the last call.
func (w *script) take() []byte { return bytes.Clone(w.Next(w.Len())) }

// peer is a raw client. It describes each frame that it receives in a line.
type peer struct {
	net.Conn
	mu    sync.Mutex
	lines []string
}

func (s *server) dial() *peer {
	s.t.Helper()
	if s.network == nil {
		return dialTCP(s.t, s.addr)
	}
	conn, err := s.network.Host("127.0.0.2").Dial(context.Background(), s.addr)
	if err != nil {
		s.t.Fatal(err)
	}
	return newPeer(s.t, conn)
}

func dialSocket(t testing.TB, addr string) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func dialTCP(t testing.TB, addr string) *peer { return newPeer(t, dialSocket(t, addr)) }

func newPeer(t testing.TB, conn net.Conn) *peer {
	p := &peer{Conn: conn}
	var reader sync.WaitGroup
	reader.Go(func() { p.read(t) })
	t.Cleanup(func() {
		conn.Close()
		reader.Wait()
	})
	return p
}

func (p *peer) read(t testing.TB) {
	framer := http2.NewFramer(nil, p.Conn)
	framer.ReadMetaHeaders = hpack.NewDecoder(tableBytes, nil)
	framer.SetMaxReadFrameSize(frameBytesMax)
	for line := ""; line != "EOF"; {
		f, err := framer.ReadFrame()
		switch err.(type) {
		case nil:
			line = describe(f)
		case http2.ConnectionError, http2.StreamError:
			t.Errorf("the server's output is invalid: %v: %v", err, framer.ErrorDetail())
			return
		default:
			if err == http2.ErrFrameTooLarge {
				t.Error(err)
			}
			line = "EOF"
		}
		p.mu.Lock()
		p.lines = append(p.lines, line)
		p.mu.Unlock()
	}
}

func describe(frame http2.Frame) string {
	id, end := frame.Header().StreamID, ""
	if frame.Header().Flags.Has(http2.FlagDataEndStream) {
		end = " end"
	}
	switch f := frame.(type) {
	case *http2.MetaHeadersFrame:
		line := fmt.Sprint("HEADERS ", id)
		for _, field := range f.Fields {
			if field.Name != "content-type" || field.Value != "application/grpc" {
				line += " " + field.Name + "=" + field.Value
			}
		}
		return line + end
	case *http2.DataFrame:
		if len(f.Data()) <= 16 {
			return fmt.Sprintf("DATA %d %q%s", id, f.Data(), end)
		}
		return fmt.Sprintf("DATA %d %d bytes%s", id, len(f.Data()), end)
	case *http2.RSTStreamFrame:
		return fmt.Sprint("RST ", id, " ", f.ErrCode)
	case *http2.GoAwayFrame:
		return fmt.Sprint("GOAWAY ", f.LastStreamID, " ", f.ErrCode)
	case *http2.WindowUpdateFrame:
		return fmt.Sprint("WINDOW ", id, " ", f.Increment)
	case *http2.PingFrame:
		return fmt.Sprintf("PING %q ack=%v", f.Data[:], f.IsAck())
	case *http2.SettingsFrame:
		if streams, ok := f.Value(http2.SettingMaxConcurrentStreams); ok {
			return fmt.Sprint("SETTINGS streams=", streams)
		}
	}
	return frame.Header().Type.String()
}

// received returns the lines since the last call.
func (p *peer) received() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	lines := p.lines
	p.lines = nil
	return lines
}

// exchange sends the new part of w and returns the answer. It needs a bubble.
func (p *peer) exchange(w *script) []string {
	p.Write(w.take())
	synctest.Wait()
	return p.received()
}

// expect is exchange for an answer that is known. Its lines are separated by semicolons.
func (p *peer) expect(t *testing.T, w *script, want string) {
	t.Helper()
	if got := strings.Join(p.exchange(w), "; "); got != want {
		t.Fatalf("received\n%.1000s\nwant\n%s", got, want)
	}
}

// connect returns a client in a bubble that has exchanged settings.
func (s *server) connect(settings ...http2.Setting) (*peer, *script) {
	p, w := s.dial(), newScript(settings...)
	p.exchange(w)
	return p, w
}
