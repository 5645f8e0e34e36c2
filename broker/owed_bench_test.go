package broker_test

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// BenchmarkRetentionPass measures the CPU time of a pass that asks 10,000 groups, each of which is
// behind in a queue of its own. The restart leaves no unit in memory.
func BenchmarkRetentionPass(b *testing.B) {
	const count, queuesPerTopic = 10_000, 4
	for _, isBehind := range []bool{false, true} {
		b.Run(fmt.Sprint("behind=", isBehind), func(b *testing.B) {
			s := Start(b, InDir(b.TempDir()), With("mappedFileSizeCommitLog=1048576", "mappedFileSizeConsumeQueue=6000",
				"fileReservedTime=0", "cleanResourceInterval=3600000"))
			c := s.Connect()
			for i := range count {
				topic, group := fmt.Sprint("T", i/queuesPerTopic), fmt.Sprint("g", i)
				h := SendHeader(topic, int32(i%queuesPerTopic), "")
				h.DefaultTopic, h.DefaultTopicQueueNums = []byte(wire.AutoCreateTopic), queuesPerTopic
				c.MustSend(h, make([]byte, 200))
				s.Parts().Groups.LookupOrCreate(account.None, group)
				for id := range queuesPerTopic {
					s.Parts().Offsets.Set(group, topic, message.QueueID(id), 1)
				}
				if isBehind || i == 0 {
					s.Parts().Offsets.Set(group, topic, message.QueueID(i%queuesPerTopic), 0)
				}
			}
			s.Restart(s.Disk)
			time.Sleep(6 * time.Second) // for the saves that follow a start

			var spent time.Duration
			for b.Loop() {
				time.Sleep(time.Second) // a survey rests in proportion to its cost
				before, passes := cpuTime(), s.Store.Retention().Passes
				s.Store.DeleteExpiredLog()
				for s.Store.Retention().Passes == passes {
					time.Sleep(time.Millisecond)
				}
				s.Store.ExpireTopics() // waits for the end of the pass
				spent += cpuTime() - before
			}
			b.ReportMetric(spent.Seconds()*1000/float64(b.N), "cpu-ms/pass")
			if s.Store.MinPhy() > 0 {
				b.Error("the log was not held")
			}
		})
	}
}

func cpuTime() time.Duration {
	var used syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &used) // cannot fail with these arguments
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}
