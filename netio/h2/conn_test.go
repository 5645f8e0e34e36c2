package h2

import (
	"fmt"
	"io"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"

	"peregrine/internal/testutil"
	"peregrine/netio"
)

const (
	keepalive = `PING "liveness" ack=false`
	warning   = `GOAWAY 2147483647 NO_ERROR; PING "shutdown" ack=false`
)

func (w *script) pong(payload string) { w.WritePing(true, [8]byte([]byte(payload))) }

func TestKeepalive(t *testing.T) {
	// The idle timeout does not apply to a connection with a stream.
	inBubble(t, setup{net: netio.Options{Limits: netio.Limits{IdleTimeout: time.Second}}}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Hold")
		p.expect(t, w, "")
		time.Sleep(29 * time.Second)
		p.expect(t, w, "")
		time.Sleep(time.Second)
		p.expect(t, w, keepalive)
		w.pong(pingKeepalive)
		p.expect(t, w, "")
		time.Sleep(49 * time.Second)
		p.expect(t, w, keepalive)
		time.Sleep(time.Second)
		p.expect(t, w, "EOF")
	})
}

func TestIdleConnectionsEnd(t *testing.T) {
	inBubble(t, setup{net: netio.Options{Limits: netio.Limits{IdleTimeout: 20 * time.Second}}}, func(t *testing.T, s *server) {
		silent := s.dial()
		p, w := s.connect()
		time.Sleep(10 * time.Second)
		silent.expect(t, new(script), "EOF")
		p.expectService(t, w, 1)
		time.Sleep(19 * time.Second)
		w.WritePing(false, [8]byte([]byte("no calls")))
		p.expect(t, w, `PING "no calls" ack=true`)
		time.Sleep(time.Second)
		p.expect(t, w, warning)
		time.Sleep(10 * time.Second)
		p.expect(t, w, "GOAWAY 1 NO_ERROR; EOF")
	})
}

func TestGoAwayLosesNoCall(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Echo")
		p.expect(t, w, "")
		s.each((*Conn).GoAway)
		p.expect(t, w, warning)
		p.expectService(t, w, 3) // it was on its way
		w.pong(pingGoAway)
		w.call(5, "Echo", nil)
		p.expect(t, w, "GOAWAY 3 NO_ERROR; RST 5 REFUSED_STREAM")
		w.data(1, true, nil)
		p.expect(t, w, "HEADERS 1 :status=200 grpc-status=0 end; EOF")
	})
}

func TestCallIsExpectedUntilItsRequestArrives(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		expectsCalls := func() bool {
			result := make(chan bool, 1)
			s.each(func(c *Conn) { result <- c.ExpectsCalls() })
			return <-result
		}
		s.each((*Conn).GoAway)
		p.expect(t, w, warning)
		w.open(1, "Echo")
		w.pong(pingGoAway)
		p.expect(t, w, "GOAWAY 1 NO_ERROR")
		if !expectsCalls() {
			t.Error("a call that has only sent its headers is not expected")
		}
		w.data(1, false, framed(nil))
		p.exchange(w)
		if expectsCalls() {
			t.Error("a call is still expected after its request")
		}
	})
}

// The client's frames must not reach a closed socket, whose reset would discard the response.
func TestLastResponseSurvivesTheClose(t *testing.T) {
	s := startServer(t, setup{})
	conn, w := dialSocket(t, s.addr), newScript(window(windowMax))
	w.WriteWindowUpdate(0, 1<<30)
	w.open(1, "Large")
	conn.Write(w.take())
	testutil.Eventually(t, "the call", func() bool { return s.opened.Load() == 1 })
	s.each(func(c *Conn) {
		c.GoAway()
		c.refuseNewStreams()
		c.Stream(1).Send(zeros[:500_000]) // more than the client's socket takes
		c.Stream(1).Finish(OK, "")
	})
	testutil.Eventually(t, "the response", func() bool { return s.closed.Load() == 1 })
	time.Sleep(50 * time.Millisecond)
	w.WritePing(false, [8]byte{})
	conn.Write(w.take())
	if got, err := io.ReadAll(conn); err != nil || !strings.Contains(string(got), fieldStatusOK) {
		t.Errorf("read %d bytes: %v", len(got), err)
	}
}

// panicking is a handler whose Closed panics.
type panicking struct{ service }

func (p panicking) Closed(s *Stream) {
	p.service.Closed(s)
	panic("on purpose")
}

func TestPanicStillClosesEveryStream(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		for id := uint32(1); id < 10; id += 2 {
			w.open(id, "Hold")
		}
		p.exchange(w)
		s.each(func(c *Conn) {
			defer func() {
				if n := s.closed.Load(); recover() == nil || n != 5 {
					t.Errorf("%d streams were closed", n)
				}
			}()
			c.handler = panicking{service{s}}
			c.close(netio.ErrShutdown)
		})
		synctest.Wait()
	})
}

