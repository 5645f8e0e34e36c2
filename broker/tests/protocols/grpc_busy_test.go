package protocols

import (
	"encoding/binary"
	"fmt"
	"io"
	"slices"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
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
		test(t, dialBusyConsumer(t, b))
	})
}

// dialBusyConsumer connects a member of the group G to a node, and opens its Telemetry stream.
func dialBusyConsumer(t *testing.T, node *Broker) *busyConsumer {
	c := &busyConsumer{FrameClient: node.DialFrames(t, framesWindow), broker: node, lastID: 1}
	c.Conn.SetDeadline(time.Time{})
	openTelemetry(c.FrameClient, 1)
	return c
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

// keepConnection keeps the connection alive for the given time, as a proxy does, and makes no call.
func (c *busyConsumer) keepConnection(d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(10 * time.Second) {
		c.WritePing(true, [8]byte{})
		c.Output.Flush()
	}
}

func (c *busyConsumer) expectRetries(want uint64) {
	c.T.Helper()
	testutil.Equal(c.T, "the messages that have returned", c.broker.Stats().Pops.Retried, want)
}

func TestGRPCBusyListenerRunsOnce(t *testing.T) {
	for _, busy := range []time.Duration{35 * time.Second, 130 * time.Second} {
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
		c.run(16 * time.Minute)
		c.expectRetries(0)
	})
}

func TestGRPCListenerMayBlockAfterItsMessageIsConfirmed(t *testing.T) {
	withBusyConsumer(t, []string{"a"}, func(t *testing.T, c *busyConsumer) {
		got := c.receive()
		c.run(5 * time.Second)
		time.Sleep(2 * time.Minute)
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

// More messages pass through the connection than the broker remembers for it.
func TestGRPCResetAfterMuchOtherTrafficReturnsItsResponse(t *testing.T) {
	withBusyConsumer(t, []string{"dropped"}, func(t *testing.T, c *busyConsumer) {
		c.receive()
		dropped := c.lastID
		answerPing(c.FrameClient)
		producer := c.broker.DialGRPC("producer")
		batch := slices.Repeat([]*pb.Message{NewMessage("T", "other")}, 32)
		const batches = 270
		for range batches {
			producer.Send(batch...)
		}
		for left := batches * len(batch); left > 0; {
			got := c.receive()
			left -= len(got)
			answerPing(c.FrameClient)
			Expect(producer, pb.Code_OK, producer.AckMessage, AckOf("G", got...))
			c.WriteWindowUpdate(0, 1<<16)
		}
		c.WriteRSTStream(dropped, http2.ErrCodeCancel)
		c.Output.Flush()
		time.Sleep(time.Second)
		c.expectRetries(1)
		testutil.Equal(t, "the next delivery", IDs(c.receive()), "dropped#1")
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

func TestGRPCFrozenConsumerLosesItsMessageAfterChannelExpiredTimeout(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		timeout                        time.Duration
		isOrdered, isForwarded, isIdle bool
		want                           string
	}{
		"unordered":        {timeout: 2 * time.Minute, want: "a#2"},
		"ordered":          {timeout: 2 * time.Minute, isOrdered: true, want: "a#2"},
		"through a slave":  {timeout: 30 * time.Second, isForwarded: true, want: "a#2"},
		"a longer timeout": {timeout: 20 * time.Minute, want: "a#2"},
		// The open poll takes a message that the listener never sees, so no attempt is counted.
		"idle": {timeout: 2 * time.Minute, isIdle: true, want: "a#1"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			InVirtualTime(t, func(t *testing.T) {
				timeout := With(fmt.Sprint("channelExpiredTimeout=", test.timeout.Milliseconds()))
				var master, node *Broker
				if test.isForwarded {
					master, node = Start(t, AsGRPCReplica(), timeout).Pair()
				} else {
					master = Start(t, WithGRPC(), timeout)
					master.AddTopic("T", "", 1)
					node = master
				}
				master.UpdateGroup(fmt.Sprintf(`{"groupName":"G","consumeMessageOrderly":%t}`, test.isOrdered))
				c := dialBusyConsumer(t, node)
				c.start(pb.MessagingService_ReceiveMessage_FullMethodName, renewedReceive("T"))
				master.DialGRPC("producer").Send(NewMessage("T", "a"))
				if !test.isIdle {
					c.run(4 * time.Second)
				}

				time.Sleep(test.timeout)
				testutil.Equal(t, "what another member gets at the timeout", pollOnce(t, master, "T"), "")
				time.Sleep(13 * time.Second)
				testutil.Equal(t, "what another member gets soon after", pollOnce(t, master, "T"), test.want)
				time.Sleep(5 * time.Second)
				testutil.Equal(t, "the warnings", master.Log.Count("stopped sending heartbeats"), 1)
			})
		})
	}
}

// pollOnce returns the messages that another member of the group G gets within 5 s.
func pollOnce(t *testing.T, b *Broker, topic string) string {
	t.Helper()
	other, r := b.DialGRPC("other"), renewedReceive(topic)
	r.LongPollingTimeout = durationpb.New(5 * time.Second)
	_, got, err := other.Poll(other.Ctx, r)
	if err != nil {
		t.Fatal(err)
	}
	return IDs(got)
}

func TestGRPCFrozenLiteConsumerLosesItsMessage(t *testing.T) {
	withBusyConsumer(t, nil, func(t *testing.T, c *busyConsumer) {
		b := c.broker
		b.Admin.CreateParent()
		b.Admin.BindGroup("G")
		subscribe := SyncOf(pb.LiteSubscriptionAction_PARTIAL_ADD, "x")
		c.start(pb.MessagingService_SyncLiteSubscription_FullMethodName, subscribe)
		c.finish()
		b.DialGRPC("producer").Send(NewMessage("P", "a", InLite("x")))
		c.start(pb.MessagingService_ReceiveMessage_FullMethodName, renewedReceive("P"))
		c.run(4 * time.Second)

		time.Sleep(2 * time.Minute)
		other := b.DialGRPC("other")
		Expect(other, pb.Code_OK, other.SyncLiteSubscription, subscribe)
		testutil.Equal(t, "what another member gets at the timeout", pollOnce(t, b, "P"), "")
		time.Sleep(13 * time.Second)
		testutil.Equal(t, "what another member gets soon after", pollOnce(t, b, "P"), "a#2")
	})
}

// restartWithAHeldMessage returns a broker that has restarted, with the given changes, while the
// client of dialBusyConsumer had the message "a".
func restartWithAHeldMessage(t *testing.T, changes ...Option) *Broker {
	disk := faultfs.New()
	b := Start(t, WithGRPC(), OnDisk(disk))
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("frames")
	c.Send(NewMessage("T", "a"))
	c.ExpectIDs(renewedReceive("T"), "a#1")
	b.Shutdown()

	return Start(t, WithGRPC(), OnDisk(disk), Combine(changes...))
}

// After a restart of the broker, a proxy opens the Telemetry stream of a frozen client again.
func TestGRPCFrozenConsumerLosesAMessageFromBeforeARestart(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := restartWithAHeldMessage(t)
		dialBusyConsumer(t, b).keepConnection(140 * time.Second)
		testutil.Equal(t, "what another member gets", pollOnce(t, b, "T"), "a#2")
	})
}

// The client may be repeating its ack at the broker's former address.
func TestGRPCConsumerLosesAMessageFromTheBrokersFormerAddress(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		moved := AnyGRPCPort
		moved.Host = "10.0.0.2"
		b := restartWithAHeldMessage(t, WithEndpoint(moved))
		dialBusyConsumer(t, b).keepConnection(100 * time.Second)
		testutil.Equal(t, "what another member gets", pollOnce(t, b, "T"), "a#1")
	})
}

