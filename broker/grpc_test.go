package broker_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"peregrine/broker"
	"peregrine/broker/front/frontend"
	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/produce"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// blockingJob keeps the later jobs of its connection waiting.
type blockingJob struct{ release <-chan struct{} }

func (j blockingJob) Run(*frontend.Worker) frontend.Outcome {
	<-j.release
	return frontend.Outcome{}
}

func (blockingJob) End(*wire.Error) {}

// pauseJobs keeps the workers from the calls of the broker's gRPC connections, as a client can do
// by not reading its responses.
func pauseJobs(b *Broker) (resume func()) {
	release := make(chan struct{})
	for _, l := range b.Parts().Front.Loops() {
		done := make(chan struct{})
		l.Post(frontend.TaskFunc(func() {
			defer close(done)
			for c := range l.Conns {
				if c.Port == frontend.PortGRPC {
					c.Submit(new(frontend.Request), blockingJob{release})
				}
			}
		}))
		<-done
	}
	resume = sync.OnceFunc(func() { close(release) })
	b.T.Cleanup(resume)
	return resume
}

// A client cannot keep a permission by making its calls wait for a worker.
func TestGRPCJudgesACallAgainOnItsWorker(t *testing.T) {
	t.Parallel()
	h := wire.UserRequestHeader{Username: "u"}
	for name, revoke := range map[string]func(*Broker){
		"policy":   func(b *Broker) { b.Grant("u", "Deny Topic:T All", "Deny Group:New Sub") },
		"password": func(b *Broker) { b.Admin.ExpectReply(0, wire.RequestAuthUpdateUser, h, `{"password":"new"}`) },
	} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, With("peregrine.eventLoops=1"), WithACL())
			b.AddUser("u", "Allow * All")
			b.Admin.MustSend(SendHeader("T", 0, ""), []byte("first"))
			b.Admin.Drain("T", 0, 0, 1)
			b.Admin.ExpectPop(PopHeader("G", "T", 0), "first") // so that the next pop stays on the loop
			c := b.GRPCAs("id", "u", "u-secret")
			telemetry, _ := c.Settings(Publishing("Other"))
			resume := pauseJobs(b)

			// Without a session, the receive needs a worker to create one.
			md, _ := metadata.FromOutgoingContext(c.Ctx)
			md.Set("x-mq-client-id", "newcomer")
			statuses := map[string]chan *pb.Status{}
			begin := func(name string, call func() *pb.Status) {
				result := make(chan *pb.Status, 1)
				statuses[name] = result
				go func() { result <- call() }()
			}
			begin("receive", func() *pb.Status {
				status, _, _ := c.Poll(metadata.NewOutgoingContext(c.Ctx, md), ReceiveOf("T", "G"))
				return status
			})
			begin("compressed send", func() *pb.Status {
				response, _ := c.SendMessage(c.Ctx, SendOf(Gzipped(NewMessage("T", "forbidden"))))
				return response.GetStatus()
			})
			begin("heartbeat", func() *pb.Status {
				response, _ := c.Heartbeat(c.Ctx, &pb.HeartbeatRequest{Group: Named("New")})
				return response.GetStatus()
			})
			_ = telemetry.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: Subscribing("G", "T", "*")}})
			testutil.Eventually(t, "four calls behind the blocking job", func() bool { return b.Stats().Network.InFlight == 5 })

			revoke(b)
			b.Admin.MustSend(SendHeader("T", 0, ""), []byte("secret"))
			b.Admin.Drain("T", 0, 0, 2)
			resume()
			for name, result := range statuses {
				if got := <-result; got.GetCode() != pb.Code_UNAUTHORIZED {
					t.Errorf("the %s got %v", name, got)
				}
			}
			if _, err := telemetry.Recv(); status.Code(err) != codes.Unauthenticated {
				t.Errorf("the settings got %v", err)
			}
			b.Admin.ExpectPop(PopHeader("G", "T", 0), "secret")
		})
	}
}

