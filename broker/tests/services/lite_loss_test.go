package services

import (
	"slices"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestAcknowledgedLiteMessageIsNoDeadLetter(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	admin := LiteConsumerOf(b, b.Admin)
	admin.SendLite("a0 a1")
	admin.Gets("") // both have now arrived
	c := b.DialGRPC("id")
	Expect(c, pb.Code_OK, c.SyncLiteSubscription, SyncOf(pb.LiteSubscriptionAction_PARTIAL_ADD, "a"))
	for range 2 {
		list := c.Receive(ReceiveOf("P", "G"), 2)
		Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", list[1]))
		Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, ChangeOf("G", list[0], time.Millisecond))
	}
	admin.SendLite("a2")
	if m := c.Receive(ReceiveOf("P", "G"), 1)[0]; string(m.Body) != "a2" || b.Stats().Pops.DeadLettered != 1 {
		t.Errorf("got %s after %d dead letters", m.Body, b.Stats().Pops.DeadLettered)
	}
}

func TestRetentionKeepsInvisibleLiteMessages(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t, With(ExpiringCompaction...), With("cleanFileForciblyEnable=true")))
	c.Subscribe("a")
	c.SendLite("a0")
	held := c.Gets("a0")
	c.FillLog(c.Broker)
	c.Broker.AwaitRetention(1)
	if c.Broker.Store.Retention().MovedBytes == 0 {
		t.Fatal("a message was deleted while its consumer had it")
	}
	c.Acks(held...)
	testutil.Eventually(t, "the deletion", func() bool {
		c.Broker.Store.DeleteExpiredLog()
		return c.Broker.Store.Retention().MovedBytes == 0
	})
}

func TestInvisibleLiteMessagesOutliveTheirFile(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDisk(faultfs.New()), With(ExpiringCompaction...), With("cleanFileForciblyEnable=true"))
	c := NewLiteConsumer(b)
	c.Subscribe("a")
	c.SendLite("a0 a1 a2")
	held := c.Gets("a0 a1 a2")
	b.Store.SetShortOfSpace(true)
	for range 2 {
		end := b.Store.Wrote()
		c.FillLog(b)
		b.AwaitRetention(end)
	}
	c.MustCall(wire.RequestCleanExpiredConsumeQueue, nil, "")
	b.Restart(b.Disk)

	c = c.As("G", "c")
	c.Subscribe("a")
	c.SendLite("a3")
	c.Gets("")
	c.Acks(held[0])
	for _, ack := range held[1:] {
		change := ChangeHeader(*ack, 0)
		change.LiteTopic = ack.LiteTopic
		c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, change, "")
	}
	c.Consumes("a1+ a2+ a3")
}

// diskWithOldLiteTopics has the messages a0 and b0, which are three hours old, and b1.
func diskWithOldLiteTopics(t *testing.T) *faultfs.FS {
	disk := faultfs.New()
	s := OpenPastStore(t, disk)
	for _, name := range []string{"a", "b"} {
		s.Put(-180, "P", name+"0", ToLite(name)+ToLight("%LMQ%$P$"+name)+"INNER_MULTI_QUEUE_OFFSET\x010\x02")
	}
	s.Put(0, "P", "b1", ToLite("b")+ToLight("%LMQ%$P$b")+"INNER_MULTI_QUEUE_OFFSET\x011\x02")
	s.Shutdown()
	return disk
}

func TestLiteTopicsExpireByThemselves(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t, OnDisk(diskWithOldLiteTopics(t)), With("liteTtlCheckInterval=1")))
	c.Subscribe("a")
	c.Consumes("a0") // the broker has only just started
	c.ExpectReply(0, wire.RequestUpdateBrokerConfig, nil, "minLiteTTl=0")
	testutil.Eventually(t, "the expiry", func() bool { return c.Broker.Stats().Lite.Deleted == 1 })
	c.SendLite("a1")
	c.Subscribe("b")
	c.Gets("a1 b0 b1")
}

func TestReserveTimeHoldsForLiteTopics(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t, OnDisk(diskWithOldLiteTopics(t))))
	c.CreateWith("P", "+reserve.time=1")
	c.Broker.Store.ExpireTopics()
	c.Subscribe("a b")
	c.Gets("b1")
	if lost := c.Broker.GroupStats().Lost; !slices.Equal(lost, []broker.GroupSeries{{Group: "G", Value: 2}}) {
		t.Errorf("losses %v", lost)
	}
}
