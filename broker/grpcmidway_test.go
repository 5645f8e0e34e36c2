package broker

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc/metadata"

	"peregrine/broker/front/frontend"
	"peregrine/broker/produce"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

// The first message has entered the loop's batch when the second is rejected.
func TestGRPCRejectedSendLeavesNothingInTheBatch(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("peregrine.eventLoops=1"))
	b.addTopic("T", "NORMAL", 1)
	c := b.dialGRPC("c")
	mixed := sendOf(newMessage("T", "valid"), newMessage("T", "ordered", inGroup("g")))
	expect(c, pb.Code_MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, c.SendMessage, mixed)
	c.send(newMessage("T", "next"))
	c.expectIDs(receiveOf("T", "G"), "next#1")
}

// sendInflating stores small records that a worker delivers one at a time, and lets the next pop of
// group G take them on the loop.
func (b *testBroker) sendInflating(c *grpcClient, count int) {
	c.send(newMessage("T", "first"))
	expect(c, pb.Code_OK, c.AckMessage, ackOf("G", c.expectIDs(receiveOf("T", "G"), "first#1")...))
	for i := range count {
		m := newMessage("T", fmt.Sprint(i))
		m.Body = make([]byte, 200<<10)
		c.send(gzipped(m))
	}
	b.settle()
}

// receiveFirstPiece begins a receive of two messages. The second waits for a worker until resume.
func (b *testBroker) receiveFirstPiece(ctx context.Context, c *grpcClient) (_ pb.MessagingService_ReceiveMessageClient, resume func()) {
	b.sendInflating(c, 2)
	resumeFirst := b.pauseJobs()
	stream, err := c.ReceiveMessage(ctx, receiveOf("T", "G"))
	if err != nil {
		b.t.Fatal(err)
	}
	testutil.Eventually(b.t, "the messages are taken", func() bool { return b.pops.Stats().InFlight == 2 })
	resume = b.pauseJobs()
	resumeFirst()
	for range 2 { // the status and a message
		if _, err := stream.Recv(); err != nil {
			b.t.Fatal(err)
		}
	}
	return stream, resume
}

// SDKs drop the messages of a stream that fails, also those that have arrived.
func TestGRPCCancelledReceiveGivesBackTheWrittenMessagesToo(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("peregrine.eventLoops=1"))
	b.addTopic("T", "", 1)
	c := b.dialGRPC("c")
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	b.receiveFirstPiece(ctx, c)
	cancel()
	if got := ids(b.dialGRPC("other").receive(receiveOf("T", "G"), 2)); got != "0#1 1#1" && got != "1#1 0#1" {
		t.Errorf("received %s", got)
	}
}

// A second status would make an SDK drop the message that stays invisible for it.
func TestGRPCRevocationShortensADelivery(t *testing.T) {
	t.Parallel()
	b := Start(t, With("peregrine.eventLoops=1"), WithACL())
	b.addUser("u", "Allow * Pub,Sub")
	c := b.grpcAs("id", "u", "u-secret")
	stream, resume := b.receiveFirstPiece(c.ctx, c)
	b.grant("u", "Deny Topic:T Sub")
	resume()
	if last, err := stream.Recv(); last.GetDeliveryTimestamp() == nil {
		t.Errorf("the receive continued with %.200v, %v", last, err)
	}
	b.grpcAs("other", "root", "root-secret").expectIDs(receiveOf("T", "G"), "1#1")
}

func TestGRPCInflatesNoFurtherThanTheClientReads(t *testing.T) {
	t.Parallel()
	const count = 16
	b := Start(t, WithGRPC(), With("peregrine.eventLoops=1"))
	b.addTopic("T", "", 1)
	b.addTopic("Other", "", 1)
	c := b.dialGRPC("raw")
	b.sendInflating(c, count)
	before := b.Stats().Control
	dialHTTP2(t, b.grpcAddr).call(pb.MessagingService_ReceiveMessage_FullMethodName, encode(receiveOf("T", "G")), 0)
	testutil.Eventually(t, "the workers are done", func() bool {
		jobs := b.Stats().Control
		idle := b.Stats().Network.InFlight == 0
		c.send(newMessage("Other", "x")) // the loop may have been about to submit the next job
		return jobs > before && idle && b.Stats().Control == jobs
	})
	if jobs := b.Stats().Control - before; jobs > 2 { // the pop, perhaps, and one piece
		t.Errorf("%d jobs for a client that reads nothing", jobs)
	}
}

// A client that reconnects opens its new stream before the broker notices the end of the old one.
func TestGRPCChecksUseTheNewerTelemetryStream(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With(quickChecks...))
	b.addTopic("T", "TRANSACTION", 1)
	before, after := b.dialGRPC("c"), b.dialGRPC("c")
	before.settings(publishing("T"))
	ctx, cancel := context.WithTimeout(after.ctx, 30*time.Second)
	defer cancel()
	after.ctx = ctx
	stream, _ := after.settings(publishing("T"))
	open := b.Stats().Network.Connections
	before.conn.Close()
	testutil.Eventually(t, "the close", func() bool { return b.Stats().Network.Connections < open })
	after.send(newMessage("T", "half", asHalf))
	if command, err := stream.Recv(); command.GetRecoverOrphanedTransactionCommand().GetTransactionId() != "half" {
		t.Errorf("%v, %v", command, err)
	}
}