func TestGRPCConversationWaitsForItsClientToRead(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("peregrine.controlWorkers=1"))
	c := b.DialFrames(t, 0)
	c.Open(1, pb.MessagingService_Telemetry_FullMethodName)
	for _, group := range []string{"First", "Second"} {
		c.Request(1, false, &pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: Subscribing(group, "T", "*")}})
	}
	// The heartbeat queues behind the second settings, if those follow the first response.
	c.Await(func(f http2.Frame) bool { return f.Header().StreamID == 1 })
	c.Open(3, pb.MessagingService_Heartbeat_FullMethodName)
	c.Request(3, true, &pb.HeartbeatRequest{})
	c.Await(func(f http2.Frame) bool { return f.Header().StreamID == 3 })
	if b.Parts().Groups.Lookup([]byte("Second")) != nil {
		t.Error("the second request was served before the first response was read")
	}
	c.WriteWindowUpdate(1, math.MaxUint16)
	c.Output.Flush()
	testutil.Eventually(t, "the second request", func() bool { return b.Parts().Groups.Lookup([]byte("Second")) != nil })
}

func TestGRPCBoundsConnectionsSessionsAndFields(t *testing.T) {
	t.Parallel()
	o := WithNetworkBudget(4 << 20)
	o.Limits.Memory.Ceilings[budget.Sessions] = 256 << 10
	b := Start(t, WithGRPC(), WithOptions(o), With("maxMessageSize=100000", "peregrine.maxConnections=3")) // one is the admin's
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("c")
	c.Settings(Subscribing("G", "T", "*"))

	empty := make([]*pb.Message, 40_000)
	for i := range empty {
		empty[i] = &pb.Message{}
	}
	if _, err := c.SendMessage(c.Ctx, SendOf(empty...)); err == nil || !strings.Contains(err.Error(), "fields") {
		t.Errorf("40,000 empty messages: %v", err)
	}
	large := Subscribing("G", "T", strings.Repeat("x", 30_000))
	large.GetSubscription().Subscriptions = slices.Repeat(large.GetSubscription().Subscriptions, 35)
	if _, _, err := c.TrySettings(large); err == nil || !strings.Contains(err.Error(), "settings: more than") {
		t.Errorf("1 MiB of settings: %v", err)
	}
	for i := range 400 {
		ctx := metadata.NewOutgoingContext(c.Ctx, metadata.Pairs("x-mq-client-id", fmt.Sprint(i)))
		if _, err := c.Heartbeat(ctx, &pb.HeartbeatRequest{Group: Named("G")}); err != nil {
			t.Fatal(err)
		}
	}
	if _, kept := b.Parts().Clients.FindConsumer("G", "c"); !kept || b.Stats().GRPC.Sessions > 128 ||
		len(b.Parts().Clients.Consumers("G")) > 128 {
		t.Errorf("kept %v; %+v", kept, b.Stats().GRPC)
	}

	silent, err := net.Dial("tcp", b.GRPCTarget)
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	DialHTTP2(t, b.GRPCTarget)
	testutil.Eventually(t, "the third gRPC connection is refused", func() bool { return b.Stats().Network.Rejected == 1 })
	c.Send(NewMessage("T", "x"))
	if !b.Shutdown() {
		t.Error("an unfinished handshake made the shutdown unclean")
	}
}

func TestGRPCPanicFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), WithOptions(broker.Options{Logger: slog.New(slog.DiscardHandler)}))
	var panics atomic.Bool
	b.Parts().GRPC.Addr = func() string {
		if panics.Load() {
			panic("on purpose")
		}
		return ""
	}
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("c")
	stream, _ := c.Settings(Publishing("T"))
	panics.Store(true)
	_, err := c.QueryRoute(c.Ctx, &pb.QueryRouteRequest{Topic: Named("T")})
	c.Send(NewMessage("T", "x"))
	if status.Code(err) != codes.Internal || b.Stats().GRPC.Panics != 1 || stream.Context().Err() != nil {
		t.Errorf("%v; %+v; the stream: %v", err, b.Stats().GRPC, stream.Context().Err())
	}
}

// receiveFirstPiece begins a receive of two messages. The second waits for a worker until resume.
func receiveFirstPiece(b *Broker, ctx context.Context, c *GRPCClient) (_ pb.MessagingService_ReceiveMessageClient, resume func()) {
	b.SendInflating(c, 2)
	resumeFirst := pauseJobs(b)
	stream, err := c.ReceiveMessage(ctx, ReceiveOf("T", "G"))
	if err != nil {
		b.T.Fatal(err)
	}
	testutil.Eventually(b.T, "the messages are taken", func() bool { return b.Parts().Pops.Stats().InFlight == 2 })
	resume = pauseJobs(b)
	resumeFirst()
	for range 2 { // the status and a message
		if _, err := stream.Recv(); err != nil {
			b.T.Fatal(err)
		}
	}
	return stream, resume
}

