package pop

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
	"peregrine/wire"
)

// evict lets 3 s pass, and takes all records so far out of memory. Reading them hangs until the
// gate opens. Later records are in memory.
func (f *fixture) evict() *faultfs.Gate {
	// The earlier and the later records must not share a page.
	f.putTo("Filler", 0, strings.Repeat("x", 8<<10))
	f.sleep(3 * time.Second)
	f.Disk.Evict()
	gate := faultfs.NewGate()
	f.t.Cleanup(gate.Open)
	f.Disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/commitlog/*", Gate: gate})
	return gate
}

func (f *fixture) expectUnlocked() {
	f.t.Helper()
	synctest.Wait()
	sub, err := f.lockFor(subKey{"G", "T"}, store.NonBlocking)
	if err != nil {
		f.t.Fatal("the subscription is locked while the disk is read")
	}
	sub.unlock()
}

func TestPopWaitsForTheDiskWithoutTheLock(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "old")
		gate := f.evict()
		cold := f.hold(queueID(0), waiting(0))
		f.expectUnlocked()
		f.put(1, "new")
		f.ack(f.pop("new")...)
		f.equal("a pop without a wait, while the disk is read", ended(cold), "waiting")
		gate.Open()
		f.equal("that pop after the read", ended(cold), "old")
	})
}

func TestPriorityIsKeptWhileTheDiskIsRead(t *testing.T) {
	run(t, func(f *fixture) {
		f.ok(f.Topics.UpdateOrCreate(account.None, wire.TopicConfig{TopicName: "P", ReadQueueNums: 2, WriteQueueNums: 2, Perm: 6,
			Attributes: map[string]string{"+message.type": "PRIORITY"}}))
		f.putTo("P", 1, "high")
		gate := f.evict()
		f.putTo("P", 0, "low")
		held := f.hold(func(r *Request) { r.Topic = "P" })
		gate.Open()
		f.equal("popped", ended(held), "high low")
	})
}

func TestOrderedPopWaitsForRetriesOnTheDisk(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "old")
		f.pop("old")
		f.sleep(11 * time.Second)
		gate := f.evict()
		f.put(0, "new")
		held := f.hold(ordered)
		gate.Open()
		f.equal("popped", ended(held), "old' new")
	})
}

func TestRepeatedAttemptWaitsForItsBatchOnTheDisk(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "lost")
		f.pop("lost", attempt("1"))
		gate := f.evict()
		f.put(1, "other")
		held := f.hold(attempt("1"))
		gate.Open()
		f.equal("popped", ended(held), "lost")
	})
}

func TestRetriesWaitForTheDiskWithoutTheLock(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a", "b", "c")
		f.pop("a b c")
		gate := f.evict()
		f.sleep(8 * time.Second)
		f.expectUnlocked()
		gate.Open()
		f.sleep(0)
		f.pop("a' b' c'")
		f.sleep(11 * time.Second) // the alarm works again
		f.pop("a'' b'' c''")
	})
}

func TestDeadLetterWaitsForTheDiskWithoutTheLock(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a")
		handle := f.pop("a")[0]
		gate := f.evict()
		result := make(chan *wire.Error, 1)
		go func() { result <- f.DeadLetter("G", "T", handle) }()
		f.expectUnlocked()
		gate.Open()
		f.ok(<-result)
		f.equal("committed offset", f.committed(0), 1)
	})
}

func TestRetryInMemoryDoesNotOvertakeARetryOnTheDisk(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a")
		f.putTo("Filler", 0, strings.Repeat("x", 8<<10))
		second := f.Store.Wrote()
		f.put(0, "b")
		f.pop("a b")
		f.evict().Open()
		_, err := f.Store.ReadAt(make([]byte, 4096), second)
		f.equal("error of the read that brings b into memory", err, nil)
		f.sleep(8 * time.Second)
		f.pop("a' b'")
	})
}

// A failed prefetch leaves the message on the disk. Fetching it again at once would spin.
func TestRetryPausesAfterAFailedPrefetch(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a")
		f.pop("a")
		f.sleep(3 * time.Second) // newer records always count as in memory
		f.Disk.Evict()
		// Only a loop without a pause uses up these failures.
		repair := f.Disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/commitlog/*", Times: 1000})
		f.sleep(8 * time.Second)
		f.pop("")
		repair()
		f.sleep(time.Minute)
		f.pop("a'")
	})
}

// Each queue has more messages than two pops take, so no queue runs empty before its next turn.
func TestGroupThatCatchesUpReadsItsQueuesInTurn(t *testing.T) {
	run(t, func(f *fixture) {
		const queues = 8
		for id := range message.QueueID(queues) {
			f.put(id, "a", "b", "c", "d", "e")
		}
		gate := f.evict()
		first := f.hold(atMost(1))
		f.expectUnlocked()
		gate.Open()
		f.equal("the pop that has waited", ended(first), "a")

		var res Result
		defer res.Release()
		var order []message.QueueID
		for range queues {
			// A pop that has no room for its first message must not cost that queue its turn.
			f.pop("", atMost(1), func(r *Request) { r.RoomBytes = 1 })
			f.ok(f.Pop(f.t.Context(), request(atMost(1)), &res))
			order = append(order, res.Messages[0].Handle.QueueID)
		}
		for i, id := range order {
			f.equal(fmt.Sprint("queue number ", i, " of ", order), id, (order[0]+message.QueueID(i))%queues)
		}
	})
}
