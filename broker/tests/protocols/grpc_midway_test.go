package protocols

import (
	"context"
	"fmt"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
)

// The first message has entered the loop's batch when the second is rejected.
func TestGRPCRejectedSendLeavesNothingInTheBatch(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("peregrine.eventLoops=1"))
	b.AddTopic("T", "NORMAL", 1)
	c := b.DialGRPC("c")
	mixed := SendOf(NewMessage("T", "valid"), NewMessage("T", "ordered", InGroup("g")))
	Expect(c, pb.Code_MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, c.SendMessage, mixed)
	c.Send(NewMessage("T", "next"))
	c.ExpectIDs(ReceiveOf("T", "G"), "next#1")
}

func TestGRPCInflatesNoFurtherThanTheClientReads(t *testing.T) {
	t.Parallel()
	const count = 16
	b := Start(t, WithGRPC(), With("peregrine.eventLoops=1"))
	b.AddTopic("T", "", 1)
	b.AddTopic("Other", "", 1)
	c := b.DialGRPC("raw")
	b.SendInflating(c, count)
	before := b.Stats().Control
	DialHTTP2(t, b.GRPCTarget).Call(pb.MessagingService_ReceiveMessage_FullMethodName, Encode(ReceiveOf("T", "G")), 0)
	testutil.Eventually(t, "the pop", func() bool { return b.Stats().Pops.InFlight > 0 })
	testutil.Eventually(t, "the workers are done", func() bool {
		jobs := b.Stats().Control
		idle := b.Stats().Network.InFlight == 0
		c.Send(NewMessage("Other", "x")) // the loop may have been about to submit the next job
		return idle && b.Stats().Network.InFlight == 0 && b.Stats().Control == jobs
	})
	if jobs := b.Stats().Control - before; jobs > 1 { // the pop, perhaps; the first piece is no job
		t.Errorf("%d jobs for a client that reads nothing", jobs)
	}
}

// A client that reconnects opens its new stream before the broker notices the end of the old one.
func TestGRPCChecksUseTheNewerTelemetryStream(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With(QuickChecks...))
	b.AddTopic("T", "TRANSACTION", 1)
	before, after := b.DialGRPC("c"), b.DialGRPC("c")
	before.Settings(Publishing("T"))
	ctx, cancel := context.WithTimeout(after.Ctx, 30*time.Second)
	defer cancel()
	after.Ctx = ctx
	stream, _ := after.Settings(Publishing("T"))
	open := b.Stats().Network.Connections
	before.Conn.Close()
	testutil.Eventually(t, "the close", func() bool { return b.Stats().Network.Connections < open })
	after.Send(NewMessage("T", "half", AsHalf))
	if command, err := stream.Recv(); command.GetRecoverOrphanedTransactionCommand().GetTransactionId() != "half" {
		t.Errorf("%v, %v", command, err)
	}
}

// The limit on commands applies to those that wait, not to all that a stream has carried.
func TestGRPCTelemetryCarriesAnyNumberOfChecks(t *testing.T) {
	t.Parallel()
	const count = 1100
	b := Start(t, WithGRPC(), With(QuickChecks...))
	b.AddTopic("T", "TRANSACTION", 1)
	c := b.DialGRPC("c")
	ctx, cancel := context.WithTimeout(c.Ctx, 30*time.Second)
	defer cancel()
	c.Ctx = ctx
	stream, _ := c.Settings(Publishing("T"))
	var halves []*pb.Message
	for i := range count {
		halves = append(halves, NewMessage("T", fmt.Sprint(i), AsHalf))
	}
	c.Send(halves...)
	for i := range count {
		if _, err := stream.Recv(); err != nil {
			t.Fatalf("after %d checks: %v", i, err)
		}
	}
}
