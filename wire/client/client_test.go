package client

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/wire"
)

var heartbeat = Request{Code: wire.RequestHeartBeat}

// withPipe runs test once per encoding, in virtual time, on the two ends of an unbuffered pipe.
func withPipe(t *testing.T, test func(t *testing.T, conn, server *Conn)) {
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		t.Run(enc.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a, b := net.Pipe()
				defer a.Close()
				defer b.Close()
				test(t, NewConn(a, enc), NewConn(b, enc))
			})
		})
	}
}

func wantError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("got error %v, want %v", got, want)
	}
}

func mustRead(t *testing.T, c *Conn) *wire.Command {
	t.Helper()
	cmd, err := c.ReadCommand(time.Minute)
	if err != nil || cmd.Encoding != c.Encoding {
		t.Fatalf("read %+v, %v", cmd, err)
	}
	return cmd
}

func echoOf(request *wire.Command) []byte {
	return wire.AppendResponse(nil, request.Encoding, request.Opaque, wire.ResponseSuccess, "", nil, request.Body)
}

// serve writes respond(request) for each request until the connection closes.
func serve(server *Conn, respond func(*wire.Command) []byte) {
	for {
		request, err := server.ReadCommand(0)
		if err != nil || server.WriteRaw(respond(request), 0) != nil {
			return
		}
	}
}

func TestResponsesAreMatchedByOpaque(t *testing.T) {
	withPipe(t, func(t *testing.T, conn, server *Conn) {
		c := New(conn, Options{})
		defer c.Close()
		var calls sync.WaitGroup
		var frames [][]byte
		for i := range 50 {
			calls.Go(func() {
				body := bytes.Repeat([]byte{byte(i)}, i*2000)
				response, err := c.Call(t.Context(), wire.RequestHeartBeat, nil, body)
				<-c.Done() // later responses must not overwrite this one
				if err != nil || !bytes.Equal(response.Body, body) {
					t.Errorf("call %d: wrong body or error %v", i, err)
				}
			})
		}
		for range 50 {
			frame := echoOf(mustRead(t, server))
			frames = append(frames, frame, frame) // duplicates are ignored
		}
		slices.Reverse(frames)
		wantError(t, server.WriteRaw(slices.Concat(frames...), 0), nil)
		server.Close()
		calls.Wait()
	})
}

func TestAbandonedRequestsLeaveClientUsable(t *testing.T) {
	withPipe(t, func(t *testing.T, conn, server *Conn) {
		c := New(conn, Options{})
		defer c.Close()
		for range 2 { // the first blocks in the write, the second waits for the writer
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err := c.Do(ctx, heartbeat)
			cancel()
			wantError(t, err, context.DeadlineExceeded)
		}
		_, err := c.Call(t.Context(), wire.RequestHeartBeat, nil, make([]byte, wire.MaxFrameSize))
		wantError(t, err, ErrRequestTooLarge)
		go serve(server, echoOf)
		response, err := c.Call(t.Context(), wire.RequestHeartBeat, nil, []byte("last"))
		if err != nil || string(response.Body) != "last" || len(c.pending) != 0 {
			t.Errorf("got %+v, %v with %d requests pending", response, err, len(c.pending))
		}
	})
}

func TestContextDeadlineOverridesTimeout(t *testing.T) {
	withPipe(t, func(t *testing.T, conn, server *Conn) {
		c := New(conn, Options{})
		defer c.Close()
		go func() { _, _ = io.Copy(io.Discard, server.NetConn()) }()
		start := time.Now()
		long, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		for _, ctx := range []context.Context{long, t.Context()} {
			_, err := c.Do(ctx, heartbeat)
			wantError(t, err, context.DeadlineExceeded)
		}
		if got, want := time.Since(start), time.Hour+DefaultTimeout; got != want {
			t.Errorf("took %v, want %v", got, want)
		}
	})
}

func TestConnectionFailureFailsRequests(t *testing.T) {
	for cause, inject := range map[error]func(c *Client, server *Conn){
		net.ErrClosed:          func(c *Client, _ *Conn) { c.Close() },
		io.EOF:                 func(_ *Client, s *Conn) { _, _ = s.ReadCommand(0); s.Close() },
		os.ErrDeadlineExceeded: func(*Client, *Conn) {}, // the server never reads
		wire.ErrFrameLength:    func(_ *Client, s *Conn) { _ = s.WriteRaw([]byte("HTTP/1.1 400"), 0) },
		wire.ErrEncoding:       func(_ *Client, s *Conn) { _ = s.WriteRaw([]byte{0, 0, 0, 4, 9, 0, 0, 0}, 0) },
	} {
		withPipe(t, func(t *testing.T, conn, server *Conn) {
			c := New(conn, Options{})
			defer c.Close()
			time.AfterFunc(time.Second, func() { inject(c, server) })
			ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
			defer cancel()
			_, err := c.Do(ctx, heartbeat)
			wantError(t, err, net.ErrClosed)
			wantError(t, err, cause)
			wantError(t, c.Oneway(ctx, heartbeat), cause)
		})
	}
}

