package broker

import (
	"slices"
	"testing"

	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// A slave whose master has other records truncates its log. Every kind of queue must forget what
// followed, and give out those offsets again.
func TestTruncationAppliesToEveryKindOfQueue(t *testing.T) {
	t.Parallel()
	for _, storeType := range []string{"storeType=default", "storeType=defaultRocksDB"} {
		settings := append([]string{storeType, "mappedFileSizeCommitLog=262144"}, quickCompaction...)
		disk := faultfs.New()
		b, c := Start(t, OnDisk(disk), With(settings...), WithLightQueues()).ConnectWithTopic()
		c.createWith("B", batchCQ)
		c.createWith("C", compacted)
		c.sendBatch("B", batchID, "a b c")
		c.put("C", "a=1 b=1")
		c.sendLight("kept", "%LMQ%a,%LMQ%deleted")
		end := b.store.Wrote()

		c.sendBatch("B", batchID, "d e f g")
		c.put("C", "a=2 c=1")
		c.sendLight("lost", "%LMQ%a,%LMQ%new")
		c.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%deleted"}, "")
		b.awaitCompaction(3)
		b.stop() // this writes the batch queue files of Apache RocketMQ
		b, _ = Start(t, OnDisk(disk), With(settings...), WithLightQueues()).ConnectWithTopic()
		if err := b.store.Reset(end); err != nil {
			t.Fatal(err)
		}
		b.stop()

		// The copy has dropped a=1 in favor of a=2. The mark that says so must outlast a crash.
		for range 2 {
			slave := Start(t, AsReplica(), OnDisk(disk), With(slices.Concat(settings, lightSettings)...))
			if !slave.compactor.Incomplete(slave.store.Queue("C", 0)) {
				t.Error("the copy counts as complete")
			}
			disk = disk.PowerCut(nil)
			slave.stop()
		}

		b, c = Start(t, OnDisk(disk), With(settings...), WithLightQueues()).ConnectWithTopic()
		c.sendBatch("B", batchID, "x y")
		c.put("C", "d=1")
		c.sendLight("next", "%LMQ%a,%LMQ%deleted,%LMQ%new")
		b.expectLight(t, c, "%LMQ%a", 0, "code 0 next 2 kept next")
		b.expectLight(t, c, "%LMQ%deleted", 0, "code 0 next 2 kept next")
		b.expectLight(t, c, "%LMQ%new", 0, "code 0 next 1 next")
		c.expectRecords(pullHeader("B", 0, 0, "*"), "0 to 5: 0+3 3+2")
		c.expectRecords(pullHeader("C", 0, 1, "*"), "0 to 3: 1+1 2+1")
		b.stop()
		if faults := faultsOf(t, disk, settings); len(faults) > 0 {
			t.Errorf("%s: %q", storeType, faults)
		}
	}
}