// A session that counted the call as running would never expire.
func TestGRPCCallThatEndsBeforeItsSessionExistsLeavesIt(t *testing.T) {
	t.Parallel()
	o := withNetworkBudget(4 << 20)
	o.Limits.Memory.Ceilings[budget.Sessions] = budget.SessionBytes
	b := Start(t, WithGRPC(), WithOptions(o), With("maxMessageSize=100000", "peregrine.eventLoops=1"))
	b.addTopic("T", "", 1)
	c := b.dialGRPC("c")
	c.send(newMessage("T", "connected"))
	resume := b.pauseJobs()
	ctx, cancel := context.WithCancel(metadata.NewOutgoingContext(c.ctx, metadata.Pairs("x-mq-client-id", "gone")))
	defer cancel()
	stream, err := c.ReceiveMessage(ctx, receiveOf("T", "G"))
	if err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the receive waits for a worker", func() bool { return b.Stats().Network.InFlight == 2 })
	cancel()
	_, _ = stream.Recv()
	c.send(newMessage("T", "behind the reset"))
	resume()
	testutil.Eventually(t, "the workers are done", func() bool { return b.Stats().Network.InFlight == 0 })
	c.send(newMessage("T", "behind the receive"))
	expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{})
	if n := b.Stats().GRPC.Sessions; n != 1 {
		t.Errorf("%d sessions", n)
	}
}

// The pop is woken before its session ends, and searches only after the session has released its
// messages. Nothing would end the renewal of what it takes.
func TestGRPCReceiveOfAnEndedSessionKeepsNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("peregrine.eventLoops=1"))
	b.addTopic("T", "", 1)
	c, r := b.dialGRPC("c"), receiveOf("T", "G")
	r.AutoRenew = true
	c.settings(subscribing("G", "T", "*"))
	b.sendInflating(c, 0)
	held := b.hold(c, r)
	resumeJobs := b.pauseJobs()
	go c.NotifyClientTermination(c.ctx, &pb.NotifyClientTerminationRequest{})
	testutil.Eventually(t, "the notice waits for a worker", func() bool { return b.Stats().Network.InFlight == 2 })

	stopped, release := make(chan struct{}), make(chan struct{})
	resumeLoop := sync.OnceFunc(func() { close(release) })
	defer resumeLoop()
	b.front.Loops()[0].Post(frontend.TaskFunc(func() {
		close(stopped)
		<-release
	}))
	<-stopped
	request := &produce.Request{Header: sendHeader("T", 0, "UNIQ_KEY\x01m\x02"), Body: []byte("m"), BornHost: new(message.Host)}
	if _, _, err := b.produce.NewBatch().Send(request); err != nil {
		t.Fatal(err)
	}
	b.settle() // dispatch has woken the pop
	resumeJobs()
	testutil.Eventually(t, "the end of the session", func() bool { return len(b.clients.ConsumerIDs("G")) == 0 })
	resumeLoop()
	if got := <-held; len(got) > 0 {
		t.Fatalf("the ended session received %s", ids(got))
	}
	if got := b.dialGRPC("other").receive(r, 1); got[0].SystemProperties.MessageId != "m" {
		t.Errorf("the other consumer received %s", ids(got))
	}
}

// The limit on commands applies to those that wait, not to all that a stream has carried.
func TestGRPCTelemetryCarriesAnyNumberOfChecks(t *testing.T) {
	t.Parallel()
	const count = 1100
	b := Start(t, WithGRPC(), With(quickChecks...))
	b.addTopic("T", "TRANSACTION", 1)
	c := b.dialGRPC("c")
	ctx, cancel := context.WithTimeout(c.ctx, 30*time.Second)
	defer cancel()
	c.ctx = ctx
	stream, _ := c.settings(publishing("T"))
	var halves []*pb.Message
	for i := range count {
		halves = append(halves, newMessage("T", fmt.Sprint(i), asHalf))
	}
	c.send(halves...)
	for i := range count {
		if _, err := stream.Recv(); err != nil {
			t.Fatalf("after %d checks: %v", i, err)
		}
	}
}

// The status tells an SDK to look for the successor, and nothing is stored, taken or settled.
func TestGRPCMasterWithoutALeaseServesNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, AsReplica(), WithEndpoint(anyGRPCPort))
	b.promote(1, 1)
	b.addTopic("T", "", 1)
	c, r := b.dialGRPC("c"), receiveOf("T", "G")
	c.send(newMessage("T", "taken"))
	m := c.expectIDs(r, "taken#1")[0]
	c.send(newMessage("T", "waiting"))

	// As after a freeze, the lease has ended and only the clock shows it.
	b.role.lease.loops.Stop()
	b.role.lease.end.Store(new(time.Now()))
	const moved = pb.Code_HA_NOT_AVAILABLE
	expect(c, moved, c.SendMessage, sendOf(newMessage("T", "late")))
	expect(c, moved, c.AckMessage, ackOf("G", m))
	expect(c, moved, c.ChangeInvisibleDuration, changeOf("G", m, 0))
	expect(c, moved, c.ForwardMessageToDeadLetterQueue,
		&pb.ForwardMessageToDeadLetterQueueRequest{Group: named("G"), Topic: m.Topic, ReceiptHandle: m.SystemProperties.GetReceiptHandle()})
	status, _, _ := c.poll(c.ctx, r)
	checkStatus(t, "the receive", status, moved)
	if s := b.Stats(); s.Sent != 2 || s.Pops.InFlight != 1 {
		t.Errorf("%d sent, %d in flight", s.Sent, s.Pops.InFlight)
	}
}