// SDKs drop the messages of a stream that fails, also those that have arrived.
func TestGRPCCancelledReceiveGivesBackTheWrittenMessagesToo(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("peregrine.eventLoops=1"))
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("c")
	ctx, cancel := context.WithCancel(c.Ctx)
	defer cancel()
	receiveFirstPiece(b, ctx, c)
	cancel()
	if got := IDs(b.DialGRPC("other").Receive(ReceiveOf("T", "G"), 2)); got != "0#1 1#1" && got != "1#1 0#1" {
		t.Errorf("received %s", got)
	}
}

// A second status would make an SDK drop the message that stays invisible for it.
func TestGRPCRevocationShortensADelivery(t *testing.T) {
	t.Parallel()
	b := Start(t, With("peregrine.eventLoops=1"), WithACL())
	b.AddUser("u", "Allow * Pub,Sub")
	c := b.GRPCAs("id", "u", "u-secret")
	stream, resume := receiveFirstPiece(b, c.Ctx, c)
	b.Grant("u", "Deny Topic:T Sub")
	resume()
	if last, err := stream.Recv(); last.GetDeliveryTimestamp() == nil {
		t.Errorf("the receive continued with %.200v, %v", last, err)
	}
	b.GRPCAs("other", "root", "root-secret").ExpectIDs(ReceiveOf("T", "G"), "1#1")
}

// A session that counted the call as running would never expire.
func TestGRPCCallThatEndsBeforeItsSessionExistsLeavesIt(t *testing.T) {
	t.Parallel()
	o := WithNetworkBudget(4 << 20)
	o.Limits.Memory.Ceilings[budget.Sessions] = budget.SessionBytes
	b := Start(t, WithGRPC(), WithOptions(o), With("maxMessageSize=100000", "peregrine.eventLoops=1"))
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("c")
	c.Send(NewMessage("T", "connected"))
	resume := pauseJobs(b)
	ctx, cancel := context.WithCancel(metadata.NewOutgoingContext(c.Ctx, metadata.Pairs("x-mq-client-id", "gone")))
	defer cancel()
	stream, err := c.ReceiveMessage(ctx, ReceiveOf("T", "G"))
	if err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the receive waits for a worker", func() bool { return b.Stats().Network.InFlight == 2 })
	cancel()
	_, _ = stream.Recv()
	c.Send(NewMessage("T", "behind the reset"))
	resume()
	testutil.Eventually(t, "the workers are done", func() bool { return b.Stats().Network.InFlight == 0 })
	c.Send(NewMessage("T", "behind the receive"))
	Expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{})
	if n := b.Stats().GRPC.Sessions; n != 1 {
		t.Errorf("%d sessions", n)
	}
}

// The pop is woken before its session ends, and searches only after the session has released its
// messages. Nothing would end the renewal of what it takes.
func TestGRPCReceiveOfAnEndedSessionKeepsNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("peregrine.eventLoops=1"))
	b.AddTopic("T", "", 1)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	r.AutoRenew = true
	c.Settings(Subscribing("G", "T", "*"))
	b.SendInflating(c, 0)
	held := b.Hold(c, r)
	resumeJobs := pauseJobs(b)
	go c.NotifyClientTermination(c.Ctx, &pb.NotifyClientTerminationRequest{})
	testutil.Eventually(t, "the notice waits for a worker", func() bool { return b.Stats().Network.InFlight == 2 })

	stopped, release := make(chan struct{}), make(chan struct{})
	resumeLoop := sync.OnceFunc(func() { close(release) })
	defer resumeLoop()
	b.Parts().Front.Loops()[0].Post(frontend.TaskFunc(func() {
		close(stopped)
		<-release
	}))
	<-stopped
	request := &produce.Request{Header: SendHeader("T", 0, "UNIQ_KEY\x01m\x02"), Body: []byte("m"), BornHost: new(message.Host)}
	if _, _, err := b.Parts().Produce.NewBatch().Send(request); err != nil {
		t.Fatal(err)
	}
	b.Settle() // dispatch has woken the pop
	resumeJobs()
	testutil.Eventually(t, "the end of the session", func() bool { return len(b.Parts().Clients.ConsumerIDs("G")) == 0 })
	resumeLoop()
	if got := <-held; len(got) > 0 {
		t.Fatalf("the ended session received %s", IDs(got))
	}
	if got := b.DialGRPC("other").Receive(r, 1); got[0].SystemProperties.MessageId != "m" {
		t.Errorf("the other consumer received %s", IDs(got))
	}
}

