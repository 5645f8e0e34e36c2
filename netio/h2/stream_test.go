package h2

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"

	"peregrine/netio"
)

// onLoop runs f for every connection and waits for it. It needs a bubble.
func (s *server) onLoop(f func(*Conn)) {
	s.each(f)
	synctest.Wait()
}

func TestMetadataDoesNotReachTheNextCall(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		first, fw := s.connect()
		second, sw := s.connect()
		fw.call(1, "Meta", nil, "x-mq-client-id", "secret", "grpc-timeout", "1H")
		first.exchange(fw)
		sw.call(1, "Meta", nil)
		second.expect(t, sw, fmt.Sprintf("HEADERS 1 :status=200; DATA 1 %q; HEADERS 1 grpc-status=0 end", framed([]byte(" false 0s"))))
	})
}

// The stream of a DATA frame can end, and be reused for another client, before the frame does.
func TestRestOfAFrameDoesNotReachTheNextCall(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		first, fw := s.connect()
		rest := framed([]byte("secret"))
		fw.open(1, "Hold")
		fw.data(1, false, rest)
		first.Write(fw.Next(fw.Len() - len(rest)))
		synctest.Wait()
		s.onLoop(func(c *Conn) { c.Stream(1).Finish(OK, "") })
		second, sw := s.connect()
		sw.open(1, "Echo")
		second.expect(t, sw, "")
		first.exchange(fw)
		second.expect(t, sw, "")
	})
}

// A send in the loop's batch points into its message until the iteration ends.
func TestMessageFromTheBacklogOutlastsItsGrowth(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Slow")
		p.exchange(w)
		s.onLoop(func(c *Conn) {
			w.data(1, false, zeros[:3*prefixBytes]) // three empty messages, of which two must wait
			c.Receive(w.take())
			c.Stream(1).Resume()
			backlog := c.Stream(1).backlog
			w.data(1, false, framed(zeros[:5000]))
			c.Receive(w.take())
			if len(backlog.B) != 2*prefixBytes {
				t.Error("the buffer of a delivered message has returned to its pool")
			}
		})
	})
}

func TestOneGrantWithoutTrustOrMemory(t *testing.T) {
	const budget = 16 << 20
	for name, c := range map[string]struct {
		requireTrust bool
		held, grants int
	}{
		"trusted": {false, 0, 3}, "untrusted": {true, 0, 1}, "congested": {false, budget / 2, 1},
	} {
		set := setup{Options{RequireTrust: c.requireTrust}, netio.Options{Limits: netio.Limits{GatheredBytes: budget}}}
		inBubble(t, set, func(t *testing.T, s *server) {
			p, w := s.connect()
			w.open(1, "Hold")
			p.exchange(w)
			s.onLoop(func(conn *Conn) { conn.Stream(1).Charge(c.held) })
			for id := uint32(3); id <= 7; id += 2 {
				w.open(id, "Hold")
				w.data(id, false, framed(zeros[:600_000])[:1000])
			}
			if windows := p.exchange(w); len(windows) != c.grants {
				t.Errorf("%s: %q", name, windows)
			}
		})
	}
}

func TestWaitingRequestHoldsOneWindowUntilAResponse(t *testing.T) {
	inBubble(t, setup{Options: Options{RequireTrust: true}}, func(t *testing.T, s *server) {
		p, w := s.connect()
		input := framed(zeros[:600_000])
		w.call(1, "Hold", input[prefixBytes:])
		w.open(3, "Hold")
		w.data(3, false, input[:initialWindow])
		p.exchange(w)
		s.onLoop(func(c *Conn) {
			if c.input.used > initialWindow+4*holdBytes {
				t.Errorf("%d bytes are held", c.input.used)
			}
			c.Stream(1).Send(nil)
		})
		p.expect(t, w, `HEADERS 1 :status=200; WINDOW 3 550854; DATA 1 "\x00\x00\x00\x00\x00"`)
	})
}

func TestTextsAreChargedUntilTheStreamIsWritten(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect(window(0))
		text := strings.Repeat("x", 3000)
		w.headers(1, true, ":method", "GET", ":scheme", "http", ":path", "/"+text)
		w.open(3, "Hold")
		p.exchange(w)
		s.onLoop(func(c *Conn) {
			c.Stream(3).Send(nil)
			c.Stream(3).Finish(Internal, text)
			if c.input.used < 2*len(text)+holdBytes {
				t.Errorf("%d bytes are charged", c.input.used)
			}
		})
		w.WriteSettings(window(1000))
		p.exchange(w)
		s.onLoop(func(c *Conn) {
			if c.output.reported != 0 {
				t.Errorf("%d bytes of output are reported", c.output.reported)
			}
		})
	})
}

func TestSweepReturnsTheSlack(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Hold")
		p.exchange(w)
		w.WriteRSTStream(1, http2.ErrCodeCancel)
		p.exchange(w)
		time.Sleep(11 * time.Second)
		if held := s.Stats().GatheredBytes; held != 0 {
			t.Errorf("%d bytes are held", held)
		}
	})
}

func TestQueuedOutputBacksUpTheOtherStreams(t *testing.T) {
	inBubble(t, setup{net: netio.Options{Limits: netio.Limits{OutboundBytes: 64 << 20}}}, func(t *testing.T, s *server) {
		p, w := s.connect(window(0))
		w.call(1, "Large", number(queuedSoftBytes+1))
		w.call(3, "Flow", number(1))
		w.call(5, "Flow", number(1))
		p.expect(t, w, "HEADERS 1 :status=200")
		w.WriteRSTStream(3, http2.ErrCodeCancel)
		w.WriteRSTStream(1, http2.ErrCodeCancel)
		p.expect(t, w, "HEADERS 5 :status=200")
	})
}

// The test server checks that a closed connection holds nothing.
func TestCloseWithinAFrame(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Hold")
		w.Truncate(w.Len() - 1)
		p.expect(t, w, "")
		if s.Stats().GatheredBytes == 0 {
			t.Error("the frame is not charged")
		}
	})
}

func TestTrailersMayCrossOurReset(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.open(1, "Refuse")
		w.headers(1, true, "trailer", "value")
		p.expect(t, w, "HEADERS 1 :status=200 grpc-status=16 grpc-message=who are you? end; RST 1 NO_ERROR")
		p.expectService(t, w, 3)
	})
}

// The answer to an earlier ping does not prove that the client has seen the GOAWAY.
func TestOnlyItsOwnPingConfirmsGoAway(t *testing.T) {
	inBubble(t, setup{}, func(t *testing.T, s *server) {
		p, w := s.connect()
		s.each((*Conn).GoAway)
		p.expect(t, w, warning)
		w.pong(pingKeepalive)
		p.expectService(t, w, 1)
	})
}

func TestRefusedRequestEndsWithItsBody(t *testing.T) {
	inBubble(t, setup{Options: Options{Streams: 1}}, func(t *testing.T, s *server) {
		p, w := s.connect()
		w.headers(1, false, ":method", "POST", ":scheme", "http", ":path", "/")
		w.data(1, true, []byte("body"))
		p.exchange(w)
		p.expectService(t, w, 3)
	})
}
