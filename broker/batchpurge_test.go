package broker_test

import (
	"fmt"
	"hash/crc32"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/format"
	"peregrine/wire"
)

// A snapshot can bring a slave a tombstone between a clean stop and the next start, which then
// empties the queue. Apache RocketMQ would read the old units in place of the new ones.
func TestBatchQueueIsExportedAgainAfterRecoveryHasPurgedIt(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.MustCall(wire.RequestUpdateAndCreateTopic, wire.CreateTopicRequestHeader{Topic: "T", DefaultTopic: wire.AutoCreateTopic,
		ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6, TopicFilterType: wire.TopicFilterSingleTag,
		Attributes: new("+queue.type=BatchCQ")}, "")
	fillQueues(c, 1, 3)
	deletedAt := b.Store.Wrote()
	b.Shutdown()

	line := fmt.Appendf(nil, "%d,0 T\n", deletedAt)
	sum := crc32.Checksum(line, crc32.MakeTable(crc32.Castagnoli))
	overwrite(t, disk, "/s/peregrine.deleted", fmt.Appendf(nil, "crc32c %08x\n%s", sum, line))
	b = Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
	fillQueues(Dial(t, b.Addr, wire.EncodingBinary), 1, 1)
	b.Shutdown()

	f, err := format.LoadBatchFile(disk, format.DataPath("/s/batchconsumequeue/T/0", 0))
	if err != nil || f.Units != 1 || f.Last.Phy < deletedAt {
		t.Errorf("the topic was deleted at %d, and its file is %+v: %v", deletedAt, f, err)
	}
}
