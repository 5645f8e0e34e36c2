package broker_test

import (
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/monitor"
	"peregrine/internal/account"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// expectLag checks the lag of group g in topic T as the metrics, our commands and mqadmin get it.
func expectLag(b *Broker, c *Client, want, wantInMqadmin int64) {
	b.T.Helper()
	b.Settle()
	list, _ := b.Monitor().Progress(func(s monitor.Subscription) bool { return s.Group == "g" })
	if len(list) != 1 || list[0].Lag() != want {
		b.T.Errorf("the monitor has %+v, want a lag of %d", list, want)
	}
	for deliverable, want := range map[bool]int64{true: want, false: wantInMqadmin} {
		h := wire.GetConsumeStatsRequestHeader{ConsumerGroup: "g", Deliverable: deliverable}
		response := c.MustCall(wire.RequestGetConsumeStats, h, "")
		var stats wire.ConsumeStats
		if err := wire.DecodeBody(response.Body, &stats); err != nil {
			b.T.Fatal(err)
		}
		var lag int64
		for _, o := range stats.OffsetTable {
			lag += o.BrokerOffset - o.ConsumerOffset
		}
		if lag != want {
			b.T.Errorf("deliverable=%v: a lag of %d, want %d", deliverable, lag, want)
		}
	}
}

func fillQueues(c *Client, queues int32, each int) {
	c.T.Helper()
	for id := range queues {
		for range each {
			c.MustSend(SendHeader("T", id, ""), []byte("m"))
		}
	}
}

func TestLagFollowsTheNumberOfQueues(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDiskAt(faultfs.New(), "/s"), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 2)
	b.Parts().Groups.LookupOrCreate(account.None, "g")
	b.Parts().Offsets.Set("g", "T", 0, 0)
	b.Parts().Offsets.Set("g", "T", 1, 0)

	c.CreateTopic("T", 8)
	fillQueues(c, 8, 10)
	expectLag(b, c, 80, 80)

	b.AddTopic("T", "", 1) // a request could not hide the unread queues
	expectLag(b, c, 10, 10)
}

func TestLagOmitsDeletedMessages(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDiskAt(faultfs.New(), "/s"), With(Expiring...), With("cleanFileForciblyEnable=true"))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 1)
	b.Parts().Groups.LookupOrCreate(account.None, "g")
	b.Parts().Offsets.Set("g", "T", 0, 0)
	fillQueues(c, 1, 304)
	b.Expire(t, c)
	testutil.Eventually(t, "the trimming", func() bool { return b.Store.Queue("T", 0).Min() == 304 })

	fillQueues(c, 1, 96)
	expectLag(b, c, 96, 400)
}

func TestLagOmitsTheHistoryThatANewGroupMaySkip(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDiskAt(faultfs.New(), "/s"), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 2)
	fillQueues(c, 2, 10)
	group := b.Parts().Groups.LookupOrCreate(account.None, "g")
	b.Parts().Offsets.LeaveUndecided(account.None, group, b.Parts().Topics.Find("T"), 1)
	b.Parts().Offsets.Set("g", "T", 0, 7)
	expectLag(b, c, 3, 13)

	// A member that does not pull may be stuck anywhere.
	c.Join("g", "c", "T", "*", 1)
	expectLag(b, c, 13, 13)

	// It has chosen the end, and is stuck on the first message after that.
	fillQueues(c, 2, 5)
	b.Settle()
	pull := PullHeader("T", 1, 10, "*")
	pull.ConsumerGroup = []byte("g")
	c.Pull(pull)
	expectLag(b, c, 8+5, 8+15)
}
