package protocols

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
)

// withTwoBrokers runs a test in virtual time, with the topic T on the brokers a and b.
func withTwoBrokers(t *testing.T, run func(t *testing.T, a, b *Broker)) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		c := NewCluster(t, broker.Options{})
		run(t, Start(t, InCluster(c, "a", AnyGRPCPort)), Start(t, InCluster(c, "b", AnyGRPCPort)))
	})
}

// emptyWait returns how long a receive waits that must end without messages, in whole seconds.
// meanwhile runs when the receive has waited for 3 s.
func emptyWait(c *GRPCClient, r *pb.ReceiveMessageRequest, meanwhile func()) time.Duration {
	c.T.Helper()
	began := time.Now()
	defer time.AfterFunc(3*time.Second, meanwhile).Stop()
	status, _, err := c.Poll(context.WithoutCancel(c.Ctx), r)
	testutil.Equal(c.T, "the error of the receive", err, nil)
	CheckStatus(c.T, r, status, pb.Code_MESSAGE_NOT_FOUND)
	return time.Since(began).Truncate(time.Second)
}

func tagged(tag string) func(*pb.SystemProperties) {
	return func(p *pb.SystemProperties) { p.Tag = &tag }
}

func TestReceiveEndsWhileAnotherBrokerHasAMessage(t *testing.T) {
	withTwoBrokers(t, func(t *testing.T, a, b *Broker) {
		atA, atB := a.DialGRPC("c"), b.DialGRPC("c")
		atB.Ctx = context.WithoutCancel(atB.Ctx) // its deadline would end the last round
		send := func() { atB.Send(NewMessage("T", "m")) }
		// The rounds outlast several watches.
		for range 3 {
			testutil.Equal(t, "the wait without a message", emptyWait(atA, ReceiveOf("T", "g"), func() {}), 20*time.Second)
			testutil.Equal(t, "the wait until b has a message", emptyWait(atA, ReceiveOf("T", "g"), send), 3*time.Second)
			testutil.Equal(t, "the wait at the next queue", emptyWait(atA, ReceiveOf("T", "g"), func() {}), 0)
			got := atB.Receive(ReceiveOf("T", "g"), 1)
			testutil.Equal(t, "the attempt", got[0].SystemProperties.GetDeliveryAttempt(), 1)
		}
	})
}

func TestReceiveThatOutlastsAWatchStillEndsEarly(t *testing.T) {
	withTwoBrokers(t, func(t *testing.T, a, b *Broker) {
		atA, atB := a.DialGRPC("c"), b.DialGRPC("c")
		emptyWait(atA, ReceiveOf("T", "g"), func() {})
		time.Sleep(8 * time.Second) // the watch ends 2 s into the next receive
		send := func() { atB.Send(NewMessage("T", "m")) }
		testutil.Equal(t, "the wait until b has a message", emptyWait(atA, ReceiveOf("T", "g"), send), 3*time.Second)
	})
}

func TestMessageBehindAnUnacknowledgedOneEndsNoOrderedReceive(t *testing.T) {
	withTwoBrokers(t, func(t *testing.T, a, b *Broker) {
		for _, each := range []*Broker{a, b} {
			each.UpdateGroup(`{"groupName":"g","consumeMessageOrderly":true}`)
		}
		atA, atB := a.DialGRPC("c"), b.DialGRPC("c")
		atB.Send(NewMessage("T", "first"))
		first := atB.Receive(ReceiveOf("T", "g"), 1)
		atB.Send(NewMessage("T", "second"))
		testutil.Equal(t, "the wait while the queue is blocked", emptyWait(atA, ReceiveOf("T", "g"), func() {}), 20*time.Second)
		ack := func() { Expect(atB, pb.Code_OK, atB.AckMessage, AckOf("g", first...)) }
		testutil.Equal(t, "the wait until the ack", emptyWait(atA, ReceiveOf("T", "g"), ack), 3*time.Second)
	})
}

func TestOnlyASimpleConsumersOwnMessagesEndItsReceive(t *testing.T) {
	withTwoBrokers(t, func(t *testing.T, a, b *Broker) {
		atA, atB := a.DialGRPC("c"), b.DialGRPC("c")
		send := func(tag string) func() { return func() { atB.Send(NewMessage("T", tag, tagged(tag))) } }
		for group, filter := range map[string]*pb.FilterExpression{
			"tags": {Type: pb.FilterType_TAG, Expression: "A || tags"}, "sql": {Type: pb.FilterType_SQL, Expression: "TAGS = 'sql'"},
		} {
			r := ReceiveOf("T", group)
			r.FilterExpression = filter
			testutil.Equal(t, group+": the wait beside another tag", emptyWait(atA, r, send("B")), 20*time.Second)
			testutil.Equal(t, group+": the wait until the tag arrives", emptyWait(atA, r, send(group)), 3*time.Second)
		}
		push := ReceiveOf("T", "push")
		push.AutoRenew = true
		testutil.Equal(t, "the wait of a push consumer", emptyWait(atA, push, send("A")), 20*time.Second)
	})
}

// The notification at b outlasts the consumer for which it was sent.
func TestWatchSkipsNothingForAConsumerThatHasLeft(t *testing.T) {
	withTwoBrokers(t, func(t *testing.T, a, b *Broker) {
		atA, atB := a.DialGRPC("c"), b.DialGRPC("c")
		narrow := ReceiveOf("T", "g")
		narrow.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "A"}
		atB.Send(NewMessage("T", "first", tagged("A")))
		atB.Receive(narrow, 1)
		emptyWait(atA, narrow, func() {})

		atB.Send(NewMessage("T", "wanted after the restart", tagged("B")))
		time.Sleep(time.Second)
		atB.Receive(ReceiveOf("T", "g"), 1)
	})
}

// The other broker counts each notification against the limit of the group's held pops.
func TestReceivesOfAGroupShareANotification(t *testing.T) {
	withTwoBrokers(t, func(t *testing.T, a, b *Broker) {
		c := a.DialGRPC("c")
		for range 10 {
			time.AfterFunc(100*time.Millisecond, func() { c.Send(NewMessage("T", "m")) })
			c.Receive(ReceiveOf("T", "g"), 1)
		}
		synctest.Wait()
		testutil.Equal(t, "requests that b holds", b.Stats().Pops.Held, 1)
		time.Sleep(time.Minute)
		testutil.Equal(t, "requests that b holds without a consumer", b.Stats().Pops.Held, 0)
	})
}
