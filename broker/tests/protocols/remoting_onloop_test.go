package protocols

import (
	"fmt"
	"runtime"
	"sync"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/tables/topics"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// A message that arrives alone is stored, dispatched, delivered and acknowledged by the event loop.
// A few go the long way, when the checkpointer or a snapshot happens to hold a lock.
func TestLoneMessagesStayOnTheirLoop(t *testing.T) {
	const rounds, exceptions = 100, 20
	b := Start(t, InDir(t.TempDir()), With("peregrine.eventLoops=1"))
	producer := Dial(t, b.Addr, wire.EncodingBinary)
	popper := Dial(t, b.Addr, wire.EncodingJSON)
	puller := Dial(t, b.Addr, wire.EncodingBinary)
	producer.CreateTopic("T", 1)
	pop := PopHeader("pops", "T", 60_000)
	pull := PullHeader("T", 0, 0, "*")
	pull.SysFlag |= wire.PullSysFlagSuspend
	pull.SuspendTimeoutMillis = 60_000
	round := func(i int) {
		pull.QueueOffset = int64(i)
		puller.Write(wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, 1, pull))
		popper.BeginPop(b, pop, 1)
		testutil.Eventually(t, "a held pull", func() bool { return b.Stats().Held == 1 })
		producer.MustSend(SendHeader("T", 0, ""), []byte("x"))
		got := popper.ParsePop(pop, popper.Receive())
		if pulled := Records(t, puller.Receive().Body); len(got) != 1 || len(pulled) != 1 {
			t.Fatalf("round %d: popped %d and pulled %d messages", i, len(got), len(pulled))
		}
		popper.ExpectReply(0, wire.RequestAckMessage, &got[0].Ack, "")
	}
	round(0) // creates the subscription and the files of the queues
	before := b.Stats()
	for i := range rounds {
		round(1 + i)
	}
	after := b.Stats()
	if n := after.Control - before.Control; n > exceptions {
		t.Errorf("%d requests went to a worker", n)
	}
	if n := after.Dispatch.Parks - before.Dispatch.Parks; n > exceptions {
		t.Errorf("the dispatcher was woken %d times", n)
	}
	if n := after.Dispatch.Inline - before.Dispatch.Inline; n < 3*rounds-exceptions { // with the records of pop and ack
		t.Errorf("the loop has dispatched %d records", n)
	}
}

func TestHeldPopHasNoGoroutine(t *testing.T) {
	const count = 500
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	h := PopHeader("G", "T", 60_000)
	c.BeginPop(b, h, 1)
	before := runtime.NumGoroutine()
	for range count - 1 {
		c.Write(c.FrameOf(wire.RequestPopMessage, h))
	}
	c.BeginPop(b, h, count+1)
	if grown := runtime.NumGoroutine() - before; grown > count/2 {
		t.Errorf("%d more goroutines for %d held pops", grown, count)
	}
}

// Each ack of a batch gets its own result, and a pop sees the acks before it.
func TestPipelinedAcksShareARecord(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	for _, body := range []string{"a", "b", "c", "d"} {
		c.MustSend(SendHeader("T", 0, ""), []byte(body))
	}
	c.Drain("T", 0, 0, 4)
	h := PopHeader("G", "T", 60_000)
	h.Order = true
	h.MaxMsgNums = 3
	got := c.ExpectPop(h, "a b c")
	stale := got[0].Ack
	stale.ExtraInfo = "0 1 1 999 0 test 0 0"
	log := b.Store.LookupQueue([]byte(topics.PopLogTopic), 0)
	before := log.Next()

	c = Dial(t, b.Addr, wire.EncodingJSON) // after a slow request, the loop would read the batch in parts
	var frames []byte
	for _, a := range []wire.AckMessageRequestHeader{got[0].Ack, stale, got[1].Ack, got[2].Ack} {
		frames = append(frames, c.FrameOf(wire.RequestAckMessage, &a)...)
	}
	c.Write(append(frames, c.FrameOf(wire.RequestPopMessage, h)...))
	var codes []int32
	for range 4 {
		codes = append(codes, c.Receive().Code)
	}
	if want := fmt.Sprint([]wire.ResponseCode{0, wire.ResponseMessageIllegal, 0, 0}); fmt.Sprint(codes) != want {
		t.Errorf("the acks got %v, want %v", codes, want)
	}
	if next := c.ParsePop(h, c.Receive()); len(next) != 1 || next[0].Text != "d" {
		t.Errorf("popped %v", next)
	}
	if n := log.Next() - before; n != 2 {
		t.Errorf("%d records for the acks and the pop", n)
	}
}

