package netio

import (
	"encoding/binary"
	"io"
	"math/rand/v2"
	"net"
	"runtime"
	"sync"
	"testing"
	"time"

	"peregrine/internal/buffer"
	"peregrine/internal/testutil"
)

// dialQuiet is dial without t.Cleanup, for tests that open thousands of connections.
func dialQuiet(t testing.TB, addr string) *client {
	t.Helper()
	c, err := net.DialTimeout("tcp", addr, testTimeout)
	if err != nil {
		t.Fatal(err)
	}
	_ = c.SetDeadline(time.Now().Add(testTimeout))
	return &client{t, c.(*net.TCPConn)}
}

func responseTo(ref ConnRef, frame []byte, done int32) Mail {
	b := buffer.Get(len(frame) + 4)
	b.B = appendFrame(b.B, frame)
	return Mail{Kind: MailResponse, Ref: ref, Buf: b, Done: done}
}

// The second client reuses the descriptor and slot of the first. gnet does not guard against writes
// to a reused descriptor, so every write path of ours must.
func TestResponseNeverReachesReusedDescriptor(t *testing.T) {
	type seen struct {
		c  *Conn
		fd int
	}
	requests := make(chan seen, 1)
	gone := make(chan struct{}, 1)
	tried := make(chan struct{}, 1)
	h := &scripted{
		frame: func(c *Conn, f []byte) {
			c.Out = appendFrame(c.Out, f)
			requests <- seen{c, c.gc.Fd()}
		},
		closed: func(*Conn, error) { gone <- struct{}{} },
		mail: func(l *Loop, m Mail) {
			dead, ok := m.Held.(*Conn)
			if !ok {
				tried <- struct{}{}
				return
			}
			if l.Conn(dead.Ref) != nil {
				panic("a stale ConnRef was resolved")
			}
			dead.Touch()
			dead.Out = append(dead.Out, "stolen"...)
			writeParts(dead, [][]byte{[]byte("stolen")})
			dead.flushOut()
			dead.CloseAfterIteration(io.EOF)
			tried <- struct{}{}
		},
	}
	s := startServer(t, h, nil)
	var a, b seen
	second := dial(t, s.addr)
	second.ping(1)
	b = <-requests
	awaitWakers(t, s) // otherwise the waker could take the freed descriptor
	// The acceptor's temporary descriptor can take it too, so this may need several attempts.
	testutil.Eventually(t, "the reuse of a descriptor and slot", func() bool {
		second.reset()
		<-gone
		s.Post(0, Mail{Kind: MailRerun})
		<-tried // the loop has returned from the close, which closes the descriptor last
		second = dial(t, s.addr)
		second.ping(2)
		a, b = b, <-requests
		return a.fd == b.fd && a.c.Ref.Slot == b.c.Ref.Slot
	})
	if a.c.Ref == b.c.Ref {
		t.Fatal("both connections have the same ConnRef")
	}
	if !s.Post(0, responseTo(a.c.Ref, frameOf(1, 64), 0)) || !s.Post(0, Mail{Kind: MailRerun, Held: a.c}) {
		t.Fatal("the post was rejected")
	}
	<-tried
	second.ping(3) // fails if anything else arrives first
	if st := s.Stats(); st.ResponsesDropped != 1 {
		t.Errorf("%d responses dropped, want 1", st.ResponsesDropped)
	}
}

// Clients connect and disconnect while workers respond. Each response identifies its client.
func TestResponsesReachOnlyTheirOwnClient(t *testing.T) {
	onLoops(t, func(t *testing.T, n int) {
		work := make(chan Mail, 4096)
		h := &scripted{frame: func(c *Conn, f []byte) {
			c.BeginRequest()
			work <- responseTo(c.Ref, f, 1)
		}}
		s := startServer(t, h, loops(n))
		var workers, clients sync.WaitGroup
		for range 2 {
			workers.Go(func() {
				for m := range work {
					s.Post(int(m.Ref.Loop), m)
				}
			})
		}
		for k := range 8 {
			clients.Go(func() {
				rng := rand.New(rand.NewPCG(uint64(k), 1))
				for round := range 60 {
					c := dialQuiet(t, s.addr)
					tag := uint32(k*1000 + round)
					for range 20 {
						f := make([]byte, 8)
						binary.BigEndian.PutUint32(f, tag)
						c.send(appendFrame(nil, f))
					}
					for range rng.IntN(20) {
						if got := binary.BigEndian.Uint32(c.recv()); got != tag {
							t.Errorf("client %d got the response of client %d", tag, got)
							break
						}
					}
					c.reset()
				}
			})
		}
		clients.Wait()
		testutil.Eventually(t, "no request in flight", func() bool {
			st := s.Stats()
			return st.Connections == 0 && st.InFlight == 0 && st.Responses+st.ResponsesDropped == st.Frames
		})
		close(work)
		workers.Wait()
	})
}

