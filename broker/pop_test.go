package broker_test

import (
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// Apache RocketMQ 5.5.0 wrote the directory. Of KPop, 1 and 3 have expired, 5 to 7 are invisible
// until 2044, and 8 to 11 were never popped. KPopOrder is blocked by its offset 1.
func TestTakeOverPops(t *testing.T) {
	const archive = "testdata/timer-pop-5.5.0.tar.gz"
	root, f := testutil.Unpack(t, archive, t.TempDir()), readExpectations(t, archive)
	var b *Broker
	restart := func() *Client {
		if b != nil {
			b.Shutdown()
		}
		b = Start(t, InDir(root), With("mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000", "maxHashSlotNum=200",
			"maxIndexNum=1000"))
		return Dial(t, b.Addr, wire.EncodingJSON)
	}
	c, h := restart(), PopHeader("GPop", "KPop", 20_000)
	for _, p := range c.ExpectPop(h, "pop-1' pop-10 pop-11 pop-3' pop-8 pop-9") {
		c.ExpectReply(0, wire.RequestAckMessage, &p.Ack, "")
	}
	c = restart()
	f.ConsumerOffsets["GPop"]["KPop"][0] = 5 // the first unacknowledged message; Apache has the first that was never popped
	f.checkQueues(t, b, c)
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(wire.AckMessageRequestHeader{ConsumerGroup: "GPop", Topic: "KPop",
		Offset: 5, ExtraInfo: "4 1798184347607 567648000000 1 0 broker-a 0 5"}, 10), "")
	c.ExpectPop(h, "pop-5'")
	h = PopHeader("GPopOrder", "KPopOrder", 0)
	h.Order = true
	c.ExpectPop(h, "")
	c.ExpectReply(0, wire.RequestAckMessage, &wire.AckMessageRequestHeader{ConsumerGroup: "GPopOrder", Topic: "KPopOrder", Offset: 1,
		ExtraInfo: "0 1798184347737 567648000000 999 0 broker-a 0 1"}, "")
	c.ExpectPop(h, "order-2 order-3")
	if s := b.Stats().Pops; s.InFlight != 5 {
		t.Errorf("stats %+v", s)
	}
}
