package protocols

import (
	"encoding/binary"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	"google.golang.org/protobuf/proto"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
)

// busyConsumer is a push consumer that, like the Node SDK, runs its listener on the thread that
// reads its socket. While a test sleeps, the listener is busy and no ping is answered.
type busyConsumer struct {
	*FrameClient
	broker   *Broker
	lastID   uint32
	language string
}

// withBusyConsumer runs a test in virtual time. The topic T has a message for each body.
func withBusyConsumer(t *testing.T, bodies []string, test func(t *testing.T, c *busyConsumer)) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC())
		b.AddTopic("T", "", 1)
		for _, body := range bodies {
			b.DialGRPC("producer").Send(NewMessage("T", body))
		}
		c := &busyConsumer{FrameClient: b.DialFrames(t, framesWindow), broker: b, lastID: 1}
		c.Conn.SetDeadline(time.Time{})
		openTelemetry(c.FrameClient, 1)
		test(t, c)
	})
}

// start begins a call with the deadline that the SDKs give a receive.
func (c *busyConsumer) start(method string, request proto.Message) {
	c.lastID += 2
	c.Open(c.lastID, method, "grpc-timeout", "33S", "x-mq-language", c.language)
	c.Request(c.lastID, true, request)
	c.Output.Flush()
}

// finish reads the response of the latest call, and answers the pings that precede it.
func (c *busyConsumer) finish() (data []byte) {
	c.T.Helper()
	c.Await(func(frame http2.Frame) bool {
		switch f := frame.(type) {
		case *http2.PingFrame:
			c.WritePing(true, f.Data)
			c.Output.Flush()
		case *http2.DataFrame:
			data = append(data, f.Data()...)
		case *http2.MetaHeadersFrame:
			return f.StreamID == c.lastID && f.StreamEnded()
		}
		return false
	})
	return data
}

func (c *busyConsumer) receive() (messages []*pb.Message) {
	c.start(pb.MessagingService_ReceiveMessage_FullMethodName, renewedReceive("T"))
	for data := c.finish(); len(data) > 0; {
		end := 5 + binary.BigEndian.Uint32(data[1:])
		var part pb.ReceiveMessageResponse
		if err := proto.Unmarshal(data[5:end], &part); err != nil {
			c.T.Fatal(err)
		}
		if m := part.GetMessage(); m != nil {
			messages = append(messages, m)
		}
		data = data[end:]
	}
	return messages
}

func (c *busyConsumer) ack(m *pb.Message) {
	c.T.Helper()
	c.start(pb.MessagingService_AckMessage_FullMethodName, AckOf("G", m))
	var response pb.AckMessageResponse
	if err := proto.Unmarshal(c.finish()[5:], &response); err != nil {
		c.T.Fatal(err)
	}
	CheckStatus(c.T, "the ack", response.Status, pb.Code_OK)
}

// run sends heartbeats and answers pings for the given time.
func (c *busyConsumer) run(d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(2 * time.Second) {
		c.start(pb.MessagingService_Heartbeat_FullMethodName, &pb.HeartbeatRequest{})
		c.finish()
	}
}

func (c *busyConsumer) expectRetries(want uint64) {
	c.T.Helper()
	testutil.Equal(c.T, "the messages that have returned", c.broker.Stats().Pops.Retried, want)
}

func TestGRPCBusyListenerRunsOnce(t *testing.T) {
	for _, busy := range []time.Duration{35 * time.Second, 10 * time.Minute} {
		t.Run(busy.String(), func(t *testing.T) {
			withBusyConsumer(t, []string{"a"}, func(t *testing.T, c *busyConsumer) {
				got := c.receive()
				time.Sleep(busy)

				// The listener ends with some work that does not block.
				c.run(10 * time.Second)
				c.ack(got[0])
				c.run(time.Minute)
				c.expectRetries(0)
			})
		})
	}
}

// The client starts its next receive just before its listener blocks.
func TestGRPCOneCallDoesNotShowThatAClientRuns(t *testing.T) {
	withBusyConsumer(t, []string{"a"}, func(t *testing.T, c *busyConsumer) {
		c.receive()
		time.Sleep(2 * time.Second)
		c.start(pb.MessagingService_Heartbeat_FullMethodName, &pb.HeartbeatRequest{})
		time.Sleep(time.Minute)
		c.expectRetries(0)
	})
}