func TestCloseWithResponsesInFlightDoesNotLeak(t *testing.T) {
	const conns, requests = 100, 100
	rounds := testutil.Scale(testutil.Rounds(8, 30), 200)
	if raceEnabled {
		rounds = 10
	}
	work := make(chan Mail, 1024)
	s := startServer(t, &scripted{frame: func(c *Conn, f []byte) {
		c.BeginRequest()
		work <- responseTo(c.Ref, f, 1)
	}}, loops(2))
	var worker sync.WaitGroup
	worker.Go(func() {
		for m := range work {
			s.Post(int(m.Ref.Loop), m)
		}
	})
	var burst []byte
	for i := range requests {
		burst = appendFrame(burst, frameOf(i, 128))
	}
	round := func() {
		open := make([]*client, conns)
		for i := range open {
			open[i] = dialQuiet(t, s.addr)
		}
		// A connection that is still being accepted is not counted, and would look like a leak.
		testutil.Eventually(t, "the connections to open", func() bool { return s.Stats().Connections == conns })
		for _, c := range open {
			c.send(burst)
		}
		for _, c := range open {
			c.reset()
		}
		// Wait for the closes only; responses may still be in flight.
		testutil.Eventually(t, "the connections to close", func() bool { return s.Stats().Connections == 0 })
	}
	base := func() (heap uint64, fds, goroutines int) {
		var st Stats
		defer func() {
			if t.Failed() {
				t.Logf("%+v", st)
			}
		}()
		testutil.Eventually(t, "all connections gone and all requests accounted for", func() bool {
			st = s.Stats()
			return st.Connections == 0 && st.InFlight == 0 && st.OutboundPending == 0 && st.GatheredBytes == 0 &&
				st.Responses+st.ResponsesDropped+st.MailDropped == st.Frames
		})
		runtime.GC()
		runtime.GC()
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return m.HeapAlloc, descriptors(t), runtime.NumGoroutine()
	}
	for range 5 {
		round()
	}
	heap0, fds0, goroutines0 := base()
	for range rounds {
		round()
	}
	heap1, fds1, goroutines1 := base()
	if heap1 > heap0+4<<20 || fds1 > fds0 || goroutines1 > goroutines0 {
		t.Errorf("heap %d -> %d, descriptors %d -> %d, goroutines %d -> %d", heap0, heap1, fds0, fds1, goroutines0, goroutines1)
	}
	close(work)
	worker.Wait()
}

func TestInvalidConnRefsDoNotResolve(t *testing.T) {
	l, c, _ := bareLoop(t, &scripted{})
	if l.Conn(ConnRef{}) != nil {
		t.Error("the zero ConnRef resolves to a connection")
	}
	if l.Conn(c.Ref) != c {
		t.Error("a valid ConnRef does not resolve")
	}
	for _, ref := range []ConnRef{{Loop: 1, Gen: 1}, {Slot: 9, Gen: 1}, {Gen: 2}} {
		if l.Conn(ref) != nil {
			t.Errorf("%v resolves to a connection", ref)
		}
	}
	old := c.Ref
	l.unregister(c)
	next := &Conn{loop: l, gc: new(bareConn)}
	l.register(next)
	if next.Ref.Slot != old.Slot || l.Conn(old) != nil || l.Conn(next.Ref) != next {
		t.Errorf("slot reuse: old %v, new %v", old, next.Ref)
	}
}
