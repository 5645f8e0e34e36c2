package broker_test

import (
	"slices"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// A slave whose master has other records truncates its log. Every kind of queue must forget what
// followed, and give out those offsets again.
func TestTruncationAppliesToEveryKindOfQueue(t *testing.T) {
	t.Parallel()
	for _, storeType := range []string{"storeType=default", "storeType=defaultRocksDB"} {
		settings := append([]string{storeType, "mappedFileSizeCommitLog=262144"}, QuickCompaction...)
		disk := faultfs.New()
		b, c := Start(t, OnDisk(disk), With(settings...), WithLightQueues()).ConnectWithTopic()
		c.CreateWith("B", batchCQ)
		c.CreateWith("C", compacted)
		sendBatch(c, "B", batchID, "a b c")
		c.Put("C", "a=1 b=1")
		c.SendLight("kept", "%LMQ%a,%LMQ%deleted")
		end := b.Store.Wrote()

		sendBatch(c, "B", batchID, "d e f g")
		c.Put("C", "a=2 c=1")
		c.SendLight("lost", "%LMQ%a,%LMQ%new")
		c.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%deleted"}, "")
		awaitCompaction(b, 3)
		b.Shutdown() // this writes the batch queue files of Apache RocketMQ
		b, _ = Start(t, OnDisk(disk), With(settings...), WithLightQueues()).ConnectWithTopic()
		if err := b.Store.Reset(end); err != nil {
			t.Fatal(err)
		}
		b.Shutdown()

		// The copy has dropped a=1 in favor of a=2. The mark that says so must outlast a crash.
		for range 2 {
			slave := Start(t, AsReplica(), OnDisk(disk), With(slices.Concat(settings, LightSettings)...))
			if !slave.Parts().Compactor.Incomplete(slave.Store.Queue("C", 0)) {
				t.Error("the copy counts as complete")
			}
			disk = disk.PowerCut(nil)
			slave.Shutdown()
		}

		b, c = Start(t, OnDisk(disk), With(settings...), WithLightQueues()).ConnectWithTopic()
		sendBatch(c, "B", batchID, "x y")
		c.Put("C", "d=1")
		c.SendLight("next", "%LMQ%a,%LMQ%deleted,%LMQ%new")
		b.ExpectLight(t, c, "%LMQ%a", 0, "code 0 next 2 kept next")
		b.ExpectLight(t, c, "%LMQ%deleted", 0, "code 0 next 2 kept next")
		b.ExpectLight(t, c, "%LMQ%new", 0, "code 0 next 1 next")
		expectRecords(c, PullHeader("B", 0, 0, "*"), "0 to 5: 0+3 3+2")
		expectRecords(c, PullHeader("C", 0, 1, "*"), "0 to 3: 1+1 2+1")
		b.Shutdown()
		if faults := faultsOf(t, disk, settings); len(faults) > 0 {
			t.Errorf("%s: %q", storeType, faults)
		}
	}
}
