package client

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"peregrine/wire"
)

// listen returns a loopback listener. It accepts nothing by itself; the kernel completes the dials.
func listen(t *testing.T) net.Listener {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	return listener
}

func accept(t *testing.T, listener net.Listener) net.Conn {
	t.Helper()
	socket, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	return socket
}

func newTestPool(t *testing.T, options PoolOptions) *Pool {
	p := NewPool(options)
	t.Cleanup(p.Close)
	return p
}

func mustGet(t *testing.T, p *Pool, listener net.Listener) *Client {
	t.Helper()
	conn, err := p.Get(t.Context(), listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	return conn
}

func TestPoolDialsOncePerAddress(t *testing.T) {
	listener := listen(t)
	p := newTestPool(t, PoolOptions{})
	conns := make([]*Client, 20)
	var burst sync.WaitGroup
	for i := range conns {
		burst.Go(func() { conns[i], _ = p.Get(t.Context(), listener.Addr().String()) })
	}
	burst.Wait()
	for i, conn := range conns {
		if conn == nil || conn != conns[0] {
			t.Fatalf("caller %d got %p, and the first one %p", i, conn, conns[0])
		}
	}

	go serve(NewConn(accept(t, listener), wire.EncodingJSON), echoOf)
	_, err := conns[0].Do(t.Context(), heartbeat)
	wantError(t, err, nil)
}

func TestPoolReplacesAFailedConnectionUnlessToldNotTo(t *testing.T) {
	for _, noRedial := range []bool{false, true} {
		listener := listen(t)
		p := newTestPool(t, PoolOptions{NoRedial: noRedial})
		first := mustGet(t, p, listener)
		accept(t, listener).Close()
		<-first.Done()
		if kept := mustGet(t, p, listener) == first; kept != noRedial {
			t.Errorf("NoRedial %v: kept the failed connection: %v", noRedial, kept)
		}

		p.Close()
		if !isOpen(mustGet(t, p, listener)) {
			t.Errorf("NoRedial %v: no new connection after Close", noRedial)
		}
	}
}

func TestPoolRepeatsAFailedDialUnlessToldNotTo(t *testing.T) {
	for _, noRedial := range []bool{false, true} {
		dials := 0
		p := newTestPool(t, PoolOptions{NoRedial: noRedial, Security: Security{TLS: func() *tls.Config {
			dials++
			return &tls.Config{}
		}}})
		for range 2 {
			if _, err := p.Get(t.Context(), "no port"); err == nil {
				t.Fatal("connected to an invalid address")
			}
		}
		if repeated := dials == 2; repeated == noRedial {
			t.Errorf("NoRedial %v: %d dials", noRedial, dials)
		}
	}
}

func TestPoolRetainsOnlyTheListedAddresses(t *testing.T) {
	listed, other := listen(t), listen(t)
	p := newTestPool(t, PoolOptions{})
	kept, dropped := mustGet(t, p, listed), mustGet(t, p, other)
	p.Retain([]string{listed.Addr().String()})
	if !isOpen(kept) || isOpen(dropped) || mustGet(t, p, listed) != kept {
		t.Errorf("the listed connection is open: %v, the other: %v", isOpen(kept), isOpen(dropped))
	}
}

// The server never responds to the TLS handshake, so a dial lasts until its time is up.
func TestPoolBoundsDialsAndWaits(t *testing.T) {
	listener := listen(t)
	addr := listener.Addr().String()
	secure := Security{TLS: func() *tls.Config { return &tls.Config{} }}
	p := newTestPool(t, PoolOptions{Security: secure, Timeout: time.Hour})
	first, giveUp := context.WithCancel(t.Context())
	failed := make(chan error)
	go func() {
		_, err := p.Get(first, addr)
		failed <- err
	}()
	accept(t, listener)

	second, cancel := context.WithTimeout(t.Context(), time.Millisecond)
	defer cancel()
	_, err := p.Get(second, addr)
	wantError(t, err, context.DeadlineExceeded)
	giveUp()
	wantError(t, <-failed, context.Canceled)

	_, err = newTestPool(t, PoolOptions{Security: secure, Timeout: time.Millisecond}).Get(t.Context(), addr)
	if timeout, ok := err.(net.Error); !ok || !timeout.Timeout() {
		t.Errorf("got %v, want a timeout", err)
	}
}

func TestPoolClosesAConnectionThatWasDroppedDuringItsDial(t *testing.T) {
	listener := listen(t)
	addr := listener.Addr().String()
	p := newTestPool(t, PoolOptions{})
	server := p.server(addr)
	p.Close()
	_, err := p.dial(t.Context(), addr, server)
	wantError(t, err, net.ErrClosed)
	_, err = NewConn(accept(t, listener), wire.EncodingJSON).ReadCommand(time.Minute)
	wantError(t, err, io.EOF)
}
