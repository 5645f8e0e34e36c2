package broker

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"peregrine/internal/budget"
	"peregrine/internal/testutil"
	"peregrine/netio"
)

// rawHTTP2 writes frames and ignores the server's flow control and responses.
type rawHTTP2 struct {
	*http2.Framer
	conn     net.Conn
	stream   uint32
	metadata metadata.MD // besides the client id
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
	for name, values := range r.metadata {
		encoder.WriteField(hpack.HeaderField{Name: name, Value: values[0], Sensitive: true})
	}
	r.stream += 2
	if err := r.WriteHeaders(http2.HeadersFrameParam{StreamID: r.stream - 1, BlockFragment: block.Bytes(), EndHeaders: true}); err != nil {
		return err
	}
	data := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(request)+missing)), request...)
	for len(data) > 0 {
		n := min(len(data), 16<<10)
		if err := r.WriteData(r.stream-1, missing == 0 && n == len(data), data[:n]); err != nil {
			return err
		}
		data = data[n:]
	}
	return nil
}

func encode(m proto.Message) []byte {
	encoded, _ := proto.Marshal(m)
	return encoded
}

// withNetworkBudget returns options with this many bytes each for requests and for responses.
func withNetworkBudget(bytes int64) (o Options) {
	o.Limits.Memory = budget.Divide(256 << 20)
	o.Limits.Memory.Ceilings[budget.Inbound] = bytes
	o.Limits.Memory.Ceilings[budget.Outbound] = bytes
	return o
}

// evicted returns the number of connections that were closed for the memory that they held.
func (b *testBroker) evicted() uint64 {
	closed := b.Stats().Network.Closed
	return closed[netio.ErrGatherBudget.Label()] + closed[netio.ErrOutboundBudget.Label()]
}

// Each attack ends with one of its own connections closed, and leaves no memory charged.
func TestGRPCEvictsTheConnectionThatHoldsTheMost(t *testing.T) {
	t.Parallel()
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
			b := Start(t, WithGRPC(), WithOptions(withNetworkBudget(1<<20)), With("maxMessageSize=100000"))
			b.addTopic("T", "", 1)
			b.addTopic("Wide", "", 256)
			honest := b.dialGRPC("honest")
			stream, _ := honest.settings(publishing("T"))
			idle := b.Stats().Network.GatheredBytes + 8<<10 // a connection's figure may lag by this much
			var attackers []*rawHTTP2
			for len(attackers) < 20 && b.evicted() == 0 {
				raw := dialHTTP2(t, b.grpcAddr)
				attackers = append(attackers, raw)
				for i := 0; i < 100 && attack(raw) == nil; i++ { // this budget allows a connection no more
					honest.send(newMessage("T", "x"))
				}
			}
			testutil.Eventually(t, "an eviction", func() bool { return b.evicted() > 0 })
			for _, raw := range attackers {
				raw.conn.Close()
			}
			testutil.Eventually(t, "only the honest client is left", func() bool {
				s := b.Stats()
				return s.Gateway.GRPCConnections == 1 && s.Network.GatheredBytes <= idle && s.Pops.Held == 0
			})
			if stream.Context().Err() != nil {
				t.Error("the honest client's stream has ended")
			}
		})
	}
}

// A client with a window of 0 opens 4,000 calls on each of three connections, and writes 64 kB to
// each. None can be answered, so the transport keeps them all. The test measures the heap and so
// must not run in parallel.
func TestGRPCCallsThatCannotBeAnsweredStayWithinTheBudget(t *testing.T) {
	const budgetBytes, otherBytes = 16 << 20, 8 << 20
	liveHeap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.GC() // empties the pools
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc + stats.StackInuse)
	}
	// The response to this request repeats it.
	request := encode(&pb.AckMessageRequest{Group: named("G"), Topic: named("T"),
		Entries: []*pb.AckMessageEntry{{MessageId: strings.Repeat("x", 64_000)}}})
	for name, user := range map[string]string{"stranger": "", "user": "root"} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, WithOptions(withNetworkBudget(budgetBytes)), With("maxMessageSize=100000"), WithACL())
			honest := b.grpcAs("honest", "root", "root-secret")
			stream, _ := honest.settings(publishing("T"))
			honest.send(newMessage("T", "before"))
			var attackers []*rawHTTP2
			for range 3 {
				raw := dialHTTP2(t, b.grpcAddr)
				raw.metadata, _ = metadata.FromOutgoingContext(b.grpcAs("raw", user, user+"-secret").ctx)
				attackers = append(attackers, raw)
			}
			before, calls := liveHeap(), b.Stats().GRPC.Calls
			for i := 0; i < 4000 && len(attackers) > 0; i++ {
				attackers = slices.DeleteFunc(attackers, func(r *rawHTTP2) bool {
					return r.call(pb.MessagingService_AckMessage_FullMethodName, request, i%2) != nil
				})
				if i%100 != 99 {
					continue
				}
				honest.send(newMessage("T", "during"))
				if grown := liveHeap() - before; grown > 2*budgetBytes+otherBytes {
					t.Fatalf("after %d calls per connection, the heap has grown by %d MiB", i+1, grown>>20)
				}
			}
			honest.send(newMessage("T", "after"))
			if calls = b.Stats().GRPC.Calls - calls; calls < 300 || user != "" && b.evicted() == 0 || stream.Context().Err() != nil {
				t.Errorf("%d calls; the honest stream: %v; %+v", calls, stream.Context().Err(), b.Stats().Network)
			}
		})
	}
}