func TestUntrustedConnections(t *testing.T) {
	inBubble(t, setup{Options: Options{RequireTrust: true, PingInterval: time.Hour}}, func(t *testing.T, s *server) {
		const greeting = "SETTINGS streams=100; WINDOW 0 8323073; SETTINGS; "
		stranger, sw := s.dial(), newScript()
		known, kw := s.dial(), newScript()
		for i := range uint32(untrustedStreams + 1) {
			sw.open(2*i+1, "Hold")
			kw.open(2*i+1, "Trust")
		}
		stranger.expect(t, sw, greeting+"RST 201 REFUSED_STREAM")
		known.expect(t, kw, greeting+"SETTINGS streams=4096")
		time.Sleep(110 * time.Second)
		stranger.expect(t, sw, "")
		time.Sleep(10 * time.Second) // netio's default IdleTimeout has passed
		stranger.expect(t, sw, warning)
		sw.pong(pingGoAway)
		stranger.expect(t, sw, "GOAWAY 199 NO_ERROR")
		known.expectService(t, kw, 301)
		time.Sleep(10 * time.Second)
		stranger.expect(t, sw, "EOF")
		known.expectService(t, kw, 303)
	})
}

func TestOutputFollowsTheWindows(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect(window(20))
		w.call(1, "Large", number(95))
		p.expect(t, w, "HEADERS 1 :status=200; DATA 1 20 bytes")
		w.WriteSettings(window(0))
		w.WriteWindowUpdate(1, 20) // it only ends the deficit
		p.expect(t, w, "SETTINGS")
		w.WriteSettings(window(30))
		p.expect(t, w, "SETTINGS; DATA 1 30 bytes")
		w.WriteSettings(window(1 << 20))
		p.expect(t, w, "SETTINGS; DATA 1 50 bytes; HEADERS 1 grpc-status=0 end")

		w.call(3, "Large", number(initialWindow-100-prefixBytes)) // the rest of the connection's window
		p.exchange(w)
		w.call(5, "Large", number(20_000))
		w.call(7, "Large", number(20_000))
		w.call(9, "Fail", []byte{byte(NotFound)})
		p.expect(t, w, "HEADERS 5 :status=200; HEADERS 7 :status=200; HEADERS 9 :status=200 grpc-status=5 end")
		w.WriteWindowUpdate(0, 20_000)
		p.expect(t, w, "DATA 5 16384 bytes; DATA 7 3616 bytes")
		w.WriteRSTStream(5, http2.ErrCodeCancel)
		w.WriteWindowUpdate(0, 20_000)
		p.expect(t, w, `DATA 7 16384 bytes; DATA 7 "\x00\x00\x00\x00\x00"; HEADERS 7 grpc-status=0 end`)
		if n := s.undelivered.Load(); n != 1 {
			t.Errorf("%d streams were undelivered", n)
		}
	})
}

func TestGrantsPassToTheNextStream(t *testing.T) {
	inBubble(t, setup{net: netio.Options{Limits: netio.Limits{GatheredBytes: 8 << 20}}}, func(t *testing.T, s *server) {
		p, w := s.connect()
		input := framed(zeros[:600_000])
		for id := uint32(1); id <= 5; id += 2 {
			w.open(id, "Hold")
			w.data(id, false, input[:1000])
		}
		const grant = " 550854" // the rest and a frame, less what is left of the first window
		p.expect(t, w, "WINDOW 1"+grant)
		w.call(7, "Fail", []byte{byte(NotFound)}) // a small request does not wait
		p.expect(t, w, "HEADERS 7 :status=200 grpc-status=5 end")
		w.data(1, true, input[1000:])
		p.expect(t, w, "") // the handler is still working on it
		s.each(func(c *Conn) { c.Stream(1).Finish(OK, "") })
		p.expect(t, w, "WINDOW 3"+grant+"; HEADERS 1 :status=200 grpc-status=0 end")
		w.WriteRSTStream(3, http2.ErrCodeCancel)
		p.expect(t, w, "WINDOW 5"+grant)
	})
}

func TestPauseWithholdsMessagesAndTheWindow(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Sum")
		p.exchange(w)
		s.each(func(c *Conn) { c.Stream(1).Pause() })
		synctest.Wait()
		w.data(1, false, framed(zeros[:initialWindow-prefixBytes]))
		p.expect(t, w, "")
		if held := s.Stats().GatheredBytes; held < initialWindow {
			t.Errorf("%d bytes are held", held)
		}
		s.each(func(c *Conn) { c.Stream(1).Resume() })
		p.expect(t, w, fmt.Sprintf("HEADERS 1 :status=200; DATA 1 %q; WINDOW 1 65535", framed(checksum(zeros[:initialWindow-prefixBytes]))))
	})
}

