package protocols

import (
	"math"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

const framesWindow = 1 << 20

func renewedReceive(topic string) *pb.ReceiveMessageRequest {
	r := ReceiveOf(topic, "G")
	r.AutoRenew = true
	return r
}

// openReceive reads the whole response of a receive, and answers no ping.
func openReceive(c *FrameClient, id uint32, r *pb.ReceiveMessageRequest, metadata ...string) {
	c.T.Helper()
	c.Open(id, pb.MessagingService_ReceiveMessage_FullMethodName, metadata...)
	c.Request(id, true, r)
	outcomeOf(c, id)
}

// answerPing waits for a ping, and returns when the node has read the answer.
func answerPing(c *FrameClient) {
	c.T.Helper()
	for _, isAck := range []bool{false, true} {
		c.Await(func(frame http2.Frame) bool {
			ping, ok := frame.(*http2.PingFrame)
			if ok && !ping.IsAck() {
				c.WritePing(true, ping.Data)
				c.WritePing(false, [8]byte{})
			}
			return ok && ping.IsAck() == isAck
		})
	}
}

func openTelemetry(c *FrameClient, id uint32) {
	c.T.Helper()
	c.Open(id, pb.MessagingService_Telemetry_FullMethodName)
	c.Request(id, false, &pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: Subscribing("G", "T", "*")}})
	c.Await(func(frame http2.Frame) bool {
		return frame.Header().Type == http2.FrameData && frame.Header().StreamID == id
	})
}

func dialAsNginx(b *Broker, t *testing.T) *FrameClient {
	return b.DialFrames(t, math.MaxInt32, http2.Setting{ID: http2.SettingHeaderTableSize})
}

// onEachNode runs a test whose clients use the master, and one whose clients use a slave.
func onEachNode(t *testing.T, test func(t *testing.T, master, node *Broker)) {
	t.Parallel()
	for i, name := range []string{"direct", "forwarded"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			master, slave := Start(t, AsGRPCReplica()).Pair()
			test(t, master, []*Broker{master, slave}[i])
		})
	}
}

// The session lives on, so nothing else would bring these messages back within three hours.
func TestGRPCLostResponseReturnsUncounted(t *testing.T) {
	onEachNode(t, func(t *testing.T, master, node *Broker) {
		master.UpdateGroup(`{"groupName":"G","consumeMessageOrderly":true}`)
		same, r := node.DialGRPC("frames"), renewedReceive("T")
		same.Settings(Subscribing("G", "T", "*"))
		same.Send(NewMessage("T", "a"))

		cut := node.DialFrames(t, framesWindow)
		openReceive(cut, 1, r)
		cut.Conn.Close()
		Expect(same, pb.Code_OK, same.AckMessage, AckOf("G", same.ExpectIDs(r, "a#1")...))

		same.Send(NewMessage("T", "b"))
		cancelled := node.DialFrames(t, framesWindow)
		openReceive(cancelled, 1, ReceiveOf("T", "G")) // for an hour
		cancelled.WriteRSTStream(1, http2.ErrCodeCancel)
		cancelled.Output.Flush()
		same.ExpectIDs(r, "b#1")
	})
}

// The Java SDK answers pings on one thread and decodes responses on another. If the second thread
// is starved, the SDK resets the call at its deadline, long after the answer to the ping.
func TestGRPCResetAfterTheConfirmationReturnsOnlyThatResponse(t *testing.T) {
	onEachNode(t, func(t *testing.T, master, node *Broker) {
		master.AddTopic("U", "", 1)
		same, c := node.DialGRPC("frames"), node.DialFrames(t, framesWindow)
		openTelemetry(c, 1)
		take := func(id uint32, topic, body string) {
			master.DialGRPC("producer").Send(NewMessage(topic, body))
			openReceive(c, id, renewedReceive(topic), "grpc-timeout", "33S")
			answerPing(c)
		}
		take(3, "T", "held")
		take(5, "T", "dropped")
		take(7, "U", "held")
		c.WriteRSTStream(5, http2.ErrCodeCancel)
		c.Output.Flush()
		same.ExpectIDs(renewedReceive("T"), "dropped#1")
		testutil.Equal(t, "the messages that have returned", master.Stats().Pops.Retried, 1)
	})
}

