package protocols

import (
	"bytes"
	"compress/gzip"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	rpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

// Producers and consumers on different loops use every path between loops and workers: compressed
// and large bodies, SQL92, changes, polls that are cancelled, and sessions that end.
func TestGRPCOnSeveralLoops(t *testing.T) {
	t.Parallel()
	const producers, each = 4, 60
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	w.Write([]byte("content"))
	w.Close()
	for _, flush := range []string{"ASYNC_FLUSH", "SYNC_FLUSH"} {
		b := Start(t, WithGRPC(), With("peregrine.eventLoops=4", "flushDiskType="+flush))
		b.AddTopic("T", "", 4)
		var received sync.Map
		var clients sync.WaitGroup
		polling, stop := context.WithCancel(t.Context())
		for i := range 4 {
			c := b.DialGRPC(fmt.Sprint("consumer", i%3)) // two connections share a session
			c.Settings(Subscribing("G", "T", "*"))
			clients.Go(func() { consumeAll(c, polling, i, &received) })
		}
		for i := range producers {
			c := b.DialGRPC(fmt.Sprint("producer", i))
			clients.Go(func() {
				for n := range each {
					m := NewMessage("T", fmt.Sprint(i, "-", n))
					if n%5 == 0 {
						m.Body = packed.Bytes()
						m.SystemProperties.BodyEncoding = pb.Encoding_GZIP
					} else if n%21 == 0 {
						m.Body = make([]byte, 300<<10)
					}
					if response, err := c.SendMessage(c.Ctx, SendOf(m)); response.GetStatus().GetCode() != pb.Code_OK {
						t.Errorf("%v, %v", response, err)
					}
				}
			})
		}
		testutil.Eventually(t, "every message is received", func() bool {
			n := 0
			for range received.Range {
				n++
			}
			return n == producers*each
		})
		stop()
		clients.Wait()
		testutil.Eventually(t, "no poll is left", func() bool { return b.Stats().Pops.Held == 0 })
		if s := b.Stats(); s.Sent != producers*each || s.Network.Panics+s.GRPC.Panics > 0 {
			t.Errorf("%s: %d sent; %+v; %+v", flush, s.Sent, s.Network, s.GRPC)
		}
	}
}

// consumeAll receives until ctx ends. It returns some messages first, and notes those that it acks.
func consumeAll(c *GRPCClient, ctx context.Context, kind int, received *sync.Map) {
	polling, cancel := context.WithCancel(c.Ctx)
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	r := ReceiveOf("T", "G")
	r.AutoRenew = true
	if kind == 1 {
		r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: "a IS NULL"}
	}
	for round := 1; ctx.Err() == nil; round++ {
		_, messages, _ := c.Poll(polling, r)
		for _, m := range messages {
			id := m.SystemProperties.MessageId
			if strings.HasSuffix(id, "7") && m.SystemProperties.GetDeliveryAttempt() == 1 {
				c.ChangeInvisibleDuration(c.Ctx, ChangeOf("G", m, 0))
			} else if response, _ := c.AckMessage(c.Ctx, AckOf("G", m)); response.GetStatus().GetCode() == pb.Code_OK {
				received.Store(id, true)
			}
		}
		if kind == 0 && round%5 == 0 {
			c.NotifyClientTermination(c.Ctx, &pb.NotifyClientTerminationRequest{})
		}
	}
}

func TestGRPCAlternatingTopicsUseAllTheirQueues(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	c, names := b.DialGRPC("c"), []string{"A", "B"}
	for _, name := range names {
		b.AddTopic(name, "", 8)
	}
	for i := range 160 {
		c.Send(NewMessage(names[i%2], "x"))
	}
	b.Settle()
	for _, name := range names {
		for id := range message.QueueID(8) {
			if n := b.Monitor().Topic(name).Queue(id).Max(); n < 7 || n > 13 {
				t.Errorf("queue %d of %s has %d of 80 messages", id, name, n)
			}
		}
	}
}

