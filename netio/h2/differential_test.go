package h2

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/netio"
)

// rawCodec passes a *[]byte as it is.
type rawCodec struct{}

func (rawCodec) Name() string                  { return "proto" }
func (rawCodec) Marshal(v any) ([]byte, error) { return *v.(*[]byte), nil }
func (rawCodec) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = bytes.Clone(data)
	return nil
}

// startReference serves the test service with grpc-go and returns its address.
func startReference(t testing.TB, messageBytes int) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.ForceServerCodec(rawCodec{}), grpc.UnknownServiceHandler(serveReference), grpc.MaxRecvMsgSize(messageBytes))
	go s.Serve(listener)
	t.Cleanup(s.Stop)
	return listener.Addr().String()
}

func serveReference(_ any, s grpc.ServerStream) error {
	path, _ := grpc.MethodFromServerStream(s)
	send := func(msg []byte) { s.SendMsg(&msg) }
	switch path {
	case "/t/Refuse":
		return status.Error(codes.Unauthenticated, "who are you?")
	case "/t/Missing":
		return status.Error(codes.Unimplemented, "unknown method")
	}
	for {
		var msg []byte
		if err := s.RecvMsg(&msg); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		switch path {
		case "/t/Echo":
			send(msg)
		case "/t/Sum", "/t/Slow":
			send(checksum(msg))
		case "/t/Fail":
			return status.Error(codes.Code(msg[0]), string(msg[1:]))
		case "/t/Large":
			send(zeros[:numberIn(msg, len(zeros))])
		case "/t/Flow":
			for range numberIn(msg, 1000) {
				send(zeros[:flowBytes])
			}
		case "/t/Meta":
			deadline, ok := s.Context().Deadline()
			id := metadata.ValueFromIncomingContext(s.Context(), "x-mq-client-id")[0]
			send(fmt.Append(nil, id, " ", ok, " ", max(time.Until(deadline), 0).Round(time.Hour)))
		}
	}
}

func newClient(t testing.TB, addr string, options ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	client, err := grpc.NewClient("passthrough:///"+addr, append([]grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.ForceCodec(rawCodec{}), grpc.MaxCallRecvMsgSize(32<<20))}, options...)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// invoke makes a call and returns the responses and the status.
func invoke(client *grpc.ClientConn, method string, requests ...[]byte) (responses [][]byte, result *status.Status) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Hour)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "x-mq-client-id", "first", "x-mq-client-id", "second", "other-bin", "\x00\xff")
	s, err := client.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/t/"+method)
	if err != nil {
		return nil, status.Convert(err)
	}
	var sender sync.WaitGroup
	defer sender.Wait()
	sender.Go(func() {
		for _, msg := range requests {
			s.SendMsg(&msg)
		}
		s.CloseSend()
	})
	for {
		var msg []byte
		if err := s.RecvMsg(&msg); err == io.EOF {
			return responses, status.New(codes.OK, "")
		} else if err != nil {
			return responses, status.Convert(err)
		}
		responses = append(responses, msg)
	}
}

func random(size int) []byte {
	b := make([]byte, size)
	rand.Read(b)
	return b
}

