package protocols

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
)

// Each attack ends with one of its own connections closed, and leaves no memory charged.
func TestGRPCEvictsTheConnectionThatHoldsTheMost(t *testing.T) {
	t.Parallel()
	for name, attack := range map[string]func(*RawHTTP2) error{
		"unfinished requests": func(r *RawHTTP2) error {
			return r.Call(pb.MessagingService_AckMessage_FullMethodName, make([]byte, 16000), 1<<20)
		},
		"unfinished sends": func(r *RawHTTP2) error { return r.Call(pb.MessagingService_SendMessage_FullMethodName, nil, 1) },
		"unread responses": func(r *RawHTTP2) error {
			return r.Call(pb.MessagingService_QueryRoute_FullMethodName, Encode(&pb.QueryRouteRequest{Topic: Named("Wide")}), 0)
		},
		"held polls": func(r *RawHTTP2) error {
			return r.Call(pb.MessagingService_ReceiveMessage_FullMethodName, Encode(ReceiveOf("Wide", "G")), 0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, WithGRPC(), WithOptions(WithNetworkBudget(1<<20)), With("maxMessageSize=100000"))
			b.AddTopic("T", "", 1)
			b.AddTopic("Wide", "", 256)
			honest := b.DialGRPC("honest")
			stream, _ := honest.Settings(Publishing("T"))
			idle := b.Stats().Network.GatheredBytes + 8<<10 // a connection's figure may lag by this much
			var attackers []*RawHTTP2
			for len(attackers) < 20 && b.Evicted() == 0 {
				raw := DialHTTP2(t, b.GRPCTarget)
				attackers = append(attackers, raw)
				for i := 0; i < 100 && attack(raw) == nil; i++ { // this budget allows a connection no more
					honest.Send(NewMessage("T", "x"))
				}
			}
			testutil.Eventually(t, "an eviction", func() bool { return b.Evicted() > 0 })
			for _, raw := range attackers {
				raw.Conn.Close()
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
	request := Encode(&pb.AckMessageRequest{Group: Named("G"), Topic: Named("T"),
		Entries: []*pb.AckMessageEntry{{MessageId: strings.Repeat("x", 64_000)}}})
	for name, user := range map[string]string{"stranger": "", "user": "root"} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, WithOptions(WithNetworkBudget(budgetBytes)), With("maxMessageSize=100000"), WithACL())
			honest := b.GRPCAs("honest", "root", "root-secret")
			stream, _ := honest.Settings(Publishing("T"))
			honest.Send(NewMessage("T", "before"))
			var attackers []*RawHTTP2
			for range 3 {
				raw := DialHTTP2(t, b.GRPCTarget)
				raw.Metadata, _ = metadata.FromOutgoingContext(b.GRPCAs("raw", user, user+"-secret").Ctx)
				attackers = append(attackers, raw)
			}
			before, calls := liveHeap(), b.Stats().GRPC.Calls
			for i := 0; i < testutil.Rounds(600, 4000) && len(attackers) > 0; i++ {
				attackers = slices.DeleteFunc(attackers, func(r *RawHTTP2) bool {
					return r.Call(pb.MessagingService_AckMessage_FullMethodName, request, i%2) != nil
				})
				if i%100 != 99 {
					continue
				}
				honest.Send(NewMessage("T", "during"))
				if grown := liveHeap() - before; grown > 2*budgetBytes+otherBytes {
					t.Fatalf("after %d calls per connection, the heap has grown by %d MiB", i+1, grown>>20)
				}
			}
			honest.Send(NewMessage("T", "after"))
			if calls = b.Stats().GRPC.Calls - calls; calls < 300 || user != "" && b.Evicted() == 0 || stream.Context().Err() != nil {
				t.Errorf("%d calls; the honest stream: %v; %+v", calls, stream.Context().Err(), b.Stats().Network)
			}
		})
	}
}

