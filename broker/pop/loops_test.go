package pop

import (
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
)

// loopConsumer pops single messages and acknowledges them, as an event loop does.
type loopConsumer struct {
	*fixture
	poll     Poll
	onWorker *atomic.Int64 // counts the requests that a loop would have passed to a worker
}

// newLoopConsumers stores messages in one queue, and makes the group's first pop, which needs a
// worker. The result starts a consumer.
func newLoopConsumers(t testing.TB, messages int, onWorker *atomic.Int64) func() *loopConsumer {
	f := open(t, faultfs.New(), "mappedFileSizeCommitLog=16777216")
	f.put(0, "first")
	f.pop("first", func(r *Request) { r.Invisible = time.Hour })
	f.put(0, slices.Repeat([]string{"m"}, messages)...)
	return func() *loopConsumer {
		c := &loopConsumer{fixture: f, onWorker: onWorker}
		c.poll.Request = *request(atMost(1), func(r *Request) { r.Invisible = time.Hour })
		return c
	}
}

func (c *loopConsumer) popAndAck() {
	_, err := c.Search(&c.poll, store.NonBlocking)
	if err == ErrWouldBlock {
		c.onWorker.Add(1)
		_, err = c.Search(&c.poll, store.Blocking)
	}
	defer c.poll.Result.Release()
	c.End(&c.poll)
	if err != nil || len(c.poll.Result.Messages) != 1 {
		c.t.Errorf("popped %d messages, want 1; error: %v", len(c.poll.Result.Messages), err)
		return
	}
	handles := []Handle{c.poll.Result.Messages[0].Handle}
	if _, ok := c.TryAck("G", "T", handles); !ok {
		c.onWorker.Add(1)
		c.Ack("G", "T", handles)
	}
}

func TestLoopsWaitForEachOtherInsteadOfUsingAWorker(t *testing.T) {
	var onWorker atomic.Int64
	newConsumer := newLoopConsumers(t, 2, &onWorker)
	other := newConsumer()
	sub, err := other.lockFor(subKey{"G", "T"}, store.NonBlocking)
	for err != nil { // a snapshot may have the lock for a moment
		sub, err = other.lockFor(subKey{"G", "T"}, store.NonBlocking)
	}
	var waiting sync.WaitGroup
	waiting.Go(newConsumer().popAndAck)
	time.Sleep(20 * time.Millisecond) // without a wait, the consumer would be on a worker by now
	other.equal("requests on a worker while another loop has the subscription", onWorker.Load(), 0)
	sub.unlock()
	waiting.Wait()
}

// Run it with several values of -cpu. Each goroutine stands for an event loop.
func BenchmarkParallelPopWithAck(b *testing.B) {
	const round = 2048 // messages; their units must all be in the queue's ring
	var onWorker atomic.Int64
	newConsumer := newLoopConsumers(b, 0, &onWorker)
	b.ResetTimer()
	for done := 0; done < b.N; done += round {
		var left atomic.Int64
		left.Store(int64(min(round, b.N-done)))
		b.StopTimer()
		newConsumer().put(0, slices.Repeat([]string{"m"}, int(left.Load()))...)
		b.StartTimer()
		var loops sync.WaitGroup
		for range runtime.GOMAXPROCS(0) {
			loops.Go(func() {
				for c := newConsumer(); left.Add(-1) >= 0; {
					c.popAndAck()
				}
			})
		}
		loops.Wait()
	}
	b.ReportMetric(float64(onWorker.Load())/float64(b.N), "worker-jobs/op")
}