// The client sends its heartbeats and receives to another node.
func TestGRPCClientWithOnlyATelemetryStreamIsNotFrozen(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC())
		b.AddTopic("T", "", 1)
		dialBusyConsumer(t, b).keepConnection(3 * time.Minute)
		testutil.Equal(t, "the warnings", b.Log.Count("stopped sending heartbeats"), 0)
	})
}

// Members that pull leave a share of the queues to each member that the broker lists.
func TestGRPCConsumerIsNoMemberWhileItMakesNoCalls(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC())
		b.AddTopic("T", "", 1)
		hasMembers := func() bool {
			r := b.Admin.Call(wire.RequestGetConsumerListByGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: "G"}, nil)
			return r.Code == int32(wire.ResponseSuccess)
		}
		c := dialBusyConsumer(t, b)
		c.keepConnection(2 * time.Minute)
		testutil.Equal(t, "a member after 2 minutes", hasMembers(), true)
		c.keepConnection(time.Minute)
		testutil.Equal(t, "a member after 3 minutes", hasMembers(), false)
		c.run(30 * time.Second)
		testutil.Equal(t, "a member after new heartbeats", hasMembers(), true)
	})
}

func TestGRPCFrozenConsumerLosesItsConnectionInTheEnd(t *testing.T) {
	withBusyConsumer(t, []string{"a"}, func(t *testing.T, c *busyConsumer) {
		c.receive()
		time.Sleep(6 * time.Minute)
		c.Conn.SetDeadline(time.Now().Add(time.Second))
		_, err := io.Copy(io.Discard, c.Conn)
		testutil.Equal(t, "the error of reading to the end of the connection", err, nil)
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
		nginx.keepConnection(130 * time.Second)
		nginx.expectRetries(0)
		nginx.keepConnection(10 * time.Second)
		nginx.expectRetries(1)
	})
}

func TestGRPCRunningConsumerSurvivesAShortChannelExpiredTimeout(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC(), With("channelExpiredTimeout=12000"))
		b.AddTopic("T", "", 1)
		b.DialGRPC("producer").Send(NewMessage("T", "a"))
		time.Sleep(time.Second) // so that the session's renewals fall between the registry's scans
		c := dialBusyConsumer(t, b)
		c.receive()
		c.run(2 * time.Minute)
		c.expectRetries(0)
	})
}