func TestHandlerServesServerRequests(t *testing.T) {
	withPipe(t, func(t *testing.T, conn, server *Conn) {
		c := New(conn, Options{Handler: func(c *Client, request *wire.Command) wire.Reply {
			if request.IsOneway() {
				wantError(t, c.Oneway(t.Context(), Request{Code: wire.RequestEndTransaction}), nil)
			}
			return wire.Reply{Remark: "served"}
		}})
		defer c.Close()
		check, _ := server.encode(nil, Request{Code: wire.RequestCheckTransactionState}, 99, wire.FlagOneway)
		wantError(t, server.WriteRaw(check, 0), nil)
		if got := mustRead(t, server); !got.IsOneway() || got.Code != int32(wire.RequestEndTransaction) {
			t.Errorf("got %+v, want a one-way END_TRANSACTION", got)
		}
		opaque, err := server.WriteRequest(heartbeat, 0)
		if got := mustRead(t, server); err != nil || got.Opaque != opaque || string(got.Remark) != "served" {
			t.Errorf("got %+v, %v, want the response to request %d", got, err, opaque)
		}
	})
}

func TestRequestWithoutHandlerIsRejected(t *testing.T) {
	withPipe(t, func(t *testing.T, conn, server *Conn) {
		a, b := New(conn, Options{}), New(server, Options{})
		defer a.Close()
		defer b.Close()
		_, err := a.Call(t.Context(), wire.RequestHeartBeat, nil, nil)
		if e, ok := errors.AsType[*ResponseError](err); !ok || e.Code != wire.ResponseRequestCodeNotSupported {
			t.Errorf("got %v, want REQUEST_CODE_NOT_SUPPORTED", err)
		}
	})
}

func TestConnSkipsUnrelatedFrames(t *testing.T) {
	withPipe(t, func(t *testing.T, conn, server *Conn) {
		go serve(server, func(request *wire.Command) []byte {
			out := wire.AppendCommand(nil, request) // same opaque, but not a response
			out = wire.AppendResponse(out, request.Encoding, -1, 0, "", nil, nil)
			request.Flag = wire.FlagResponse
			return wire.AppendCommand(out, request)
		})
		for field, r := range map[string]Request{
			"a":             Send(&wire.SendMessageHeader{ProducerGroup: []byte("x")}, nil),
			"b":             Send(&wire.SendMessageHeader{Topic: []byte("x"), Batch: true}, nil),
			"topic":         Pull(&wire.PullMessageHeader{Topic: []byte("x")}),
			"consumerGroup": {Code: wire.RequestGetConsumerListByGroup, Header: wire.ConsumerGroupRequestHeader{ConsumerGroup: "x"}},
		} {
			got, err := conn.Do(r, time.Second)
			if err != nil {
				t.Fatal(err)
			}
			if value, _ := got.GetExt(field); !got.IsResponse() || got.Code != int32(r.Code) || string(value) != "x" {
				t.Errorf("request %d: got %+v", r.Code, got)
			}
		}
	})
}

func TestConnResumesPartialFrame(t *testing.T) {
	withPipe(t, func(t *testing.T, conn, server *Conn) {
		body := bytes.Repeat([]byte("body"), 1<<18)
		frame := echoOf(&wire.Command{Encoding: conn.Encoding, Body: body})
		for _, part := range [][]byte{frame[:2], frame[2:100]} {
			go func() { _ = server.WriteRaw(part, 0) }()
			_, err := conn.ReadCommand(time.Second)
			wantError(t, err, os.ErrDeadlineExceeded)
		}
		if size := cap(conn.frame.buf); size > 2*readBufferBytes {
			t.Errorf("allocated %d bytes after receiving 100", size)
		}
		go func() { _ = server.WriteRaw(frame[100:], 0) }()
		if !bytes.Equal(mustRead(t, conn).Body, body) {
			t.Error("wrong body")
		}
	})
}

// connTo is a connection that seems to lead to an IP address.
type connTo struct {
	net.Conn
	ip net.IP
}

func (c connTo) RemoteAddr() net.Addr { return &net.TCPAddr{IP: c.ip} }

func TestConnectionEndsOnlyWhenDNSHasOnlyOtherAddresses(t *testing.T) {
	withPipe(t, func(t *testing.T, conn, _ *Conn) {
		server, other := net.IPv4(10, 0, 0, 1), net.IPv4(10, 0, 0, 2)
		c := New(NewConn(connTo{conn.conn, server}, conn.Encoding), Options{})
		defer c.Close()
		answers := [][]net.IP{{server}, nil, {other, server}, {other}}
		c.followDNS(func(context.Context, string, string) ([]net.IP, error) {
			ips := answers[0]
			answers = answers[1:]
			if ips == nil {
				return nil, errors.New("DNS is down")
			}
			return ips, nil
		})
		if len(answers) > 0 {
			t.Errorf("the connection has ended before the answers %v", answers)
		}
		wantError(t, c.Err(), ErrMoved)
	})
}