// The status tells an SDK to look for the successor, and nothing is stored, taken or settled.
func TestGRPCMasterWithoutALeaseServesNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, AsReplica(), WithEndpoint(AnyGRPCPort))
	b.Promote(1, 1)
	b.AddTopic("T", "", 1)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	c.Send(NewMessage("T", "taken"))
	m := c.ExpectIDs(r, "taken#1")[0]
	c.Send(NewMessage("T", "waiting"))

	// As after a freeze, the lease has ended and only the clock shows it.
	b.StopLeaseChecks()
	b.SetLeaseEnd(new(time.Now()))
	const moved = pb.Code_HA_NOT_AVAILABLE
	Expect(c, moved, c.SendMessage, SendOf(NewMessage("T", "late")))
	Expect(c, moved, c.AckMessage, AckOf("G", m))
	Expect(c, moved, c.ChangeInvisibleDuration, ChangeOf("G", m, 0))
	Expect(c, moved, c.ForwardMessageToDeadLetterQueue,
		&pb.ForwardMessageToDeadLetterQueueRequest{Group: Named("G"), Topic: m.Topic, ReceiptHandle: m.SystemProperties.GetReceiptHandle()})
	status, _, _ := c.Poll(c.Ctx, r)
	CheckStatus(t, "the receive", status, moved)
	if s := b.Stats(); s.Sent != 2 || s.Pops.InFlight != 1 {
		t.Errorf("%d sent, %d in flight", s.Sent, s.Pops.InFlight)
	}
}

func TestGRPCConsumersContinueAfterARestart(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, WithGRPC(), OnDisk(disk))
	b.AddTopic("T", "", 1)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	stream, _ := c.Settings(Subscribing("G", "T", "*"))
	c.Send(NewMessage("T", "a"), NewMessage("T", "b"))
	got := c.ExpectIDs(r, "a#1 b#1")
	b.Hold(c, r)
	if !b.Shutdown() {
		t.Error("open streams made the shutdown unclean")
	}
	if _, err := stream.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("Telemetry ended with %v", err)
	}
	b = Start(t, WithGRPC(), OnDisk(disk))
	c = b.DialGRPC("c") // sends no settings
	Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", got[0]))
	Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, ChangeOf("G", got[1], 0))
	c.ExpectIDs(r, "b#2")
	Expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{Group: Named("G"), ClientType: pb.ClientType_SIMPLE_CONSUMER})
	if members := b.Parts().Clients.ConsumerIDs("G"); fmt.Sprint(members) != "[c]" {
		t.Errorf("members %v", members)
	}
}

