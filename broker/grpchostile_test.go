package broker

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"peregrine/broker/grpc"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

// rawHTTP2 writes frames and ignores the server's flow control and responses.
type rawHTTP2 struct {
	*http2.Framer
	conn   net.Conn
	stream uint32
}

func dialHTTP2(t *testing.T, addr string) *rawHTTP2 {
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	r := &rawHTTP2{Framer: http2.NewFramer(conn, conn), conn: conn}
	io.WriteString(conn, http2.ClientPreface)
	r.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0}) // so no response is ever sent
	go io.Copy(io.Discard, conn)
	return r
}

// call opens a stream and writes a request of which the given number of bytes are missing.
func (r *rawHTTP2) call(method string, request []byte, missing int) error {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for _, f := range [][2]string{{":method", "POST"}, {":scheme", "http"}, {":path", method}, {":authority", "test"},
		{"content-type", "application/grpc"}, {"x-mq-client-id", "raw"}} {
		encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1], Sensitive: true})
	}
	r.stream += 2
	if err := r.WriteHeaders(http2.HeadersFrameParam{StreamID: r.stream - 1, BlockFragment: block.Bytes(), EndHeaders: true}); err != nil {
		return err
	}
	return r.WriteData(r.stream-1, missing == 0, append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(request)+missing)), request...))
}

// Each attack ends with its own connection closed, and leaves no memory charged.
func TestGRPCEvictsTheConnectionThatHoldsTheMost(t *testing.T) {
	t.Parallel()
	encode := func(m proto.Message) []byte {
		b, _ := proto.Marshal(m)
		return b
	}
	for name, attack := range map[string]func(*rawHTTP2) error{
		"unfinished requests": func(r *rawHTTP2) error {
			return r.call(pb.MessagingService_AckMessage_FullMethodName, make([]byte, 16000), 1<<20)
		},
		"unfinished sends": func(r *rawHTTP2) error { return r.call(pb.MessagingService_SendMessage_FullMethodName, nil, 1) },
		"unread responses": func(r *rawHTTP2) error {
			return r.call(pb.MessagingService_QueryRoute_FullMethodName, encode(&pb.QueryRouteRequest{Topic: named("Wide")}), 0)
		},
		"held polls": func(r *rawHTTP2) error {
			return r.call(pb.MessagingService_ReceiveMessage_FullMethodName, encode(receiveOf("Wide", "G")), 0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := startGRPCOn(t, faultfs.New(), grpc.Endpoint{MemoryBytes: 4 << 20}, "maxMessageSize=100000")
			b.createTopic("T", "", 1)
			b.createTopic("Wide", "", 256)
			honest := b.dial("honest")
			stream, _ := honest.settings(publishing("T"))
			idle := b.Stats().GRPC.Bytes
			raw := dialHTTP2(t, b.grpcAddr)
			for range 2000 {
				if attack(raw) != nil {
					break
				}
				honest.send(newMessage("T", "x"))
			}
			testutil.Eventually(t, "only the honest client is left", func() bool {
				s := b.Stats().GRPC
				return s.Evicted == 1 && s.Connections == 1 && s.Bytes <= idle
			})
			if stream.Context().Err() != nil {
				t.Error("the honest client's stream has ended")
			}
		})
	}
}

// Large sends wait for each other instead of exceeding the budget.
func TestGRPCConcurrentLargeSendsFitASmallBudget(t *testing.T) {
	t.Parallel()
	b := startGRPCOn(t, faultfs.New(), grpc.Endpoint{MemoryBytes: 8 << 20}, "maxMessageSize=1048576", "flushDiskType=SYNC_FLUSH")
	b.createTopic("T", "", 1)
	c, m := b.dial("c"), newMessage("T", "x")
	m.Body = make([]byte, 1<<20)
	var sends sync.WaitGroup
	for range 24 {
		sends.Go(func() {
			if response, err := c.SendMessage(c.ctx, sendOf(m)); response.GetStatus().GetCode() != pb.Code_OK {
				t.Errorf("%v, %v", response, err)
			}
		})
	}
	sends.Wait()
}

// A consumer that reads slowly is not evicted: its receives wait for each other.
func TestGRPCConcurrentLargeReceivesFitASmallBudget(t *testing.T) {
	t.Parallel()
	const count = 16
	b := startGRPCOn(t, faultfs.New(), grpc.Endpoint{MemoryBytes: 8 << 20}, "maxMessageSize=1048576")
	b.createTopic("T", "", 1)
	c, m := b.dial("c"), newMessage("T", "x")
	m.Body = make([]byte, 1<<20)
	c.send(m)
	raw := dialHTTP2(t, b.grpcAddr)
	for i := range count {
		request, _ := proto.Marshal(receiveOf("T", fmt.Sprint("stalled", i)))
		raw.call(pb.MessagingService_ReceiveMessage_FullMethodName, request, 0)
	}
	testutil.Eventually(t, "all but one receive wait", func() bool { return b.pops.Stats().Held == count-1 })
	var receives sync.WaitGroup
	for i := range count {
		receives.Go(func() {
			if status, messages, err := c.poll(c.ctx, receiveOf("T", fmt.Sprint("G", i))); len(messages) != 1 {
				t.Errorf("%v, %v", status, err)
			}
		})
	}
	receives.Wait()
	if s := b.Stats().GRPC; s.Evicted != 0 {
		t.Errorf("%+v", s)
	}
}

func TestGRPCBoundsConnectionsSessionsAndFields(t *testing.T) {
	t.Parallel()
	b := startGRPCOn(t, faultfs.New(), grpc.Endpoint{MemoryBytes: 4 << 20, Connections: 2}, "maxMessageSize=100000")
	b.createTopic("T", "", 1)
	c := b.dial("c")
	c.settings(subscribing("G", "T", "*"))

	empty := make([]*pb.Message, 40_000)
	for i := range empty {
		empty[i] = &pb.Message{}
	}
	if _, err := c.SendMessage(c.ctx, sendOf(empty...)); err == nil || !strings.Contains(err.Error(), "fields") {
		t.Errorf("40,000 empty messages: %v", err)
	}
	large := subscribing("G", "T", strings.Repeat("x", 30_000))
	large.GetSubscription().Subscriptions = slices.Repeat(large.GetSubscription().Subscriptions, 35)
	if _, _, err := c.trySettings(large); err == nil || !strings.Contains(err.Error(), "settings: more than") {
		t.Errorf("1 MiB of settings: %v", err)
	}
	for i := range 400 {
		ctx := metadata.NewOutgoingContext(c.ctx, metadata.Pairs("x-mq-client-id", fmt.Sprint(i)))
		if _, err := c.Heartbeat(ctx, &pb.HeartbeatRequest{Group: named("G")}); err != nil {
			t.Fatal(err)
		}
	}
	if _, kept := b.clients.FindConsumer("G", "c"); !kept || b.Stats().GRPC.Sessions > 128 || len(b.clients.Consumers("G")) > 128 {
		t.Errorf("kept %v; %+v", kept, b.Stats().GRPC)
	}

	silent, err := net.Dial("tcp", b.grpcAddr)
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	dialHTTP2(t, b.grpcAddr)
	testutil.Eventually(t, "the third connection is refused", func() bool { return b.Stats().GRPC.Refused == 1 })
	c.send(newMessage("T", "x"))
	if !b.stop() {
		t.Error("an unfinished handshake made the shutdown unclean")
	}
}
