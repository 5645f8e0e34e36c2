package broker_test

import (
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// A move of retries has read the old group's queue, and ends only when there is a new group.
func TestLateMoveSkipsNoRetryOfASuccessor(t *testing.T) {
	t.Parallel()
	const retryTopic = "%RETRY%G_T"
	b := Start(t)
	b.Admin = b.Connect()
	c := b.Admin
	c.CreateTopic("T", 1)
	c.MustSend(SendHeader("T", 0, ""), []byte("m"))
	failOnce := func() {
		m := c.ExpectPop(PopHeader("G", "T", 60_000), "m")[0]
		c.MustCall(wire.RequestChangeMessageInvisibleTime, ChangeHeader(m.Ack, 0), "")
		testutil.Eventually(t, "the retry topic exists", func() bool { return b.HasTopic(retryTopic) })
		b.Stored(retryTopic, 1)
	}
	failOnce()
	group := b.Parts().Groups.Find("G")
	topic := b.Parts().Topics.Find(retryTopic)
	c.MustCall(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G", CleanOffset: true}, "")

	failOnce()
	if rejection := b.Parts().Pops.MarkRead(group, topic, 0, 0, 1); rejection != nil {
		t.Fatal(rejection)
	}
	c.ExpectPop(PopHeader("G", "T", 60_000), "m'")
}