func TestBacklogGrowsWhileItIsRead(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Slow")
		p.exchange(w)
		want := "HEADERS 1 :status=200"
		s.each(func(c *Conn) {
			for i, size := range []int{10, 20, 30, 5000} {
				msg := random(size)
				want += fmt.Sprintf("; DATA 1 %q", framed(checksum(msg)))
				w.data(1, false, framed(msg))
				if c.Receive(w.take()); i == 2 {
					c.Stream(1).Resume() // for one message
				}
			}
		})
		synctest.Wait()
		p.expect(t, w, want)
	})
}

func TestProbeIsAnsweredOnceDataFlows(t *testing.T) {
	for _, probe := range []string{probeOfGo, probeOfJava} {
		inBubble(t, setup{}, func(t *testing.T, s *server) {
			p, w := s.connect()
			ping, ack := func() { w.WritePing(false, [8]byte([]byte(probe))) }, fmt.Sprintf("PING %q ack=true", probe)
			ping()
			p.expectService(t, w, 1)
			time.Sleep(10 * time.Second)
			p.expect(t, w, ack)
			ping()
			w.call(3, "Large", number(probeBytes+95))
			p.expect(t, w, "HEADERS 3 :status=200; DATA 3 16384 bytes; DATA 3 16384 bytes; "+ack+
				"; DATA 3 100 bytes; HEADERS 3 grpc-status=0 end")
			ping()
			p.expect(t, w, ack)
		})
	}
}

// nghttp2 rejects the next block unless it confirms the reduction.
func TestSmallerHeaderTableIsConfirmed(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect(http2.Setting{ID: http2.SettingHeaderTableSize})
		s.each(func(c *Conn) {
			for _, want := range []string{"\x20", ""} {
				start := c.beginHeaders(1, 0)
				if got := string(c.net.Out[start+frameHeaderBytes:]); got != want {
					t.Errorf("a block starts with %q, want %q", got, want)
				}
				c.net.Out = c.net.Out[:start]
			}
			c.owesEmptyTable = true
		})
		synctest.Wait()
		p.expectService(t, w, 1)
	})
}

func TestClosedStreamIsNotReusedWithinItsIteration(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Hold")
		p.exchange(w)
		w.open(3, "Hold")
		s.each(func(c *Conn) {
			stale := c.Stream(1)
			stale.Finish(OK, "")
			c.Receive(w.take())
			stale.Send([]byte("for the wrong client"))
			stale.Charge(1)
			if c.Stream(1) != nil || c.Stream(3) == stale || !stale.IsDone() {
				t.Error("the stream was reused")
			}
		})
		p.expect(t, new(script), "HEADERS 1 :status=200 grpc-status=0 end; RST 1 NO_ERROR")
	})
}

func TestParseTimeout(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"0n": 0, "7u": 7 * time.Microsecond, "2999m": 2999 * time.Millisecond, "3S": 3 * time.Second, "2M": 2 * time.Minute,
		"99999999H": math.MaxInt64 / time.Hour * time.Hour, "": -1, "S": -1, "12": -1, "-1S": -1, "+1S": -1, "123456789n": -1,
	} {
		if got, ok := parseTimeout(text); ok != (want >= 0) || ok && got != want {
			t.Errorf("%q: %v, %v", text, got, ok)
		}
	}
}

func TestLongStatusIsCutBetweenCharacters(t *testing.T) {
	got := percentEncode(strings.Repeat("题", 10_000))
	if len(got) > statusBytesMax || len(got) < statusBytesMax-20 || strings.ReplaceAll(got, "%E9%A2%98", "") != "" {
		t.Errorf("%d bytes that end with %s", len(got), got[len(got)-20:])
	}
}

// A closed stream is no longer charged, and its loop may keep it for as long as no call arrives.
func TestClosedStreamKeepsNothingOfItsClient(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Hold", "authorization", "secret")
		p.exchange(w)
		s.each(func(c *Conn) {
			stream := c.Stream(1)
			stream.Finish(Internal, "text")
			if kept := stream.path + stream.status + strings.Join(stream.headers, ""); kept != "" {
				t.Errorf("the stream keeps %q", kept)
			}
		})
		p.expect(t, w, "HEADERS 1 :status=200 grpc-status=13 grpc-message=text end; RST 1 NO_ERROR")
	})
}

func TestClientThatMayBeBusyKeepsItsConnectionWhileItsMachineAnswers(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Hold")
		p.expect(t, w, "")
		s.each(func(c *Conn) { c.Ping(func() {}) })
		time.Sleep(5 * time.Minute)
		testutil.Equal(t, "the closed calls while the client is silent", s.closed.Load(), 0)
		s.network.Cut("127.0.0.1", "127.0.0.2")
		time.Sleep(30 * time.Second)
		testutil.Equal(t, "the closed calls once it is unreachable", s.closed.Load(), 1)
	})
}
