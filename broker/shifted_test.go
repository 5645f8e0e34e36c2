package broker_test

import (
	"encoding/binary"
	"os"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/format"
	"peregrine/wire"
)

// The queue is as Apache RocketMQ 5.1.0 leaves it, if it rejects two messages after "a" and
// restarts before "d".
func TestShiftedQueueInTheLogTheTierAndARestoredStore(t *testing.T) {
	t.Parallel()
	const bodies, queueOffsetAt = "a b c d e", 20
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), With(tierSettings("")...))
	c := b.Connect()
	c.CreateWith("T", "+reserve.time=1000")
	for body := range strings.FieldsSeq(bodies) {
		c.Put("T", "k="+body)
	}
	shifted := []message.View{c.At("T", 0, 1), c.At("T", 0, 2)}
	b.Shutdown()
	log, err := disk.OpenFile(format.DataPath(b.Config.CommitLogDir(), 0), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	for _, v := range shifted {
		claimed := binary.BigEndian.AppendUint64(nil, uint64(v.QueueOffset+2))
		if _, err := log.WriteAt(claimed, int64(v.PhyOffset)+queueOffsetAt); err != nil {
			t.Fatal(err)
		}
	}

	expectServed := func(group string) {
		t.Helper()
		c := b.Connect()
		expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 5: 0+1 1+1 2+1 3+1 4+1")
		c.ExpectPop(PopHeader(group, "T", 10_000), bodies)
		c.MustCall(wire.RequestConsumerSendMsgBack,
			&wire.ConsumerSendMsgBackRequestHeader{Group: group, Offset: int64(shifted[0].PhyOffset), DelayLevel: -1}, "")
		c.ExpectAll("%DLQ%"+group, "b")
	}
	tier := newLimitedTier()
	b = Start(t, OnDisk(disk), WithObjects(tier), With(tierSettings("/tier")...))
	syncTier(b)
	expectServed("log")
	offload(b.Connect(), b)
	expectServed("tier")
	b = Start(t, OnDisk(tier.restore(t, b)), WithObjects(tier), With(tierSettings("/tier")...))
	syncTier(b) // until the broker has listed the tier, it asks consumers to try again
	expectServed("restored")
}
