package memnet

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func TestConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n Network
		server, client := n.Host("10.0.0.1"), n.Host("10.0.0.2")
		l, err := server.Listen("0.0.0.0:80")
		if err != nil {
			t.Fatal(err)
		}
		if _, err := server.Listen("0.0.0.0:80"); !errors.Is(err, syscall.EADDRINUSE) {
			t.Errorf("a second listener: %v", err)
		}
		ours, err := client.Dial(t.Context(), "10.0.0.1:80")
		if err != nil {
			t.Fatal(err)
		}
		theirs, _ := l.Accept()
		if got, want := theirs.RemoteAddr().String(), ours.LocalAddr().String(); got != want {
			t.Errorf("the server sees %s, not %s", got, want)
		}

		_ = ours.SetReadDeadline(time.Now().Add(time.Hour))
		if _, err := ours.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("a read past its deadline: %v", err)
		}
		_ = ours.SetReadDeadline(time.Time{})

		// What a process has written before its end still arrives, and nothing else does.
		_, _ = theirs.Write([]byte("before"))
		server.Close()
		_, _ = theirs.Write([]byte("after"))
		if got, err := io.ReadAll(ours); string(got) != "before" || err != nil {
			t.Errorf("read %q, %v", got, err)
		}
		if _, err := l.Accept(); !errors.Is(err, net.ErrClosed) {
			t.Errorf("Accept on a closed host: %v", err)
		}
		if _, err := client.Dial(t.Context(), "10.0.0.1:80"); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("Dial to a closed host: %v", err)
		}
		if _, err := n.Host("10.0.0.1").Listen("0.0.0.0:80"); err != nil {
			t.Errorf("the next process cannot listen: %v", err)
		}
	})
}

// connected returns a connection from 10.0.0.2 to 10.0.0.1.
func connected(t *testing.T, n *Network) (server, client *Host, theirs, ours net.Conn) {
	t.Helper()
	server = n.Host("10.0.0.1")
	client = n.Host("10.0.0.2")
	l, err := server.Listen("0.0.0.0:80")
	if err != nil {
		t.Fatal(err)
	}
	ours, err = client.Dial(t.Context(), "10.0.0.1:80")
	if err != nil {
		t.Fatal(err)
	}
	theirs, _ = l.Accept()
	return server, client, theirs, ours
}

// expectRead reads for a second.
func expectRead(t *testing.T, c net.Conn, want string, wantEnd bool) {
	t.Helper()
	_ = c.SetReadDeadline(time.Now().Add(time.Second))
	if got, err := io.ReadAll(c); string(got) != want || (err == nil) != wantEnd {
		t.Errorf("read %q, %v; want %q, and the end: %v", got, err, want, wantEnd)
	}
}

func dialError(h *Host) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_, err := h.Dial(ctx, "10.0.0.1:80")
	return err
}

func TestCutHoldsOneDirection(t *testing.T) {
	for reset, arrives := range map[bool]string{false: "response", true: ""} {
		synctest.Test(t, func(t *testing.T) {
			var n Network
			_, client, theirs, ours := connected(t, &n)
			n.Cut("10.0.0.1", "10.0.0.2")
			_, _ = ours.Write([]byte("request"))
			expectRead(t, theirs, "request", false)
			_, _ = theirs.Write([]byte("response"))
			_ = theirs.Close()
			expectRead(t, ours, "", false)
			if err := dialError(client); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("Dial across a cut: %v", err)
			}
			n.Heal(reset)
			expectRead(t, ours, arrives, true)
		})
	}
}

func TestFrozenMachineAcceptsButIsSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n Network
		_, client, theirs, ours := connected(t, &n)
		n.Freeze("10.0.0.1")
		if err := dialError(client); err != nil {
			t.Errorf("Dial to a frozen machine: %v", err)
		}
		_, _ = ours.Write([]byte("request"))
		expectRead(t, theirs, "", false)
		n.Heal(false)
		expectRead(t, theirs, "request", false)
	})
}

func TestPowerOffTellsNoPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n Network
		server, client, _, ours := connected(t, &n)
		server.PowerOff()
		if _, err := ours.Write([]byte("lost")); err != nil {
			t.Errorf("a write to a machine without power: %v", err)
		}
		if err := dialError(client); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Dial to a machine without power: %v", err)
		}
		n.Host("10.0.0.1")
		expectRead(t, ours, "", false)
		if _, err := ours.Write([]byte("reset")); !errors.Is(err, syscall.EPIPE) {
			t.Errorf("a write after its restart: %v", err)
		}
		expectRead(t, ours, "", true)
	})
}

func TestLatencyKeepsTheOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		latency := time.Second
		n := Network{Latency: func() time.Duration { return latency }}
		_, _, theirs, ours := connected(t, &n)
		began := time.Now()
		_, _ = ours.Write([]byte("slow "))
		latency = 0
		_, _ = ours.Write([]byte("fast"))
		_ = ours.Close()
		got, err := io.ReadAll(theirs)
		if string(got) != "slow fast" || err != nil || time.Since(began) != time.Second {
			t.Errorf("read %q, %v after %v", got, err, time.Since(began))
		}
	})
}

func TestBreakLosesWrittenBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := Network{Latency: func() time.Duration { return time.Millisecond }}
		_, client, theirs, ours := connected(t, &n)
		began := time.Now()
		_, _ = theirs.Write([]byte("on its way"))
		client.Break(time.Second, time.Minute)
		if _, err := theirs.Write([]byte("later")); err != nil {
			t.Errorf("a write after the break: %v", err)
		}
		expectReset := func(c net.Conn, after time.Duration) {
			got, err := io.ReadAll(c)
			if len(got) > 0 || !errors.Is(err, syscall.ECONNRESET) || time.Since(began) != after {
				t.Errorf("read %q, %v after %v", got, err, time.Since(began))
			}
			_ = c.Close()
		}
		expectReset(ours, time.Second)
		expectReset(theirs, time.Minute)
		if err := dialError(client); err != nil {
			t.Errorf("Dial after the break: %v", err)
		}
	})
}