// While a worker waits for the disk with the subscription's lock, the loop neither reads that
// record nor waits for that lock.
func TestColdPopDoesNotStallItsLoop(t *testing.T) {
	t.Parallel()
	b := StoreColdMessage(Start(t, OnEvictingDisk()))
	popper, acker := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
	h := PopHeader("G", "T", 60_000)
	gate := b.HangPop(popper, h)
	acker.Write(acker.FrameOf(wire.RequestChangeMessageInvisibleTime, ChangeHeader(b.Ack, 3600_000)))
	acker.Write(acker.FrameOf(wire.RequestAckMessage, &b.Ack))
	b.AwaitJobs(3)
	Dial(t, b.Addr, wire.EncodingBinary).MustSend(SendHeader("T", 0, ""), []byte("c"))
	if n := b.Stats().Pops.InFlight; n != 2 { // the metrics take no such lock either
		t.Errorf("%d messages in flight", n)
	}

	gate.Open()
	if got := popper.ParsePop(h, popper.Receive()); len(got) == 0 || got[0].Text != "b" {
		t.Errorf("popped %v", got)
	}
	if change, ack := acker.Receive(), acker.Receive(); change.Code != 0 || ack.Code != 0 {
		t.Errorf("the change got code %d and the ack %d", change.Code, ack.Code)
	}
}

// What a worker has taken for a client that left meanwhile returns at once, and is not counted.
func TestPopOfAClosedConnectionIsGivenBack(t *testing.T) {
	t.Parallel()
	b := StoreColdMessage(Start(t, OnEvictingDisk()))
	gone := Dial(t, b.Addr, wire.EncodingJSON)
	h := PopHeader("G", "T", 20_000)
	gate := b.HangPop(gone, h)
	open := b.Stats().Network.Connections
	gone.Close()
	testutil.Eventually(t, "the close", func() bool { return b.Stats().Network.Connections < open })
	gate.Open()
	Dial(t, b.Addr, wire.EncodingJSON).ExpectPop(h, "b")
}

// The held pops of a client that does not read take no messages, and keep none from other clients.
func TestStalledConsumerLeavesMessagesToOthers(t *testing.T) {
	const count = 64
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=134217728"))
	stalled, other := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
	other.CreateTopic("T", 1)
	h := PopHeader("G", "T", 60_000)
	for i := range int64(count) {
		stalled.BeginPop(b, h, i+1)
	}
	for range count {
		other.MustSend(SendHeader("T", 0, ""), make([]byte, 600<<10))
	}
	for range count / 2 { // the sockets hold a few
		if got := other.ParsePop(h, other.Call(wire.RequestPopMessage, h, nil)); len(got) != 1 {
			t.Fatalf("popped %d messages", len(got))
		}
	}
}

// Consumers on several loops contend for one subscription, so their pops and acks alternate between
// loops and workers. A lost wake-up leaves a pop held beyond the test's timeout.
func TestPopsOnSeveralLoopsGetEachMessageOnce(t *testing.T) {
	count := testutil.Scale(2_000, 40_000)
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=67108864", "peregrine.eventLoops=4"))
	Dial(t, b.Addr, wire.EncodingJSON).CreateTopic("T", 4)
	var seen sync.Map
	var clients sync.WaitGroup
	for i := range 4 {
		producer, consumer := Dial(t, b.Addr, wire.EncodingBinary), Dial(t, b.Addr, wire.EncodingJSON)
		clients.Go(func() {
			h := PopHeader("G", "T", 120_000)
			h.MaxMsgNums = 1
			for n := range count / 4 {
				consumer.Write(consumer.FrameOf(wire.RequestPopMessage, h))
				producer.MustSend(SendHeader("T", int32(n%4), ""), fmt.Append(nil, i, "-", n))
				got := consumer.ParsePop(h, consumer.Receive())
				if len(got) != 1 {
					t.Errorf("popped %v", got)
					return
				}
				if _, again := seen.LoadOrStore(got[0].Text, true); again {
					t.Errorf("%s came twice", got[0].Text)
				}
				consumer.ExpectReply(0, wire.RequestAckMessage, &got[0].Ack, "")
			}
		})
	}
	clients.Wait()
	if s := b.Stats().Pops; s.InFlight != 0 || s.Held != 0 || s.Acked != uint64(count) {
		t.Errorf("%+v", s)
	}
}