// Messages that were taken for a client, but never written, return at once and uncounted.
func TestGRPCGivesBackWhatItCouldNotWrite(t *testing.T) {
	t.Parallel()
	for name, leave := range map[string]func(*RawHTTP2){
		"reset": func(r *RawHTTP2) { r.WriteRSTStream(1, http2.ErrCodeCancel) },
		"close": func(r *RawHTTP2) { r.Conn.Close() },
	} {
		for _, size := range []int{1, 200 << 10, 1 << 20} { // encoded by the loop or a worker; popped by a worker
			t.Run(fmt.Sprint(name, size), func(t *testing.T) {
				b := Start(t, WithGRPC(), With(LargeFiles))
				b.AddTopic("T", "", 1)
				c, m := b.DialGRPC("c"), NewMessage("T", "m")
				m.Body = make([]byte, size)
				c.Send(m)
				raw := DialHTTP2(t, b.GRPCTarget)
				raw.Call(pb.MessagingService_ReceiveMessage_FullMethodName, Encode(ReceiveOf("T", "G")), 0)
				testutil.Eventually(t, "the message is taken", func() bool { return b.Stats().Pops.InFlight == 1 })
				leave(raw)
				c.ExpectIDs(ReceiveOf("T", "G"), "m#1")
			})
		}
	}
}

// A client cannot keep a permission by sending its headers early.
func TestGRPCJudgesARequestWhenItArrives(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.AddUser("u", "Allow * Pub")
	c := b.GRPCAs("id", "u", "u-secret")
	stream, err := c.Conn.NewStream(c.Ctx, &rpc.StreamDesc{ClientStreams: true}, pb.MessagingService_SendMessage_FullMethodName)
	if err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the headers arrive", func() bool { return b.Stats().GRPC.Calls == 1 })
	b.Grant("u", "Deny Topic:T Pub")
	var response pb.SendMessageResponse
	if err := errors.Join(stream.SendMsg(SendOf(NewMessage("T", "x"))), stream.RecvMsg(&response)); err != nil {
		t.Fatal(err)
	}
	CheckStatus(t, "the late request", response.Status, pb.Code_UNAUTHORIZED)
}

// Large sends wait for each other instead of exceeding the budget.
func TestGRPCConcurrentLargeSendsFitASmallBudget(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), WithOptions(WithNetworkBudget(6<<20)), With(LargeFiles, "maxMessageSize=1048576", "flushDiskType=SYNC_FLUSH"))
	b.AddTopic("T", "", 1)
	c, m := b.DialGRPC("c"), NewMessage("T", "x")
	m.Body = make([]byte, 1<<20)
	var sends sync.WaitGroup
	for range 24 {
		sends.Go(func() {
			if response, err := c.SendMessage(c.Ctx, SendOf(m)); response.GetStatus().GetCode() != pb.Code_OK {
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
	b := Start(t, WithGRPC(), WithOptions(WithNetworkBudget(16<<20)), With("maxMessageSize=100000"))
	b.AddTopic("T", "", 1)
	raw := DialHTTP2(t, b.GRPCTarget)
	for range 400 {
		raw.Call(pb.MessagingService_SendMessage_FullMethodName, make([]byte, 65_000), 10_000)
	}
	raw.WriteRSTStream(1, http2.ErrCodeCancel)
	raw.Call(pb.MessagingService_ReceiveMessage_FullMethodName, Encode(ReceiveOf("T", "G")), 0)
	testutil.Eventually(t, "the last call", func() bool { return b.Stats().Pops.Held == 1 || b.Evicted() > 0 })
	if calls := b.Stats().GRPC.Calls; calls != 128+1 || b.Evicted() > 0 {
		t.Errorf("%d calls were accepted, and %d connections evicted", calls, b.Evicted())
	}
}

// A consumer that reads slowly is not evicted: its receives wait for each other.
func TestGRPCConcurrentLargeReceivesFitASmallBudget(t *testing.T) {
	t.Parallel()
	const count = 16
	b := Start(t, WithGRPC(), WithOptions(WithNetworkBudget(6<<20)), With(LargeFiles, "maxMessageSize=1048576"))
	b.AddTopic("T", "", 1)
	c, m := b.DialGRPC("c"), NewMessage("T", "x")
	m.Body = make([]byte, 1<<20)
	c.Send(m)
	raw := DialHTTP2(t, b.GRPCTarget)
	for i := range count {
		request, _ := proto.Marshal(ReceiveOf("T", fmt.Sprint("stalled", i)))
		raw.Call(pb.MessagingService_ReceiveMessage_FullMethodName, request, 0)
	}
	testutil.Eventually(t, "all but one receive wait", func() bool { return b.Stats().Pops.Held == count-1 })
	var receives sync.WaitGroup
	for i := range count {
		receives.Go(func() {
			if status, messages, err := c.Poll(c.Ctx, ReceiveOf("T", fmt.Sprint("G", i))); len(messages) != 1 {
				t.Errorf("%v, %v", status, err)
			}
		})
	}
	receives.Wait()
	if b.Evicted() != 0 {
		t.Errorf("%+v", b.Stats().Network)
	}
}