func TestClientSeesTheSameAsWithGRPCGo(t *testing.T) {
	const limit = 1 << 20
	s := startServer(t, setup{Options: Options{MessageBytes: limit}})
	ours, theirs := newClient(t, s.addr), newClient(t, startReference(t, limit))
	var sizes [][]byte
	for _, size := range []int{0, 1, 16379, 16380, 65530, 65531, 65535, 65536, 0, 300_000, 5, limit} {
		sizes = append(sizes, random(size))
	}
	type call struct {
		method   string
		requests [][]byte
	}
	calls := []call{
		{"Echo", nil}, {"Echo", sizes}, {"Slow", sizes}, {"Slow", slices.Repeat([][]byte{random(100)}, 3000)},
		{"Echo", [][]byte{{1}, random(limit + 1)}}, {"Refuse", sizes}, {"Missing", nil}, {"Meta", [][]byte{nil}},
		{"Large", [][]byte{number(len(zeros))}}, {"Flow", [][]byte{number(200)}},
	}
	for _, msg := range sizes {
		calls = append(calls, call{"Echo", [][]byte{msg}})
	}
	for _, text := range []string{"", "plain", " 100% \r\n\x00 ", "主题 \xff", strings.Repeat("long", 500)} {
		calls = append(calls, call{"Fail", [][]byte{[]byte("\x09" + text), sizes[9]}})
	}
	for i, c := range calls {
		got, gotStatus := invoke(ours, c.method, c.requests...)
		want, wantStatus := invoke(theirs, c.method, c.requests...)
		sameText := gotStatus.Message() == wantStatus.Message() || wantStatus.Code() == codes.ResourceExhausted
		if !slices.EqualFunc(got, want, bytes.Equal) || gotStatus.Code() != wantStatus.Code() || !sameText {
			t.Errorf("call %d, %s: %d messages and %v; grpc-go has %d and %v", i, c.method, len(got), gotStatus, len(want), wantStatus)
		}
	}
	if n := s.Stats().Accepted; n != 1 {
		t.Errorf("%d connections", n)
	}
}

// outcome sends w and returns what happens to stream 1, without the texts of errors.
func outcome(t *testing.T, addr string, input []byte) string {
	p := dialTCP(t, addr)
	p.Write(input)
	var seen []string
	testutil.Eventually(t, "the end of the stream", func() bool {
		for _, line := range p.received() {
			kind, rest, _ := strings.Cut(line, " ")
			if kind != "HEADERS" && kind != "DATA" && kind != "RST" && kind != "GOAWAY" {
				continue
			}
			if at := strings.Index(rest, ":status=4"); at >= 0 {
				seen = append(seen, rest[at:at+len(":status=400")])
				return true
			}
			text, _, _ := strings.Cut(line, " grpc-message=")
			seen = append(seen, strings.TrimSuffix(text, " end"))
			if kind == "RST" || kind == "GOAWAY" || strings.HasSuffix(line, " end") {
				return true
			}
		}
		return false
	})
	return strings.Join(seen, "; ")
}

func TestFramesGetTheSameAsWithGRPCGo(t *testing.T) {
	ours, theirs := startServer(t, setup{}).addr, startReference(t, 16<<20)
	hello := framed([]byte("hello"))
	replaced := func(name, value string) func(*script) {
		return func(w *script) {
			fields := callFields("Echo")
			fields[slices.Index(fields, name)+1] = value
			w.headers(1, true, fields...)
		}
	}
	for name, write := range map[string]func(w *script){
		"unary":      func(w *script) { w.call(1, "Echo", []byte("hello")) },
		"no message": func(w *script) { w.headers(1, true, callFields("Echo")...) },
		"a byte per frame": func(w *script) {
			w.open(1, "Echo")
			for i := range hello {
				w.WriteData(1, false, hello[i:i+1])
			}
			w.WriteData(1, true, nil)
		},
		"padding and continuation": func(w *script) {
			block := w.encode(callFields("Echo")...)
			priority := http2.PriorityParam{Weight: 3}
			w.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block[:9], PadLength: 7, Priority: priority})
			w.WriteContinuation(1, true, block[9:])
			w.WriteDataPadded(1, true, append(hello, hello...), make([]byte, 200))
		},
		"truncated message":  func(w *script) { w.open(1, "Echo"); w.data(1, true, hello[:7]) },
		"compressed flag":    func(w *script) { w.open(1, "Echo"); w.data(1, true, []byte{1, 0, 0, 0, 1, 0}) },
		"unknown flag":       func(w *script) { w.open(1, "Echo"); w.data(1, true, []byte{2, 0, 0, 0, 1, 0}) },
		"huge message":       func(w *script) { w.open(1, "Echo"); w.data(1, false, []byte{0, 255, 255, 255, 255}) },
		"gzip":               func(w *script) { w.call(1, "Echo", nil, "grpc-encoding", "gzip") },
		"identity":           func(w *script) { w.call(1, "Echo", nil, "grpc-encoding", "identity") },
		"connection header":  func(w *script) { w.call(1, "Echo", nil, "connection", "close") },
		"upper case":         func(w *script) { w.call(1, "Echo", nil, "Name", "value") },
		"line break":         func(w *script) { w.call(1, "Echo", nil, "name", "a\nb") },
		"late pseudo-header": func(w *script) { w.call(1, "Echo", nil, ":path", "/t/Sum") },
		"GET":                replaced(":method", "GET"),
		"JSON":               replaced("content-type", "application/json"),
		"gRPC-Web":           replaced("content-type", "application/grpc-web"),
	} {
		w := newScript()
		write(w)
		if got, want := outcome(t, ours, w.Bytes()), outcome(t, theirs, w.Bytes()); got != want {
			t.Errorf("%s:\n%s\ngrpc-go:\n%s", name, got, want)
		}
	}
}