func TestGRPCNodeListenerMayBlockAndThenWorkForLong(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC())
		b.AddTopic("T", "", 1)
		b.DialGRPC("producer").Send(NewMessage("T", "a"))
		c := &busyConsumer{FrameClient: b.DialFrames(t, framesWindow), broker: b, lastID: 1, language: "HTTP"}
		c.Conn.SetDeadline(time.Time{})
		c.receive()
		openTelemetry(c.FrameClient, c.lastID+2) // after the receive, whose language the session keeps
		c.lastID += 2
		time.Sleep(35 * time.Second)
		c.run(14 * time.Minute)
		c.expectRetries(0)
		c.run(2 * time.Minute)
		c.expectRetries(1)
	})
}

func TestGRPCListenerMayBlockAfterItsMessageIsConfirmed(t *testing.T) {
	withBusyConsumer(t, []string{"a"}, func(t *testing.T, c *busyConsumer) {
		got := c.receive()
		c.run(5 * time.Second)
		time.Sleep(3 * time.Minute)
		c.ack(got[0])
		c.expectRetries(0)
	})
}

func TestGRPCOneAckConfirmsALateResponse(t *testing.T) {
	withBusyConsumer(t, []string{"a", "b"}, func(t *testing.T, c *busyConsumer) {
		got := c.receive()
		time.Sleep(40 * time.Second)
		c.ack(got[0])
		c.run(2 * time.Minute)
		c.ack(got[1])
		c.expectRetries(0)
	})
}

// The client was blocked when the response came, and has failed the call at its deadline.
func TestGRPCResponseThatABusyClientHasDroppedReturns(t *testing.T) {
	withBusyConsumer(t, []string{"a"}, func(t *testing.T, c *busyConsumer) {
		c.start(pb.MessagingService_ReceiveMessage_FullMethodName, renewedReceive("T"))
		time.Sleep(40 * time.Second)
		c.finish()
		c.run(40 * time.Second)
		testutil.Equal(t, "the next delivery", IDs(c.receive()), "a#1")
	})
}

// A relay has dropped the response and hides the end of the connection from the broker.
func TestGRPCResponseReturnsIfItsClientRunsOnAnotherConnection(t *testing.T) {
	withBusyConsumer(t, []string{"a"}, func(t *testing.T, c *busyConsumer) {
		c.start(pb.MessagingService_ReceiveMessage_FullMethodName, renewedReceive("T"))
		time.Sleep(time.Second)
		again := &busyConsumer{FrameClient: c.broker.DialFrames(t, framesWindow), broker: c.broker, lastID: 1}
		again.Conn.SetDeadline(time.Time{})
		again.run(35 * time.Second)
		c.expectRetries(1)
	})
}

func TestGRPCStoppedConsumerLosesItsMessageInTheEnd(t *testing.T) {
	withBusyConsumer(t, []string{"a"}, func(t *testing.T, c *busyConsumer) {
		c.receive()
		time.Sleep(14 * time.Minute)
		c.expectRetries(0)
		time.Sleep(2 * time.Minute)
		c.expectRetries(1)
		testutil.Equal(t, "the warnings", c.broker.Log.Count("has not read from its connection"), 1)
	})
}

func TestGRPCBusyConsumerLeavesNewMessagesToOthers(t *testing.T) {
	withBusyConsumer(t, []string{"a"}, func(t *testing.T, c *busyConsumer) {
		c.receive()
		c.start(pb.MessagingService_ReceiveMessage_FullMethodName, renewedReceive("T"))
		time.Sleep(3 * time.Second)
		idle := c.broker.DialGRPC("idle")
		polled := c.broker.Hold(idle, renewedReceive("T"))
		idle.Send(NewMessage("T", "b"))
		testutil.Equal(t, "what the idle member gets", IDs(<-polled), "b#1")
	})
}

// nginx answers pings itself, so only the missing calls show that the consumer is busy or gone.
func TestGRPCBehindAProxyAConsumerMayBeSilentAsLongAsWithApache(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC())
		b.AddTopic("T", "", 1)
		b.DialGRPC("producer").Send(NewMessage("T", "a"))
		nginx := &busyConsumer{FrameClient: dialAsNginx(b, t), broker: b, lastID: 1}
		nginx.Conn.SetDeadline(time.Time{})
		openTelemetry(nginx.FrameClient, 1)
		nginx.receive()
		answerPings := func(d time.Duration) {
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(10 * time.Second) {
				nginx.WritePing(true, [8]byte{})
				nginx.Output.Flush()
			}
		}
		answerPings(110 * time.Second)
		nginx.expectRetries(0)
		answerPings(30 * time.Second)
		nginx.expectRetries(1)
	})
}