// The response waits for the sync. After syncFlushTimeout it says so, and still has the offsets.
func TestGRPCSlowSyncTimesOut(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, WithGRPC(), OnDisk(disk), With(SyncFlush, "syncFlushTimeout=200"))
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("c")
	disk.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: NewGate(t), Times: 1})
	const late = pb.Code_MASTER_PERSISTENCE_TIMEOUT
	entries := Expect(c, late, c.SendMessage, SendOf(NewMessage("T", "a"), NewMessage("T", "b")), "syncFlushTimeout").Entries
	if len(entries) != 2 || entries[1].Status.Code != late || entries[1].MessageId != "b" || entries[1].Offset != 1 {
		t.Errorf("entries %v", entries)
	}
}

// Such a send becomes a dead letter, whose topic the loop cannot create.
func TestGRPCSendToARetryTopicWithoutRetries(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("%RETRY%G", "", 1)
	b.UpdateGroup(`{"groupName":"G","retryMaxTimes":-1}`)
	b.DialGRPC("c").Send(NewMessage("%RETRY%G", "dead"))
	b.Admin.ExpectAll("%DLQ%G", "dead")
}

func TestGRPCReflection(t *testing.T) {
	t.Parallel()
	c := Start(t, WithGRPC()).DialGRPC("")
	for _, version := range []string{"v1", "v1alpha"} {
		stream, err := c.Conn.NewStream(c.Ctx, &rpc.StreamDesc{ClientStreams: true, ServerStreams: true},
			"/grpc.reflection."+version+".ServerReflection/ServerReflectionInfo")
		if err != nil {
			t.Fatal(err)
		}
		ask := func(r *rpb.ServerReflectionRequest) (*rpb.ServerReflectionResponse, error) {
			var response rpb.ServerReflectionResponse
			_ = stream.SendMsg(r) // RecvMsg has the error
			return &response, stream.RecvMsg(&response)
		}
		list, err := ask(&rpb.ServerReflectionRequest{MessageRequest: &rpb.ServerReflectionRequest_ListServices{}})
		var services []string
		for _, service := range list.GetListServicesResponse().GetService() {
			services = append(services, service.Name)
			symbol := &rpb.ServerReflectionRequest_FileContainingSymbol{FileContainingSymbol: service.Name}
			files, err := ask(&rpb.ServerReflectionRequest{MessageRequest: symbol})
			if len(files.GetFileDescriptorResponse().GetFileDescriptorProto()) == 0 {
				t.Errorf("%s, %s: %v, %v", version, service.Name, files, err)
			}
		}
		if !slices.Equal(services, []string{"apache.rocketmq.v2.MessagingService", "grpc.reflection.v1.ServerReflection",
			"grpc.reflection.v1alpha.ServerReflection"}) {
			t.Errorf("%s: %v, %v", version, services, err)
		}
		if _, err := ask(&rpb.ServerReflectionRequest{}); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s, an empty request: %v", version, err)
		}
	}
	if err := c.Conn.Invoke(c.Ctx, "/no.Such/Method", &pb.Status{}, &pb.Status{}); status.Code(err) != codes.Unimplemented {
		t.Errorf("an unknown method: %v", err)
	}
}

// A route query that waits for a name server holds up neither the workers nor its connection, and a
// shutdown lets it finish.
func TestGRPCWaitingCallsDelayNoOthers(t *testing.T) {
	t.Parallel()
	release := make(chan struct{})
	answer := sync.OnceFunc(func() { close(release) })
	defer answer()
	o := broker.Options{NameServers: func() []string { <-release; return nil }}
	b := Start(t, WithGRPC(), WithOptions(o), With("peregrine.controlWorkers=1"))
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("c")
	var queries sync.WaitGroup
	for range 20 {
		queries.Go(func() {
			if response, err := c.QueryRoute(c.Ctx, &pb.QueryRouteRequest{Topic: Named("T")}); len(response.GetMessageQueues()) != 1 {
				t.Errorf("%v, %v", response, err)
			}
		})
	}
	testutil.Eventually(t, "the queries arrive", func() bool { return b.Stats().GRPC.Calls == 20 })
	stream, _ := c.Settings(Publishing("T"))
	Expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{})
	c.Send(NewMessage("T", "x"))
	queries.Go(func() {
		if _, err := stream.Recv(); status.Code(err) != codes.Unavailable {
			t.Errorf("Telemetry ended with %v", err)
		}
		answer()
	})
	if !b.Shutdown() {
		t.Error("the shutdown was unclean")
	}
	queries.Wait()
}