func TestGRPCConsumersShowInAdminTools(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	b.UpdateGroup(`{"groupName":"Own","retryMaxTimes":2,"consumeMessageOrderly":true,` +
		`"groupRetryPolicy":{"type":"EXPONENTIAL","exponentialRetryPolicy":{"initial":100,"max":900,"multiplier":3}}}`)
	c := b.DialGRPC("c")
	_, own := c.Settings(Subscribing("Own", "T", "*"))
	if e := own.BackoffPolicy.GetExponentialBackoff(); own.BackoffPolicy.MaxAttempts != 3 || !own.GetSubscription().GetFifo() ||
		e.GetMultiplier() != 3 || e.Max.AsDuration() != 900*time.Millisecond {
		t.Errorf("settings %v", own)
	}
	stream, usual := c.Settings(Subscribing("G", "T", "A || B"))
	delays := usual.BackoffPolicy.GetCustomizedBackoff().GetNext()
	testutil.Equal(t, "attempts", usual.BackoffPolicy.MaxAttempts, 17)
	testutil.Equal(t, "number of delays", len(delays), 18)
	testutil.Equal(t, "last delay", delays[17].AsDuration(), 2*time.Hour)
	testutil.Equal(t, "batch size", usual.GetSubscription().GetReceiveBatchSize(), 32)
	if b.Parts().Groups.Find("G") == nil {
		t.Error("the settings have not created group G")
	}
	if left := b.Parts().Clients.ConsumerIDs("Own"); left != nil {
		t.Errorf("the former group still has %v", left)
	}
	done := make(chan error, 1)
	go func() {
		for {
			command, err := stream.Recv()
			if err != nil {
				done <- err
				return
			}
			result := &pb.TelemetryCommand{Status: &pb.Status{Code: pb.Code_OK}, Command: &pb.TelemetryCommand_ThreadStackTrace{
				ThreadStackTrace: &pb.ThreadStackTrace{Nonce: command.GetPrintThreadStackTraceCommand().GetNonce(),
					ThreadStackTrace: new("stack")}}}
			if v := command.GetVerifyMessageCommand(); string(v.GetMessage().GetBody()) == "m" {
				result.Command = &pb.TelemetryCommand_VerifyMessageResult{VerifyMessageResult: &pb.VerifyMessageResult{Nonce: v.Nonce}}
			}
			_ = stream.Send(result)
			if result.GetVerifyMessageResult() != nil {
				_ = stream.CloseSend()
			}
		}
	}()
	c.Send(NewMessage("T", "m"))
	for _, row := range []struct {
		code   wire.RequestCode
		header any
		want   string
	}{
		{wire.RequestGetConsumerConnectionList, wire.ConsumerGroupRequestHeader{ConsumerGroup: "G"}, `"consumeType":"CONSUME_PASSIVELY"`},
		{wire.RequestGetConsumerRunningInfo, wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: "G", ClientID: "c"},
			`"subString":"A || B"`},
		{wire.RequestGetConsumerRunningInfo, wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: "G", ClientID: "c",
			JstackEnable: true},
			`"jstack":"stack"`},
		{wire.RequestConsumeMessageDirectly, wire.ConsumeMessageDirectlyRequestHeader{ConsumerGroup: "G", ClientID: "c",
			MsgID: string(message.AppendOffsetMsgID(nil, brokertest.Host, message.PhyOffset(b.OffsetOf("T", 0, 0))))}, "CR_SUCCESS"},
	} {
		if cmd := b.Admin.Call(row.code, row.header, nil); !strings.Contains(string(cmd.Body), row.want) {
			t.Fatalf("code %d: %s %s", row.code, cmd.Remark, cmd.Body)
		}
	}
	if err := <-done; err != io.EOF {
		t.Errorf("after the client closed its side: %v", err)
	}
}

// mqadmin finds a group's brokers by the route of its retry topic.
func TestGRPCConsumersGetARetryTopic(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("rejectPullConsumerEnable=true"))
	b.UpdateTopic(wire.TopicConfig{TopicName: "T", ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6, Order: true}, "")
	push, simple := b.DialGRPC("push"), b.DialGRPC("simple")
	push.Settings(Subscribing("P", "T", "*"))
	Expect(simple, pb.Code_OK, simple.Heartbeat, &pb.HeartbeatRequest{Group: Named("S"), ClientType: pb.ClientType_SIMPLE_CONSUMER})
	for _, group := range []string{"P", "S"} {
		if b.Parts().Topics.Find("%RETRY%"+group) == nil || b.Parts().Groups.Find(group) == nil ||
			len(b.Parts().Clients.Consumers(group)) != 1 {
			t.Errorf("group %s lacks its retry topic, its settings or its member", group)
		}
	}
	Expect(push, pb.Code_OK, push.Heartbeat, &pb.HeartbeatRequest{Group: Named("P"), ClientType: pb.ClientType_PUSH_CONSUMER})
	if !b.Parts().Topics.IsOrder("%RETRY%P") {
		t.Error("a heartbeat without subscriptions has changed the retry topic")
	}
}

