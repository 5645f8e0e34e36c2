package netio

import (
	"bytes"
	"errors"
	"io"
	"net"
	"syscall"
	"testing"
	"time"
)

func TestOutgoingConnectionIsResetUnlessClosedInOrder(t *testing.T) {
	for want, end := range map[error]func(*Conn, error){io.EOF: (*Conn).CloseAfterIteration, syscall.ECONNRESET: (*Conn).Abandon} {
		served := make(chan struct{})
		s := startServer(t, &scripted{frame: func(c *Conn, f []byte) {
			if c.Listener == Outgoing {
				end(c, ErrShutdown)
			} else {
				c.Out = appendFrame(c.Out, f)
				close(served)
			}
		}}, loops(1))
		dial(t, s.addr).ping(1) // Connect needs a loop that has had a connection
		<-served                // the race detector cannot tell that from the response
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer listener.Close()
		if err := s.Loop(0).Connect(t.Context(), Destination{Addr: listener.Addr().String()}); err != nil {
			t.Fatal(err)
		}
		peer, err := listener.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer peer.Close()
		_ = peer.SetDeadline(time.Now().Add(testTimeout))
		_, _ = peer.Write(appendFrame(nil, make([]byte, 16))) // the read fails as well
		if _, err := peer.Read(make([]byte, 1)); !errors.Is(err, want) {
			t.Errorf("the peer reads %v, want %v", err, want)
		}
	}
}

// A client sends its last requests and exits while the loop is busy with an earlier one.
func TestRequestsBeforeAResetAreServed(t *testing.T) {
	for _, vectored := range []bool{false, true} {
		busy := make(chan struct{})
		gone := make(chan struct{})
		served := make(chan int)
		frames := 0
		s := startServer(t, &scripted{
			frame: func(c *Conn, frame []byte) {
				frames++
				if frames == 1 {
					close(busy)
					<-gone
				}
				c.Out = appendFrame(c.Out, frame)
				if vectored {
					writeParts(c, [][]byte{appendFrame(nil, frame)})
				}
			},
			closed: func(*Conn, error) { served <- frames },
		}, nil)
		request := appendFrame(nil, frameOf(1, 64))
		c := dial(t, s.addr)
		c.send(request)
		<-busy
		c.send(bytes.Repeat(request, 3))
		c.reset()
		close(gone)
		if n := <-served; n != 4 {
			t.Errorf("vectored=%v: %d of 4 requests were served", vectored, n)
		}
	}
}

// gnet learns of the reset by itself here, from its buffered output or from epoll.
func TestRequestsBeforeAResetAreServedOnAStalledConnection(t *testing.T) {
	for name, stall := range map[string]func(*Conn){
		"backed up": func(c *Conn) {
			for c.OutboundBuffered() == 0 {
				writeParts(c, [][]byte{make([]byte, 1<<20)})
			}
		},
		"paused": func(c *Conn) { c.PauseReading(time.Hour, SlowedByQuota) },
	} {
		busy := make(chan struct{})
		gone := make(chan struct{})
		served := make(chan int)
		frames := 0
		s := startServer(t, &scripted{
			frame: func(c *Conn, frame []byte) {
				frames++
				if frames == 1 {
					stall(c)
					close(busy)
					<-gone
				}
				c.Out = appendFrame(c.Out, frame)
			},
			closed: func(*Conn, error) { served <- frames },
		}, nil)
		request := appendFrame(nil, frameOf(1, 64))
		c := dial(t, s.addr)
		c.send(request)
		<-busy
		c.send(bytes.Repeat(request, 3))
		c.reset()
		close(gone)
		if n := <-served; n != 4 {
			t.Errorf("%s: %d of 4 requests were served", name, n)
		}
	}
}
