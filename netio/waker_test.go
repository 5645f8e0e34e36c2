package netio

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/panjf2000/gnet/v2"

	"peregrine/internal/testutil"
)

// wakerOf returns the loop's waker, or nil if the loop uses Execute.
func wakerOf(l *Loop) *waker {
	l.mail.mu.Lock()
	defer l.mail.mu.Unlock()
	w, _ := l.mail.notifier.(*waker)
	return w
}

// awaitWakers waits until every loop has a waker.
func awaitWakers(t testing.TB, s *testServer) {
	t.Helper()
	for _, l := range s.loops {
		testutil.Eventually(t, "the waker of each loop", func() bool { return wakerOf(l) != nil })
	}
}

// waitingHandler signals the waiter in each mail's Held.
func waitingHandler(refs chan ConnRef) *scripted {
	return &scripted{
		opened: func(c *Conn) { refs <- c.Ref },
		mail:   func(_ *Loop, m Mail) { m.Held.(*waiter).got <- struct{}{} },
	}
}

type waiter struct{ got chan struct{} }

// descriptors returns the number of open file descriptors.
func descriptors(t testing.TB) int {
	t.Helper()
	list, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		t.Fatal(err)
	}
	return len(list)
}

// The waker is exempt from callbacks, statistics, the idle timeout and the connection limit.
func TestWakerIsNotAClient(t *testing.T) {
	onLoops(t, func(t *testing.T, n int) {
		var opened, closed atomic.Int64
		s := startServer(t, &scripted{
			opened: func(*Conn) { opened.Add(1) },
			closed: func(*Conn, error) { closed.Add(1) },
		}, func(o *Options) {
			o.EventLoops = n
			o.Limits.Connections = n
			o.Limits.IdleTimeout = 50 * time.Millisecond
			o.Limits.SweepInterval = 10 * time.Millisecond
		})
		var clients []*client
		for range n {
			clients = append(clients, dial(t, s.addr))
		}
		awaitWakers(t, s)
		for _, c := range clients {
			c.expectClosed() // idle
		}
		testutil.Eventually(t, "the idle clients to close", func() bool { return closed.Load() == int64(n) })
		for range n { // wakers do not count against the limit
			clients = append(clients, dial(t, s.addr))
		}
		testutil.Eventually(t, "the new clients to connect", func() bool { return opened.Load() == int64(2*n) })
		awaitWakers(t, s)
		if st := s.Stats(); st.Accepted != uint64(2*n) || st.Rejected != 0 || st.Frames != 0 || st.BytesIn != 0 {
			t.Errorf("stats %+v", st)
		}
		s.Shutdown(0, nil)
		st := s.Stats()
		sum := uint64(0)
		for _, v := range st.Closed {
			sum += v
		}
		if closed.Load() != int64(2*n) || st.Connections != 0 || sum != uint64(2*n) {
			t.Errorf("%d closed, stats %+v", closed.Load(), st)
		}
		if strings.Contains(s.log.String(), "level=WARN") && strings.Contains(s.log.String(), "waker") {
			t.Errorf("unexpected warning: %s", s.log)
		}
	})
}

func TestWakeUpAllocatesNothing(t *testing.T) {
	onLoops(t, func(t *testing.T, n int) {
		rounds := testutil.Rounds(8_000, 20_000)
		if raceEnabled {
			rounds = 1000
		}
		refs := make(chan ConnRef, 16)
		s := startServer(t, waitingHandler(refs), loops(n))
		dialAll(t, s, refs)
		awaitWakers(t, s)
		w := &waiter{make(chan struct{}, 1)}
		run := func(rounds int) uint64 {
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			for i := range rounds {
				if !s.Post(i%n, Mail{Kind: MailRerun, Held: w}) {
					t.Fatal("a post was rejected")
				}
				<-w.got
			}
			runtime.ReadMemStats(&after)
			return after.Mallocs - before.Mallocs
		}
		run(rounds / 10)
		mallocs := run(rounds)
		t.Logf("%d allocations for %d wake-ups", mallocs, rounds)
		if mallocs > uint64(rounds/100) && !raceEnabled { // the ticker and the test runtime allocate a little
			t.Errorf("%d allocations for %d wake-ups", mallocs, rounds)
		}
	})
}

// countingNotifier counts the wake-ups of a loop.
type countingNotifier struct {
	notifier
	count atomic.Int64
}

func (n *countingNotifier) notify() {
	n.count.Add(1)
	n.notifier.notify()
}