// The calls of the EventHorizon .NET demo, which reaches the broker through a port mapping.
func TestGRPCDotNetDemo(t *testing.T) {
	t.Parallel()
	const topic, id = "eventhorizon-test-topic", "0123456789abcdef0123456789abcdef"
	b := Start(t, WithGRPC(), With("enableLmq=true", "enableMultiDispatch=true", "enablePropertyFilter=true", "recallMessageEnable=true"))
	c := b.DialGRPC("demo")
	used := &pb.Endpoints{Scheme: pb.AddressScheme_DOMAIN_NAME, Addresses: []*pb.Address{{Host: "mapped.example", Port: 18081}}}
	query := &pb.QueryRouteRequest{Topic: Named(topic), Endpoints: used}
	Expect(c, pb.Code_TOPIC_NOT_FOUND, c.QueryRoute, query, "updateTopic -c DefaultCluster -t "+topic)

	b.Admin.CreateTopic(topic, 8)
	b.AddTopic("parent", "LITE", 8)
	b.UpdateGroup(`{"groupName":"lite","attributes":{"+lite.bind.topic":"parent"}}`)
	queues := Expect(c, pb.Code_OK, c.QueryRoute, query).MessageQueues
	want := &pb.MessageQueue{Topic: Named(topic), Id: 7, Permission: pb.Permission_READ_WRITE,
		Broker: &pb.Broker{Name: "test", Endpoints: used}, AcceptMessageTypes: []pb.MessageType{pb.MessageType_NORMAL}}
	if len(queues) != 8 || !proto.Equal(queues[7], want) {
		t.Fatalf("route %v", queues)
	}
	stream, settings := c.Settings(Publishing(topic))
	testutil.Equal(t, "largest body", settings.GetPublishing().MaxBodySize, 4<<20)
	testutil.Equal(t, "validation of message types", settings.GetPublishing().ValidateMessageType, true)
	testutil.Equal(t, "attempts", settings.BackoffPolicy.MaxAttempts, 3)
	testutil.Equal(t, "first delay", settings.BackoffPolicy.GetExponentialBackoff().Initial.AsDuration(), 10*time.Millisecond)
	if settings.Metric == nil || settings.Metric.On {
		t.Errorf("the setting for metrics is %v, want it present and off", settings.Metric)
	}
	if err := stream.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: Publishing(topic)}}); err != nil {
		t.Fatal(err)
	}
	if e := c.Send(NewMessage(topic, id)); len(e) != 1 || e[0].MessageId != id || e[0].TransactionId != id ||
		e[0].Status.Code != pb.Code_OK {
		t.Errorf("entries %v", e)
	}
	Expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{ClientType: pb.ClientType_PRODUCER})
	listed := b.Admin.Call(wire.RequestGetProducerConnectionList, &wire.ProducerGroupRequestHeader{ProducerGroup: topic}, nil)
	if !strings.Contains(string(listed.Body), `"clientId":"demo","language":"DOTNET"`) {
		t.Errorf("producers: %s %s", listed.Remark, listed.Body)
	}
	if again, err := stream.Recv(); again.GetSettings() == nil {
		t.Errorf("second settings: %v, %v", again, err)
	}
	Expect(c, pb.Code_OK, c.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})
	if _, known := b.Parts().Clients.Producers(topic); known {
		t.Error("the producer is still registered")
	}

	// Its simple consumer names a new group and no polling time.
	c = b.DialGRPC("consumer")
	assigned := Expect(c, pb.Code_OK, c.QueryAssignment,
		&pb.QueryAssignmentRequest{Topic: Named(topic), Group: Named("G"), Endpoints: used})
	r := ReceiveOf(topic, "G")
	if r.MessageQueue, r.LongPollingTimeout = assigned.Assignments[0].MessageQueue, nil; len(assigned.Assignments) != 1 ||
		r.MessageQueue.Id != -1 || !proto.Equal(r.MessageQueue.Broker.Endpoints, used) {
		t.Errorf("assignments %v", assigned)
	}
	Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", c.Receive(r, 1)...))
	Expect(c, pb.Code_ILLEGAL_TOPIC, c.SyncLiteSubscription, &pb.SyncLiteSubscriptionRequest{})
	if _, err := c.QueryOffset(c.Ctx, &pb.QueryOffsetRequest{}); status.Code(err) != codes.Unimplemented {
		t.Errorf("QueryOffset: %v", err)
	}
}

// EndTransaction names a transaction only by its id, so a promoted slave must learn the open ones
// from the log. Otherwise the producer's commit fails, and the message waits for a check.
func TestGRPCTransactionEndsOnAPromotedSlave(t *testing.T) {
	t.Parallel()
	old := Start(t, AsReplica(), WithEndpoint(AnyGRPCPort))
	old.Promote(1, 1)
	old.AddTopic("T", "TRANSACTION", 1)
	next := Start(t, AsReplica(), WithEndpoint(AnyGRPCPort))
	next.CatchUp(2, old, 1, 1) // which may reopen it on other ports
	testutil.Eventually(t, "the SyncStateSet", func() bool { return old.Replication().Master.InSync == 2 })
	awaitSync(next)
	old.DialGRPC("c").Send(NewMessage("T", "open", AsHalf))

	next.Promote(2, 2)
	c := next.DialGRPC("c")
	Expect(c, pb.Code_OK, c.EndTransaction, &pb.EndTransactionRequest{
		Topic: Named("T"), MessageId: "open", TransactionId: "open", Resolution: pb.TransactionResolution_COMMIT,
	})
	if got := next.Admin.Drain("T", 0, 0, 1); !slices.Equal(got, []string{"open"}) {
		t.Errorf("delivered %q", got)
	}
}
