package netio

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

func TestConnReportsItsListener(t *testing.T) {
	// The handler responds with the listener index and the client's port.
	port := freePort(t)
	h := &scripted{frame: func(c *Conn, _ []byte) {
		c.Out = appendFrame(c.Out, []byte{byte(c.Listener), byte(c.Remote.Port() >> 8), byte(c.Remote.Port()), 0})
	}}
	onLoops(t, func(t *testing.T, n int) {
		s := startServer(t, h, func(o *Options) {
			o.Addrs = []string{"127.0.0.1:0", port, "0.0.0.0:0", "127.0.0.1:0"}
			o.EventLoops = n
		})
		for range 3 {
			for i, addr := range s.Addrs() {
				c := dial(t, fmt.Sprintf("127.0.0.1:%d", addr.Port()))
				c.send(appendFrame(nil, frameOf(1, 8)))
				me := c.LocalAddr().(*net.TCPAddr).Port
				if got := c.recv(); int(got[0]) != i || int(got[1])<<8|int(got[2]) != me {
					t.Errorf("listener %d reported as %d, port %d as %v", i, got[0], me, got[1:3])
				}
			}
		}
	})
}

func TestAddressErrorsNameTheAddress(t *testing.T) {
	held, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer held.Close()
	taken := held.Addr().String()
	for _, c := range []struct {
		addrs    []string
		wantText string
	}{
		{[]string{"127.0.0.1:0", taken}, "cannot listen on " + taken + ": address already in use"},
		{[]string{"192.0.2.1:0"}, "cannot listen on 192.0.2.1:0: this machine has no such address"},
		{[]string{"127.0.0.1:99999"}, "127.0.0.1:99999"},
		{[]string{"nonsense"}, "nonsense"},
	} {
		s, err := New(Options{Addrs: c.addrs, EventLoops: 1, Handler: &scripted{}})
		if err != nil {
			t.Fatal(err)
		}
		err = s.Start(context.Background())
		if err == nil || !strings.Contains(err.Error(), c.wantText) || strings.Contains(err.Error(), "\n") {
			t.Errorf("%v: %v, want one line with %q", c.addrs, err, c.wantText)
		}
		s.Shutdown(0, nil) // allowed, and does not hang
	}
	_ = held.Close()
	s, err := New(Options{Addrs: []string{taken, taken}, EventLoops: 1, Handler: &scripted{}})
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Start(context.Background()); !errors.Is(err, ErrPortInUse) || !strings.Contains(err.Error(), "our own") {
		t.Errorf("the same address twice: %v", err)
	}
}

func TestOptionsAreChecked(t *testing.T) {
	for _, o := range []Options{
		{EventLoops: 1, Handler: &scripted{}},
		{Addrs: []string{"127.0.0.1:0"}, EventLoops: 1},
		{Addrs: []string{"127.0.0.1:0"}, Handler: &scripted{}},
		{Addrs: []string{"127.0.0.1:0"}, Handler: &scripted{}, EventLoops: eventLoopsMax + 1},
	} {
		if _, err := New(o); err == nil {
			t.Errorf("%+v was accepted", o)
		}
	}
}

// Shutdown completes requests in flight and rejects new clients. The port is reusable immediately.
func TestShutdownDrainsAndThePortIsFreeAgain(t *testing.T) {
	onLoops(t, func(t *testing.T, n int) {
		work := make(chan Mail, 1)
		h := &scripted{frame: func(c *Conn, f []byte) {
			c.BeginRequest()
			work <- responseTo(c.Ref, f, 1)
		}}
		s := startServer(t, h, loops(n))
		c := dial(t, s.addr)
		c.send(appendFrame(nil, frameOf(1, 4<<20)))
		m := <-work
		end := make(chan struct{})
		go func() {
			s.Shutdown(testTimeout, func() bool { return s.Stats().InFlight == 0 })
			close(end)
		}()
		testutil.Eventually(t, "shutdown to begin", s.stopping.Load)
		late := dial(t, s.addr)
		late.expectClosed()
		select {
		case <-end:
			t.Fatal("ended with a request in flight")
		default:
		}
		if !s.Post(int(m.Ref.Loop), m) {
			t.Fatal("the response was rejected during the drain")
		}
		c.expect(frameOf(1, 4<<20))
		<-end
		c.expectClosed()
		if s.Err() != nil {
			t.Errorf("Err after Shutdown: %v", s.Err())
		}
		again := startServer(t, &scripted{}, func(o *Options) { o.Addrs = []string{s.addr} })
		dial(t, again.addr).ping(2)
	})
}

