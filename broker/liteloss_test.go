package broker

import (
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/pop"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

func liteConsumerOf(b *testBroker, c *testClient) liteConsumer {
	c.createParent()
	c.bindGroup("G")
	return liteConsumer{c, b, "G", "c"}
}

// A slave polls the offsets of Apache RocketMQ, which can expire a lite topic after the last poll.
func TestPolledLiteOffsetsSkipNoSuccessor(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t))
	c.subscribe("b")
	c.sendLite("b0")
	c.consumes("b0")
	polled := c.b.store.Wrote()
	c.sendLite("a0 a1 b1")
	c.b.offsets.Set("G", "%LMQ%$P$a", 0, 1) // that of a predecessor
	c.b.offsets.SetAsOf(polled)
	c.b.stop()

	c.b = Start(t, OnDisk(c.b.Disk))
	c = c.as("G", "c")
	c.subscribe("a b")
	c.gets("a0 a1 b1")
}

func TestAcknowledgedLiteMessageIsNoDeadLetter(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	admin := liteConsumerOf(b, b.admin)
	admin.sendLite("a0 a1")
	admin.gets("") // both have now arrived
	c := b.dialGRPC("id")
	expect(c, pb.Code_OK, c.SyncLiteSubscription, syncOf(pb.LiteSubscriptionAction_PARTIAL_ADD, "a"))
	for range 2 {
		list := c.receive(receiveOf("P", "G"), 2)
		expect(c, pb.Code_OK, c.AckMessage, ackOf("G", list[1]))
		expect(c, pb.Code_OK, c.ChangeInvisibleDuration, changeOf("G", list[0], time.Millisecond))
	}
	admin.sendLite("a2")
	if m := c.receive(receiveOf("P", "G"), 1)[0]; string(m.Body) != "a2" || b.pops.Stats().DeadLettered != 1 {
		t.Errorf("got %s after %d dead letters", m.Body, b.pops.Stats().DeadLettered)
	}
}

// An ordered consumer that fails a message never gets to the rest of its batch.
func TestFollowersOfAFailedMessageAreNoDeadLetters(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	admin := liteConsumerOf(b, b.admin)
	b.updateGroup(`{"groupName":"Fifo","retryMaxTimes":1,"consumeMessageOrderly":true}`)
	admin.subscribe("a")
	admin.sendLite("a0 a1 a2")
	b.settle() // these pops do not wait for dispatch
	for group, client := range map[string]string{"Fifo": "", "G": admin.id} {
		for _, want := range []string{"a0 a1 a2", "a0 a1 a2", "a1 a2", "a1 a2", "a2"} {
			poll := &pop.Poll{Request: pop.Request{Group: group, Topic: "P", QueueID: pop.AnyQueue, Count: 32, Invisible: time.Hour,
				Ordered: true, FromMin: true, AttemptsMax: 2, Lite: pop.LiteClient{ID: client}}}
			if _, err := b.pops.Search(poll, store.Blocking); err != nil {
				t.Fatal(err)
			}
			var bodies []string
			var handles []pop.Handle
			for _, m := range poll.Result.Messages {
				bodies = append(bodies, string(m.View.Body))
				handles = append(handles, m.Handle)
			}
			poll.Result.Release()
			if got := strings.Join(bodies, " "); got != want {
				t.Fatalf("%s got %q, want %q", group, got, want)
			}
			b.pops.GiveBack(group, "P", handles, pop.Abandoned)
		}
	}
}

func TestRetentionKeepsInvisibleLiteMessages(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t, With(expiringCompaction...)))
	c.subscribe("a")
	c.sendLite("a0")
	held := c.gets("a0")
	c.fillLog(c.b)
	testutil.Eventually(t, "the decision", func() bool {
		c.b.store.DeleteExpiredLog()
		return c.b.store.MinPhy() > 0 || strings.Contains(c.b.lines.String(), "popped=1")
	})
	if c.b.store.MinPhy() > 0 {
		t.Fatal("a message was deleted while its consumer had it")
	}
	c.acks(held...)
	c.b.awaitRetention(1)
}

func TestLiteLossesAreCountedAndARestoreSkipsNothing(t *testing.T) {
	t.Parallel()
	settings := tierSettings("/tier")
	tier := newLimitedTier()
	b := Start(t, WithObjects(tier), With(settings...))
	admin := b.Connect()
	c := liteConsumerOf(b, admin)
	c.bindGroup("W", "wildcard=yes")
	c.subscribe("a b")
	c.sendLite("a0 b0")
	c.consumes("a0 b0")
	c.sendLite("a1 a2 x0")
	c.offload(b)
	testutil.Eventually(t, "the losses", func() bool { return slices.Equal(b.GroupStats().Lost, []GroupSeries{{"G", 2}, {"W", 5}}) })
	if !strings.Contains(b.lines.String(), "lite topics are not read from the tier") {
		t.Error("the operator was not warned")
	}
	c.sendLite("b1")
	b.syncTier()

	// The restored log does not tell where a has ended.
	c.b = Start(t, OnDisk(tier.restore(t, b)), WithObjects(tier.Store), With(settings...))
	c = c.as("G", "c")
	c.sendLite("a3 a4")
	c.subscribe("a b")
	c.gets("a3 a4 b1")
}

// diskWithOldLiteTopics has the messages a0 and b0, which are three hours old, and b1.
func diskWithOldLiteTopics(t *testing.T) *faultfs.FS {
	disk := faultfs.New()
	s := openPastStore(t, disk)
	for _, name := range []string{"a", "b"} {
		s.put(-180, "P", name+"0", toLite(name)+toLight("%LMQ%$P$"+name)+"INNER_MULTI_QUEUE_OFFSET\x010\x02")
	}
	s.put(0, "P", "b1", toLite("b")+toLight("%LMQ%$P$b")+"INNER_MULTI_QUEUE_OFFSET\x011\x02")
	s.close()
	return disk
}

func TestLiteTopicsExpireByThemselves(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t, OnDisk(diskWithOldLiteTopics(t)), With("liteTtlCheckInterval=1")))
	c.subscribe("a")
	c.consumes("a0") // the broker has only just started
	c.expectReply(0, wire.RequestUpdateBrokerConfig, nil, "minLiteTTl=0")
	testutil.Eventually(t, "the expiry", func() bool { return c.b.lite.Stats().Deleted == 1 })
	c.sendLite("a1")
	c.subscribe("b")
	c.gets("a1 b0 b1")
}

func TestReserveTimeHoldsForLiteTopics(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t, OnDisk(diskWithOldLiteTopics(t))))
	c.createWith("P", "+reserve.time=1")
	c.b.store.ExpireTopics()
	c.subscribe("a b")
	c.gets("b1")
	if lost := c.b.GroupStats().Lost; !slices.Equal(lost, []GroupSeries{{"G", 2}}) {
		t.Errorf("losses %v", lost)
	}
}
