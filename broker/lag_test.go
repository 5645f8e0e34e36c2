package broker

import (
	"testing"

	"peregrine/broker/monitor"
	"peregrine/internal/account"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// expectLag checks the lag of group g in topic T as the metrics, our commands and mqadmin get it.
func (b *testBroker) expectLag(c *testClient, want, wantInMqadmin int64) {
	b.t.Helper()
	b.settle()
	list, _ := b.Monitor().Progress(func(s monitor.Subscription) bool { return s.Group == "g" })
	if len(list) != 1 || list[0].Lag() != want {
		b.t.Errorf("the monitor has %+v, want a lag of %d", list, want)
	}
	for deliverable, want := range map[bool]int64{true: want, false: wantInMqadmin} {
		h := wire.GetConsumeStatsRequestHeader{ConsumerGroup: "g", Deliverable: deliverable}
		response := c.mustCall(wire.RequestGetConsumeStats, h, "")
		var stats wire.ConsumeStats
		if err := wire.DecodeBody(response.Body, &stats); err != nil {
			b.t.Fatal(err)
		}
		var lag int64
		for _, o := range stats.OffsetTable {
			lag += o.BrokerOffset - o.ConsumerOffset
		}
		if lag != want {
			b.t.Errorf("deliverable=%v: a lag of %d, want %d", deliverable, lag, want)
		}
	}
}

func (c *testClient) fillQueues(queues int32, each int) {
	c.t.Helper()
	for id := range queues {
		for range each {
			c.mustSend(sendHeader("T", id, ""), []byte("m"))
		}
	}
}

func TestLagFollowsTheNumberOfQueues(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDiskAt(faultfs.New(), "/s"), With(smallFiles))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.createTopic("T", 2)
	b.groups.LookupOrCreate(account.None, "g")
	b.offsets.Set("g", "T", 0, 0)
	b.offsets.Set("g", "T", 1, 0)

	c.createTopic("T", 8)
	c.fillQueues(8, 10)
	b.expectLag(c, 80, 80)

	c.createTopic("T", 1)
	b.expectLag(c, 10, 10)
}

func TestLagOmitsDeletedMessages(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDiskAt(faultfs.New(), "/s"), With(expiring...))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.createTopic("T", 1)
	b.groups.LookupOrCreate(account.None, "g")
	b.offsets.Set("g", "T", 0, 0)
	c.fillQueues(1, 304)
	b.expire(t, c)
	testutil.Eventually(t, "the trimming", func() bool { return b.store.Queue("T", 0).Min() == 304 })

	c.fillQueues(1, 96)
	b.expectLag(c, 96, 400)
}

func TestLagOmitsTheHistoryThatANewGroupMaySkip(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDiskAt(faultfs.New(), "/s"), With(smallFiles))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.createTopic("T", 2)
	c.fillQueues(2, 10)
	b.groups.LookupOrCreate(account.None, "g")
	b.offsets.LeaveUndecided(account.None, []byte("g"), []byte("T"), 1)
	b.offsets.Set("g", "T", 0, 7)
	b.expectLag(c, 3, 13)

	// A member that does not pull may be stuck anywhere.
	c.join("g", "c", "T", "*", 1)
	b.expectLag(c, 13, 13)

	// It has chosen the end, and is stuck on the first message after that.
	c.fillQueues(2, 5)
	b.settle()
	pull := pullHeader("T", 1, 10, "*")
	pull.ConsumerGroup = []byte("g")
	c.pull(pull)
	b.expectLag(c, 8+5, 8+15)
}