func TestShutdownGivesUpAtTheDeadline(t *testing.T) {
	var closed atomic.Int64
	s := startServer(t, &scripted{closed: func(_ *Conn, r error) {
		if r == ErrShutdown {
			closed.Add(1)
		}
	}}, nil)
	c := dial(t, s.addr)
	c.ping(1)
	start := time.Now()
	s.Shutdown(100*time.Millisecond, func() bool { return false })
	if took := time.Since(start); took < 100*time.Millisecond { // one that did not give up would never return
		t.Errorf("took %v", took)
	}
	if closed.Load() != 1 {
		t.Error("Handler.Closed was not called")
	}
}

// IterationWritten waits for the client to receive its response, so it times out if called before
// the write.
func TestIterationWrittenFollowsWrite(t *testing.T) {
	received := make(chan struct{})
	armed := atomic.Bool{}
	h := &scripted{frame: func(c *Conn, f []byte) { // armed on the loop, so earlier iterations do not see it
		c.Out = appendFrame(c.Out, f)
		armed.Store(bytes.Equal(f, frameOf(2, 16)))
	}}
	h.iterationWritten = func(l *Loop) {
		if !armed.CompareAndSwap(true, false) {
			return
		}
		select {
		case <-received:
		case <-time.After(10 * time.Second):
			t.Error("IterationWritten ran before the response was written")
		}
	}
	s := startServer(t, h, nil)
	c := dial(t, s.addr)
	c.ping(1)
	c.send(appendFrame(nil, frameOf(2, 16)))
	c.expect(frameOf(2, 16))
	close(received)
	testutil.Eventually(t, "IterationWritten to run", func() bool { return !armed.Load() })
}

func TestWildcardListensOnEveryFamily(t *testing.T) {
	hosts := []string{"127.0.0.1"}
	if ln, err := net.Listen("tcp6", "[::1]:0"); err == nil { // otherwise this tests the fallback
		ln.Close()
		hosts = append(hosts, "[::1]")
	}
	s := startServer(t, &scripted{}, func(o *Options) { o.Addrs = []string{"0.0.0.0:0", "[::]:0"} })
	for _, addr := range s.Addrs() {
		for _, host := range hosts {
			dial(t, fmt.Sprintf("%s:%d", host, addr.Port())).ping(1)
		}
		if err := ProbeAddrs([]string{addr.String()}); !errors.Is(err, ErrPortInUse) {
			t.Errorf("probing %v: %v", addr, err)
		}
	}
}

func TestProbeAcceptsNoConnection(t *testing.T) {
	addr := strings.Replace(freePort(t), "127.0.0.1", "127.0.0.77", 1) // no other test listens there
	var done atomic.Bool
	go func() {
		defer done.Store(true)
		for range 2000 {
			_ = ProbeAddrs([]string{addr})
		}
	}()
	for !done.Load() {
		if _, err := net.Dial("tcp", addr); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Fatalf("dial: %v", err)
		}
	}
}

func TestStuckLoopIsNoticedAndAbandoned(t *testing.T) {
	release := make(chan struct{})
	defer close(release)
	s := startServer(t, &scripted{frame: func(*Conn, []byte) { <-release }}, func(o *Options) { o.Limits.SweepInterval = time.Millisecond })
	dial(t, s.addr).send(requestOfSize(1))
	testutil.Eventually(t, "the stall to show", func() bool { return s.StuckFor() > 200*time.Millisecond })
	if s.Shutdown(0, nil) {
		t.Error("Shutdown reported success")
	}
}
