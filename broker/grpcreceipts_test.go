package broker

import (
	"math"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"

	"peregrine/internal/sysio/faultfs"
)

const framesWindow = 1 << 20

func renewedReceive(topic string) *pb.ReceiveMessageRequest {
	r := receiveOf(topic, "G")
	r.AutoRenew = true
	return r
}

// receive reads the whole response of a receive, and answers no ping.
func (c *frameClient) receive(id uint32, r *pb.ReceiveMessageRequest, metadata ...string) {
	c.t.Helper()
	c.open(id, pb.MessagingService_ReceiveMessage_FullMethodName, metadata...)
	c.request(id, true, r)
	c.outcome(id)
}

// answerPing waits for a ping, and returns when the node has read the answer.
func (c *frameClient) answerPing() {
	c.t.Helper()
	for _, isAck := range []bool{false, true} {
		c.await(func(frame http2.Frame) bool {
			ping, ok := frame.(*http2.PingFrame)
			if ok && !ping.IsAck() {
				c.WritePing(true, ping.Data)
				c.WritePing(false, [8]byte{})
			}
			return ok && ping.IsAck() == isAck
		})
	}
}

func (c *frameClient) openTelemetry(id uint32) {
	c.t.Helper()
	c.open(id, pb.MessagingService_Telemetry_FullMethodName)
	c.request(id, false, &pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: subscribing("G", "T", "*")}})
	c.await(func(frame http2.Frame) bool {
		return frame.Header().Type == http2.FrameData && frame.Header().StreamID == id
	})
}

func (b *testBroker) dialAsNginx(t *testing.T) *frameClient {
	return b.dialFrames(t, math.MaxInt32, http2.Setting{ID: http2.SettingHeaderTableSize})
}

// onEachNode runs a test whose clients use the master, and one whose clients use a slave.
func onEachNode(t *testing.T, test func(t *testing.T, master, node *testBroker)) {
	t.Parallel()
	for i, name := range []string{"direct", "forwarded"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			master, slave := Start(t, AsGRPCReplica()).Pair()
			test(t, master, []*testBroker{master, slave}[i])
		})
	}
}

// The session lives on, so nothing else would bring these messages back within three hours.
func TestGRPCLostResponseReturnsUncounted(t *testing.T) {
	onEachNode(t, func(t *testing.T, master, node *testBroker) {
		master.updateGroup(`{"groupName":"G","consumeMessageOrderly":true}`)
		same, r := node.dialGRPC("frames"), renewedReceive("T")
		same.settings(subscribing("G", "T", "*"))
		same.send(newMessage("T", "a"))

		cut := node.dialFrames(t, framesWindow)
		cut.receive(1, r)
		cut.conn.Close()
		expect(same, pb.Code_OK, same.AckMessage, ackOf("G", same.expectIDs(r, "a#1")...))

		same.send(newMessage("T", "b"))
		cancelled := node.dialFrames(t, framesWindow)
		cancelled.receive(1, receiveOf("T", "G")) // for an hour
		cancelled.WriteRSTStream(1, http2.ErrCodeCancel)
		cancelled.output.Flush()
		same.expectIDs(r, "b#1")
	})
}

// The lost message shows when the other one would have returned.
func TestGRPCConfirmedMessageOutlastsItsConnection(t *testing.T) {
	onEachNode(t, func(t *testing.T, _, node *testBroker) {
		same, r := node.dialGRPC("frames"), renewedReceive("T")
		c := node.dialFrames(t, framesWindow)
		c.openTelemetry(1)
		same.send(newMessage("T", "read"))
		c.receive(3, r)
		c.answerPing()
		same.send(newMessage("T", "lost"))
		c.receive(5, r)
		c.conn.Close()
		same.expectIDs(r, "lost#1")
	})
}

// That SDK may never repeat an ack that was lost with the connection.
func TestGRPCConfirmedMessageOfTheRustSDKEndsWithItsConnection(t *testing.T) {
	onEachNode(t, func(t *testing.T, _, node *testBroker) {
		other, r := node.dialGRPC("other"), renewedReceive("T")
		other.send(newMessage("T", "a"))
		c := node.dialFrames(t, framesWindow)
		c.receive(1, r, "x-mq-language", "RUST")
		c.answerPing()
		c.conn.Close()
		other.expectIDs(r, "a#1")
	})
}

// nginx closes its connection after each call, and shows the loss of its client only in Telemetry.
func TestGRPCBehindAProxyTelemetryDecides(t *testing.T) {
	onEachNode(t, func(t *testing.T, _, node *testBroker) {
		other, r := node.dialGRPC("other"), renewedReceive("T")
		telemetry := node.dialAsNginx(t)
		telemetry.openTelemetry(1)
		take := func(body string, c *frameClient) {
			other.send(newMessage("T", body))
			c.receive(1, r)
			c.conn.Close()
		}
		take("proxied", node.dialAsNginx(t))
		take("lost", node.dialFrames(t, framesWindow))
		other.expectIDs(r, "lost#1")
		take("last", node.dialAsNginx(t))
		telemetry.conn.Close()

		// On a slow machine, the first is too old to be in doubt.
		for got := other.receive(oneAtATime(r), 1); ids(got) != "last#1"; got = other.receive(oneAtATime(r), 1) {
			if ids(got) != "proxied#1" {
				t.Fatalf("received %s", ids(got))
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
	b.admin.createParent()
	b.admin.bindGroup("G")
	same, r := b.dialGRPC("frames"), renewedReceive("P")
	expect(same, pb.Code_OK, same.SyncLiteSubscription, syncOf(pb.LiteSubscriptionAction_PARTIAL_ADD, "x"))
	same.send(newMessage("P", "a", inLite("x")))
	cut := b.dialFrames(t, framesWindow)
	cut.receive(1, r)
	cut.conn.Close()
	same.expectIDs(r, "a#1")
}

func TestGRPCClientKeepsItsMessageAcrossARestart(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, WithGRPC(), OnDisk(disk), With("defaultInvisibleTimeMills=100"))
	b.addTopic("T", "", 1)
	c, r := b.dialGRPC("c"), renewedReceive("T")
	c.send(newMessage("T", "a"))
	got := c.expectIDs(r, "a#1")
	b.stop()

	// The end of the new session makes the handle stale only if that has adopted the message.
	b = Start(t, WithGRPC(), OnDisk(disk))
	c = b.dialGRPC("c")
	c.settings(subscribing("G", "T", "*"))
	if retried := b.pops.Stats().Retried; retried != 0 {
		t.Fatalf("%d retries", retried)
	}
	expect(c, pb.Code_OK, c.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})
	expect(c, pb.Code_INVALID_RECEIPT_HANDLE, c.ChangeInvisibleDuration, changeOf("G", got[0], 0))
	b.dialGRPC("next").expectIDs(r, "a#1")
}