// The lost message shows when the other one would have returned.
func TestGRPCConfirmedMessageOutlastsItsConnection(t *testing.T) {
	onEachNode(t, func(t *testing.T, _, node *Broker) {
		same, r := node.DialGRPC("frames"), renewedReceive("T")
		c := node.DialFrames(t, framesWindow)
		openTelemetry(c, 1)
		same.Send(NewMessage("T", "read"))
		openReceive(c, 3, r)
		answerPing(c)
		same.Send(NewMessage("T", "lost"))
		openReceive(c, 5, r)
		c.Conn.Close()
		same.ExpectIDs(r, "lost#1")
	})
}

// That SDK may never repeat an ack that was lost with the connection.
func TestGRPCConfirmedMessageOfTheRustSDKEndsWithItsConnection(t *testing.T) {
	onEachNode(t, func(t *testing.T, _, node *Broker) {
		other, r := node.DialGRPC("other"), renewedReceive("T")
		other.Send(NewMessage("T", "a"))
		c := node.DialFrames(t, framesWindow)
		openReceive(c, 1, r, "x-mq-language", "RUST")
		answerPing(c)
		c.Conn.Close()
		other.ExpectIDs(r, "a#1")
	})
}

// nginx closes its connection after each call, and shows the loss of its client only in Telemetry.
func TestGRPCBehindAProxyTelemetryDecides(t *testing.T) {
	onEachNode(t, func(t *testing.T, _, node *Broker) {
		other, r := node.DialGRPC("other"), renewedReceive("T")
		telemetry := dialAsNginx(node, t)
		openTelemetry(telemetry, 1)
		take := func(body string, c *FrameClient) {
			other.Send(NewMessage("T", body))
			openReceive(c, 1, r)
			c.Conn.Close()
		}
		take("proxied", dialAsNginx(node, t))
		take("lost", node.DialFrames(t, framesWindow))
		other.ExpectIDs(r, "lost#1")
		take("last", dialAsNginx(node, t))
		telemetry.Conn.Close()

		// On a slow machine, the first is too old to be in doubt.
		for got := other.Receive(oneAtATime(r), 1); IDs(got) != "last#1"; got = other.Receive(oneAtATime(r), 1) {
			if IDs(got) != "proxied#1" {
				t.Fatalf("received %s", IDs(got))
			}
		}
	})
}

func oneAtATime(r *pb.ReceiveMessageRequest) *pb.ReceiveMessageRequest {
	r.BatchSize = 1
	return r
}

func TestGRPCLostLiteResponseReturns(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.Admin.CreateParent()
	b.Admin.BindGroup("G")
	same, r := b.DialGRPC("frames"), renewedReceive("P")
	Expect(same, pb.Code_OK, same.SyncLiteSubscription, SyncOf(pb.LiteSubscriptionAction_PARTIAL_ADD, "x"))
	same.Send(NewMessage("P", "a", InLite("x")))
	cut := b.DialFrames(t, framesWindow)
	openReceive(cut, 1, r)
	cut.Conn.Close()
	same.ExpectIDs(r, "a#1")
}

func TestGRPCClientKeepsItsMessageAcrossARestart(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, WithGRPC(), OnDisk(disk), With("defaultInvisibleTimeMills=100"))
	b.AddTopic("T", "", 1)
	c, r := b.DialGRPC("c"), renewedReceive("T")
	c.Send(NewMessage("T", "a"))
	got := c.ExpectIDs(r, "a#1")
	b.Shutdown()

	// The end of the new session makes the handle stale only if that has adopted the message.
	b = Start(t, WithGRPC(), OnDisk(disk))
	c = b.DialGRPC("c")
	c.Settings(Subscribing("G", "T", "*"))
	if retried := b.Stats().Pops.Retried; retried != 0 {
		t.Fatalf("%d retries", retried)
	}
	Expect(c, pb.Code_OK, c.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})
	Expect(c, pb.Code_INVALID_RECEIPT_HANDLE, c.ChangeInvisibleDuration, ChangeOf("G", got[0], 0))
	b.DialGRPC("next").ExpectIDs(r, "a#1")
}
