package services

import (
	"runtime"
	"strconv"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestCommitOnTheLoopAllocatesNothing(t *testing.T) {
	const commits, attempts = 1000, 3
	const topic = "ATopicWhoseNameIsLongerThanThirtyTwoBytes" // so its conversion to a string would allocate
	b := Start(t, InDir(t.TempDir()), With(RareStalls))
	c := Transactional{Client: b.Connect()}
	c.CreateTopic(topic, 1)
	queue := b.Store.Queue(topic, 0)

	// A periodic task can fall into one measurement, or keep a commit off the loop. An allocation
	// for each commit shows in all measurements.
	var counts []uint64
	for attempt := range attempts {
		var frames []byte
		for i := range commits {
			h := c.Begin(topic, 0, strconv.Itoa(attempt*commits+i), "")
			h.Topic = new(topic)
			h.TransactionID = &h.MsgID
			h.FromTransactionCheck = new(false)
			h.CommitOrRollback = message.SysFlagTransactionCommit
			frames = wire.AppendRequest(frames, c.Encoding, wire.RequestEndTransaction, 1, wire.FlagOneway, wire.LanguageJava,
				wire.Version, h, nil)
		}
		b.Settle()
		end := queue.Max() + commits
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		c.Write(frames)
		testutil.Eventually(t, "the commits", func() bool { return queue.Max() == end })
		runtime.ReadMemStats(&after)
		counts = append(counts, after.Mallocs-before.Mallocs)
		if counts[attempt] < commits/4 {
			return
		}
	}
	t.Errorf("allocations for %d commits: %v, want fewer than %d", commits, counts, commits/4)
}