// The race detector runs this with several loops.
func TestConcurrentClients(t *testing.T) {
	s := startServer(t, setup{Options: Options{RequireTrust: true}, net: netio.Options{EventLoops: 4, TLS: tlstest.Server(t)}})
	secure := grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{InsecureSkipVerify: true})) // it requires ALPN
	proxied := grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
		conn, err := net.Dial("tcp", s.addr)
		if err == nil {
			_, err = io.WriteString(conn, "PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n")
		}
		return conn, err
	})
	var callers sync.WaitGroup
	for _, options := range [][]grpc.DialOption{nil, {secure}, {proxied}, {secure, proxied}} {
		client := newClient(t, s.addr, options...)
		for i := range 2 * untrustedStreams {
			callers.Go(func() {
				msg := random(i * i * 3)
				method, want := "Echo", msg
				if i%2 == 0 {
					method, want = "Slow", checksum(msg)
				}
				got, result := invoke(client, method, msg, msg)
				if result.Code() != codes.OK || !slices.EqualFunc(got, [][]byte{want, want}, bytes.Equal) {
					t.Errorf("%s of %d bytes: %d messages, %v", method, len(msg), len(got), result)
				}
			})
		}
	}
	callers.Wait()
}

func TestLargeRequestsTakeTurns(t *testing.T) {
	// Without grants, the requests would need several times the budget.
	s := startServer(t, setup{net: netio.Options{Limits: netio.Limits{GatheredBytes: 24 << 20}}})
	client, msg := newClient(t, s.addr), random(4<<20)
	want := checksum(msg)
	var callers sync.WaitGroup
	for i := range testutil.Scale(24, 64) {
		callers.Go(func() {
			got, result := invoke(client, []string{"Sum", "Slow"}[i%2], msg)
			if len(got) != 1 || !bytes.Equal(got[0], want) {
				t.Errorf("%d messages, %v", len(got), result)
			}
		})
	}
	callers.Wait()
}

func TestSlowReaderIsNotEvicted(t *testing.T) {
	s := startServer(t, setup{net: netio.Options{Limits: netio.Limits{OutboundBytes: 16 << 20}}})
	// With the first window, flow control holds the output back. With the second, the socket does.
	for _, size := range []int32{initialWindow, 1 << 30} {
		client := newClient(t, s.addr, grpc.WithStaticStreamWindowSize(size), grpc.WithStaticConnWindowSize(size))
		var callers sync.WaitGroup
		for range 150 {
			callers.Go(func() {
				if got, result := invoke(client, "Flow", number(8)); len(got) != 8 || result.Code() != codes.OK {
					t.Errorf("%d messages, %v", len(got), result)
				}
			})
		}
		callers.Wait()
	}
}
