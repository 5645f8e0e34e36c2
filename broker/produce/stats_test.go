package produce

import (
	"fmt"
	"testing"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/stats"
	"peregrine/broker/tables/topics"
	"peregrine/internal/sysio/faultfs"
)

// spreadBatch returns an uncommitted batch of 64 sends that take turns among n topics.
func spreadBatch(t testing.TB, n int) (*Batch, *brokertest.Parts) {
	p := brokertest.Open(t, faultfs.New())
	b := New(Options{Config: p.Config, Store: p.Store, Engine: p.Engine, Topics: p.Topics, Groups: p.Groups, Locks: p.Locks, Stats: p.Stats,
		StoreHost: brokertest.Host}).NewBatch()
	for i := range 64 {
		topic := fmt.Sprint("Topic", i%n)
		if _, err := p.Topics.CreateOnSend(topics.SendCreation{Topic: topic, DefaultTopic: "TBW102", QueueNums: 8}); err != nil {
			t.Fatal(err)
		}
		if err := b.Add(request(topic, "")); err != nil {
			t.Fatal(err)
		}
	}
	return b, p
}

// count does the counting of Commit.
func (b *Batch) count() {
	var sum tally
	for i := range b.results {
		sum.add(b.s, b.Result(i))
	}
	sum.flush(b.s)
}

func TestCountingByTopicAllocatesNothing(t *testing.T) {
	b, p := spreadBatch(t, 16)
	if n := testing.AllocsPerRun(9, b.count); n != 0 {
		t.Errorf("%v allocations", n)
	}
	var got stats.Counts
	if p.Topics.Find("Topic3").Traffic.Received[stats.Normal].Load().AddTo(&got); got.Count != 40 || got.Buckets[0] != 40 ||
		got.Sum != 40*int64(b.Result(3).Records[0].Size()) {
		t.Errorf("after 10 batches with 4 messages each: %+v", got)
	}
	p.Stats.Remove(func(stats.Kind, string) bool { return true })
	if b.count(); p.Stats.Find(stats.TopicPutNums, "Topic3").Value() != 4 {
		t.Error("a removed item is still cached")
	}
}

// BenchmarkCountByTopic reports what all counters cost per send, if every send has the topic of the
// one before or another. Compare it with the CPU time per message of `peregrine bench send`.
func BenchmarkCountByTopic(b *testing.B) {
	for _, n := range []int{1, 64} {
		b.Run(fmt.Sprint("topics=", n), func(b *testing.B) {
			batch, _ := spreadBatch(b, n)
			b.ReportAllocs()
			for b.Loop() {
				batch.count()
			}
			b.ReportMetric(float64(b.Elapsed())/float64(b.N*batch.Len()), "ns/send")
		})
	}
}