// Mail that a frame causes is delivered before the loop sleeps, without a wake-up. A chain of mail
// that is too long for that continues after one.
func TestLoopNeedsNoWakeUpForItsOwnMail(t *testing.T) {
	var server atomic.Pointer[testServer] // the loop that reads it starts before it is set
	post := func(ref ConnRef, left int64) { server.Load().Post(0, Mail{Kind: MailRerun, Ref: ref, Pos: left}) }
	s := startServer(t, &scripted{
		frame: func(c *Conn, frame []byte) { post(c.Ref, int64(frame[0])) },
		mail: func(l *Loop, m Mail) {
			if m.Pos > 1 {
				post(m.Ref, m.Pos-1)
				return
			}
			c := l.Conn(m.Ref)
			c.Out = append(c.Out, 'x')
		},
	}, func(o *Options) {
		o.EventLoops = 1
		o.Limits.SweepInterval = time.Hour // a sweep would make up for a lost wake-up
	})
	server.Store(s)
	conn, err := net.Dial("tcp", s.Addrs()[0].String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	awaitWakers(t, s)
	b := &s.loops[0].mail
	b.mu.Lock()
	wakeUps := &countingNotifier{notifier: b.notifier}
	b.notifier = wakeUps
	b.mu.Unlock()
	for _, c := range []struct{ mails, wakeUps int }{{1, 0}, {attendedDrainsMax, 0}, {attendedDrainsMax + 1, 1}} {
		_ = conn.SetDeadline(time.Now().Add(20 * time.Second))
		_, _ = conn.Write([]byte{0, 0, 0, 4, byte(c.mails), 0, 0, 0})
		if _, err := conn.Read(make([]byte, 1)); err != nil {
			t.Fatal(err)
		}
		if got := wakeUps.count.Swap(0); got != int64(c.wakeUps) {
			t.Errorf("%d wake-ups for %d mails, want %d", got, c.mails, c.wakeUps)
		}
	}
}

// No wake-up is lost if a waker fails during posts.
func TestBrokenWakerFallsBackToExecute(t *testing.T) {
	onLoops(t, func(t *testing.T, n int) {
		refs := make(chan ConnRef, 16)
		h := waitingHandler(refs)
		callMail := h.mail
		h.mail = func(l *Loop, m Mail) {
			if w, ok := m.Held.(*waker); ok {
				_ = l.el.Close(w.gc)
				return
			}
			callMail(l, m)
		}
		s := startServer(t, h, loops(n))
		dialAll(t, s, refs)
		awaitWakers(t, s)
		var posted atomic.Int64
		var stop atomic.Bool
		var wg sync.WaitGroup
		for p := range 4 {
			wg.Go(func() {
				w := &waiter{make(chan struct{}, 1)}
				for i := p; !stop.Load(); i++ {
					if !s.Post(i%n, Mail{Kind: MailRerun, Held: w}) {
						t.Error("a post was rejected")
						return
					}
					<-w.got
					posted.Add(1)
				}
			})
		}
		for _, l := range s.loops {
			seen := posted.Load()
			testutil.Eventually(t, "posts", func() bool { return posted.Load() > seen+100 })
			s.Post(l.Index, Mail{Kind: MailRerun, Held: wakerOf(l)})
			testutil.Eventually(t, "the fallback to Execute", func() bool { return wakerOf(l) == nil })
		}
		seen := posted.Load()
		testutil.Eventually(t, "posts", func() bool { return posted.Load() > seen+1000 })
		stop.Store(true)
		wg.Wait()
		if strings.Count(s.log.String(), "waker is not available") != 1 {
			t.Errorf("want one line about it: %s", s.log)
		}
	})
}

// rejectingLoop is a gnet loop on which Enroll fails and Execute works.
type rejectingLoop struct {
	gnet.EventLoop
	err    error                  // returned by Enroll
	result *gnet.RegisteredResult // if nil, no result is sent
}

func (r rejectingLoop) Enroll(_ context.Context, c net.Conn) (<-chan gnet.RegisteredResult, error) {
	if r.err != nil {
		return nil, r.err
	}
	_ = c.Close() // as gnet does
	results := make(chan gnet.RegisteredResult, 1)
	if r.result != nil {
		results <- *r.result
		close(results)
	}
	return results, nil
}

func (r rejectingLoop) Execute(ctx context.Context, run gnet.Runnable) error { return run.Run(ctx) }

func TestLoopWithoutAWakerIsWokenByExecute(t *testing.T) {
	for name, el := range map[string]rejectingLoop{
		"rejected":     {err: errors.New("no")},
		"failed":       {result: &gnet.RegisteredResult{Err: errors.New("no")}},
		"never opened": {result: &gnet.RegisteredResult{}},
		"no result":    {},
	} {
		t.Run(name, func(t *testing.T) {
			log := new(testutil.Log)
			mails := 0
			l, _, _ := bareLoop(t, &scripted{mail: func(*Loop, Mail) { mails++ }})
			s := l.srv
			s.log = slog.New(slog.NewTextHandler(log, nil))
			before := descriptors(t)
			claimed, enrolled := s.claim(el)
			if claimed != l || enrolled == nil {
				t.Fatal("the loop was not claimed")
			}
			l.enroll(enrolled)
			if el.result == nil && el.err == nil {
				close(s.done) // simulates the engine stopping
			}
			<-l.enrolled
			if got := descriptors(t); got != before {
				t.Errorf("%d descriptors, %d before", got, before)
			}
			if !s.Post(0, Mail{Kind: MailRerun}) || mails != 1 {
				t.Errorf("%d mails arrived", mails)
			}
			if again, enrolled := s.claim(el); again != l || enrolled != nil {
				t.Error("a second waker was requested")
			}
			lines := 1
			if name == "no result" {
				lines = 0 // not logged during shutdown
			}
			if strings.Count(log.String(), "waker is not available") != lines {
				t.Errorf("want %d lines about it: %s", lines, log)
			}
		})
	}
}

func TestWakersDoNotLeakDescriptors(t *testing.T) {
	onLoops(t, func(t *testing.T, n int) {
		round := func(i int) {
			refs := make(chan ConnRef, 16)
			s := startServer(t, &scripted{opened: func(c *Conn) { refs <- c.Ref }}, loops(n))
			for range n {
				c := dialQuiet(t, s.addr)
				defer c.reset()
				<-refs
			}
			if i%2 == 0 { // odd rounds shut down while wakers are enrolling
				awaitWakers(t, s)
			}
			s.Shutdown(0, nil)
		}
		round(0)
		before := descriptors(t)
		for i := range 20 {
			round(i)
		}
		testutil.Eventually(t, "descriptors closed", func() bool { return descriptors(t) <= before })
	})
}

// slowNotifier blocks in notify until released.
type slowNotifier struct {
	enter, leave chan struct{}
	notified     atomic.Bool
}

func (b *slowNotifier) notify() {
	close(b.enter)
	<-b.leave
	b.notified.Store(true)
}

func TestCloseMailboxesWaitsForWakeUp(t *testing.T) {
	l, _, _ := bareLoop(t, &scripted{})
	b := &slowNotifier{enter: make(chan struct{}), leave: make(chan struct{})}
	l.mail.notifier = b
	posted, mailboxesClosed := make(chan bool), make(chan struct{})
	go func() { posted <- l.srv.Post(0, Mail{Kind: MailRerun}) }()
	<-b.enter
	go func() {
		l.srv.closeMailboxes()
		if !b.notified.Load() {
			t.Error("closeMailboxes returned during a wake-up")
		}
		close(mailboxesClosed)
	}()
	testutil.Eventually(t, "the mailbox to close", l.mail.isEnded)
	if l.srv.Post(0, Mail{Kind: MailRerun}) {
		t.Error("a post after the close was accepted")
	}
	l.signal(controlWatch)
	close(b.leave)
	<-mailboxesClosed
	if !<-posted {
		t.Error("a post before the close was rejected")
	}
}

// Posts that race with shutdown must not write to reused descriptors.
func TestNoWakeUpAfterShutdown(t *testing.T) {
	onLoops(t, func(t *testing.T, n int) {
		for round := range testutil.Rounds(2, 10) {
			refs := make(chan ConnRef, 16)
			s := startServer(t, &scripted{opened: func(c *Conn) { refs <- c.Ref }}, loops(n))
			dialAll(t, s, refs)
			if round%2 == 0 { // odd rounds may still use Execute
				awaitWakers(t, s)
			}
			var stop atomic.Bool
			var after atomic.Int64
			var wg sync.WaitGroup
			for p := range 4 {
				wg.Go(func() {
					for i := p; !stop.Load(); i++ {
						s.Post(i%n, Mail{Kind: MailRerun})
						s.loops[i%n].signal(controlWatch)
						after.Add(1)
					}
				})
			}
			testutil.Eventually(t, "posts", func() bool { return after.Load() > 100 })
			s.Shutdown(0, nil)
			var mine []*os.File // reuse the server's descriptor numbers
			for range 16 + 4*n {
				r, w, err := os.Pipe()
				if err != nil {
					t.Fatal(err)
				}
				mine = append(mine, r, w)
			}
			seen := after.Load()
			testutil.Eventually(t, "posts after shutdown", func() bool { return after.Load() > seen+1000 })
			stop.Store(true)
			wg.Wait()
			for i := 0; i < len(mine); i += 2 {
				_ = mine[i+1].Close()
				if k, _ := mine[i].Read(make([]byte, 64)); k > 0 {
					t.Errorf("%d stray bytes in an unrelated pipe", k)
				}
				_ = mine[i].Close()
			}
		}
	})
}

// BenchmarkWakeUp measures the time from a post to a sleeping loop until the handler receives it.
func BenchmarkWakeUp(b *testing.B) {
	for _, way := range []string{"waker", "execute"} {
		b.Run(way, func(b *testing.B) {
			handled := make(chan time.Time, 1)
			s := startServer(b, &scripted{mail: func(*Loop, Mail) { handled <- time.Now() }}, nil)
			dial(b, s.addr).ping(1)
			awaitWakers(b, s)
			if way == "execute" {
				s.loops[0].mail.mu.Lock()
				s.loops[0].mail.notifier = s.loops[0]
				s.loops[0].mail.mu.Unlock()
			}
			took := make([]time.Duration, 0, b.N)
			b.ReportAllocs()
			for b.Loop() {
				start := time.Now()
				if !s.Post(0, Mail{Kind: MailRerun}) {
					b.Fatal("a post was rejected")
				}
				took = append(took, (<-handled).Sub(start))
			}
			slices.Sort(took)
			b.ReportMetric(float64(took[len(took)/2]), "p50-ns")
			b.ReportMetric(float64(took[len(took)*99/100]), "p99-ns")
		})
	}
}
