package protocols

import (
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestGroupThatIsCreatedForAFIFOTopicIsOrderly(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("F", "FIFO", 1)
	b.AddTopic("N", "", 1)
	c := b.DialGRPC("c")
	c.Send(NewMessage("F", "m", InGroup("g")))
	subscribe := func(group, topic string) (isFIFO bool) {
		_, settings := b.DialGRPC(group + topic).Settings(Subscribing(group, topic, "*"))
		return settings.GetSubscription().GetFifo()
	}

	testutil.Equal(t, "fifo in the first settings", subscribe("push", "F"), true)
	c.Receive(ReceiveOf("F", "withoutSettings"), 1)
	Expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{Group: Named("late"), ClientType: pb.ClientType_SIMPLE_CONSUMER})
	c.Receive(ReceiveOf("F", "late"), 1)
	b.Connect().Join("remoting", "id", "F", "*", 1)

	b.UpdateGroup(`{"groupName":"administered"}`)
	b.Admin.MustCall(wire.RequestGetSubscriptionGroupConfig, wire.GroupRequestHeader{Group: "lookedUp"}, "")
	b.UpdateGroup(`{"groupName":"lookedUp"}`)
	b.UpdateGroup(`{"groupName":"undecided","peregrineOrderByTopic":true}`)
	b.UpdateGroup(`{"groupName":"decided","peregrineOrderByTopic":true}`)
	subscribe("decided", "F")
	b.UpdateGroup(`{"groupName":"decided","peregrineOrderByTopic":true,"retryMaxTimes":3}`)
	subscribe("old", "N")
	b.Restart(b.Disk)
	for _, group := range []string{"administered", "lookedUp", "old"} {
		testutil.Equal(t, "fifo of "+group, subscribe(group, "F"), false)
	}
	testutil.Equal(t, "fifo of a group that was created beforehand", subscribe("undecided", "F"), true)
	for _, group := range []string{"push", "withoutSettings", "late", "remoting", "decided"} {
		testutil.Equal(t, "fifo of "+group, subscribe(group, "N"), true)
	}
}

func TestGRPCGroupStartsNoLaterThanItsCreation(t *testing.T) {
	t.Parallel()
	// With this setting every queue counts as old, as if its first message had expired.
	b := Start(t, WithGRPC(), With("initPopOffsetByCheckMsgInMem=false"))
	send := func(topic string, bodies ...string) {
		for _, body := range bodies {
			b.Admin.MustSend(SendHeader(topic, 0, "UNIQ_KEY\x01"+body+"\x02"), []byte(body))
		}
		b.Settle()
		time.Sleep(2 * time.Millisecond) // a store time has whole milliseconds
	}
	for _, topic := range []string{"A", "B", "C"} {
		b.AddTopic(topic, "", 2)
		send(topic, "history")
	}
	b.UpdateGroup(`{"groupName":"G"}`)
	b.UpdateGroup(`{"groupName":"withoutSettings"}`)
	for _, topic := range []string{"A", "B", "C"} {
		send(topic, "a", "b", "c")
	}
	b.UpdateGroup(`{"groupName":"G","retryMaxTimes":3}`)
	b.Restart(b.Disk)

	c := b.DialGRPC("c")
	c.ExpectIDs(ReceiveOf("A", "withoutSettings"), "a#1 b#1 c#1")
	settings := Subscribing("G", "A", "*")
	both := settings.GetSubscription()
	both.Subscriptions = append(both.Subscriptions, &pb.SubscriptionEntry{Topic: Named("B")})
	c.Settings(settings)
	c.ExpectIDs(ReceiveOf("A", "G"), "a#1 b#1 c#1")
	c.ExpectIDs(ReceiveOf("B", "G"), "a#1 b#1 c#1")

	// An added topic begins with the last message before the subscription.
	c.Settings(Subscribing("G", "C", "*"))
	send("C", "d", "e")
	c.ExpectIDs(ReceiveOf("C", "G"), "c#1 d#1 e#1")
}

func TestGRPCConsumersWithAndWithoutANamespaceShareNoGroup(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	receive := func(group, namespace string, want pb.Code) {
		t.Helper()
		c := b.DialGRPC(group + namespace)
		c.Send(NewMessage("T", "m"))
		r := ReceiveOf("T", group)
		r.MessageQueue.Topic.ResourceNamespace = namespace
		status, _, _ := c.Poll(c.Ctx, r)
		CheckStatus(t, r, status, want)
	}
	b.UpdateGroup(`{"groupName":"plain"}`)
	b.UpdateGroup(`{"groupName":"named"}`)
	receive("plain", "", pb.Code_OK)
	receive("named", "prod", pb.Code_OK)
	b.Restart(b.Disk)
	receive("plain", "prod", pb.Code_FORBIDDEN)
	receive("named", "", pb.Code_FORBIDDEN)
	receive("plain", "", pb.Code_OK)
	receive("named", "prod", pb.Code_OK)
}