// Messages that were taken for a client, but never written, return at once and uncounted.
func TestGRPCGivesBackWhatItCouldNotWrite(t *testing.T) {
	t.Parallel()
	for name, leave := range map[string]func(*rawHTTP2){
		"reset": func(r *rawHTTP2) { r.WriteRSTStream(1, http2.ErrCodeCancel) },
		"close": func(r *rawHTTP2) { r.conn.Close() },
	} {
		for _, size := range []int{1, 200 << 10, 1 << 20} { // encoded by the loop or a worker; popped by a worker
			t.Run(fmt.Sprint(name, size), func(t *testing.T) {
				b := Start(t, WithGRPC())
				b.addTopic("T", "", 1)
				c, m := b.dialGRPC("c"), newMessage("T", "m")
				m.Body = make([]byte, size)
				c.send(m)
				raw := dialHTTP2(t, b.grpcAddr)
				raw.call(pb.MessagingService_ReceiveMessage_FullMethodName, encode(receiveOf("T", "G")), 0)
				testutil.Eventually(t, "the message is taken", func() bool { return b.pops.Stats().InFlight == 1 })
				leave(raw)
				c.expectIDs(receiveOf("T", "G"), "m#1")
			})
		}
	}
}

// A client cannot keep a permission by sending its headers early.
func TestGRPCJudgesARequestWhenItArrives(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.addUser("u", "Allow * Pub")
	c := b.grpcAs("id", "u", "u-secret")
	stream, err := c.conn.NewStream(c.ctx, &rpc.StreamDesc{ClientStreams: true}, pb.MessagingService_SendMessage_FullMethodName)
	if err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the headers arrive", func() bool { return b.Stats().GRPC.Calls == 1 })
	b.grant("u", "Deny Topic:T Pub")
	var response pb.SendMessageResponse
	if err := errors.Join(stream.SendMsg(sendOf(newMessage("T", "x"))), stream.RecvMsg(&response)); err != nil {
		t.Fatal(err)
	}
	checkStatus(t, "the late request", response.Status, pb.Code_UNAUTHORIZED)
}

// Large sends wait for each other instead of exceeding the budget.
func TestGRPCConcurrentLargeSendsFitASmallBudget(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), WithOptions(withNetworkBudget(6<<20)), With("maxMessageSize=1048576", "flushDiskType=SYNC_FLUSH"))
	b.addTopic("T", "", 1)
	c, m := b.dialGRPC("c"), newMessage("T", "x")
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

// A client may start every call with 64 KiB, and interleaves them. It must be told to start fewer
// than the budget can hold, or an asynchronous producer loses its connection and all its sends.
func TestGRPCOffersNoMoreCallsThanTheBudgetHolds(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), WithOptions(withNetworkBudget(16<<20)), With("maxMessageSize=100000"))
	b.addTopic("T", "", 1)
	raw := dialHTTP2(t, b.grpcAddr)
	for range 400 {
		raw.call(pb.MessagingService_SendMessage_FullMethodName, make([]byte, 65_000), 10_000)
	}
	raw.WriteRSTStream(1, http2.ErrCodeCancel)
	raw.call(pb.MessagingService_ReceiveMessage_FullMethodName, encode(receiveOf("T", "G")), 0)
	testutil.Eventually(t, "the last call", func() bool { return b.pops.Stats().Held == 1 || b.evicted() > 0 })
	if calls := b.Stats().GRPC.Calls; calls != 128+1 || b.evicted() > 0 {
		t.Errorf("%d calls were accepted, and %d connections evicted", calls, b.evicted())
	}
}

// A consumer that reads slowly is not evicted: its receives wait for each other.
func TestGRPCConcurrentLargeReceivesFitASmallBudget(t *testing.T) {
	t.Parallel()
	const count = 16
	b := Start(t, WithGRPC(), WithOptions(withNetworkBudget(6<<20)), With("maxMessageSize=1048576"))
	b.addTopic("T", "", 1)
	c, m := b.dialGRPC("c"), newMessage("T", "x")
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
	if b.evicted() != 0 {
		t.Errorf("%+v", b.Stats().Network)
	}
}

func TestGRPCBoundsConnectionsSessionsAndFields(t *testing.T) {
	t.Parallel()
	o := withNetworkBudget(4 << 20)
	o.Limits.Memory.Ceilings[budget.Sessions] = 256 << 10
	b := Start(t, WithGRPC(), WithOptions(o), With("maxMessageSize=100000", "peregrine.maxConnections=3")) // one is the admin's
	b.addTopic("T", "", 1)
	c := b.dialGRPC("c")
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
	testutil.Eventually(t, "the third gRPC connection is refused", func() bool { return b.Stats().Network.Rejected == 1 })
	c.send(newMessage("T", "x"))
	if !b.stop() {
		t.Error("an unfinished handshake made the shutdown unclean")
	}
}
