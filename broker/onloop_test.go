package broker

import (
	"fmt"
	"runtime"
	"sync"
	"testing"

	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// frameOf encodes a request without a body.
func (c *testClient) frameOf(code wire.RequestCode, header any) []byte {
	return wire.AppendRequest(nil, wire.EncodingJSON, code, c.next(), 0, wire.LanguageJava, wire.Version, header, nil)
}

// beginPop sends a pop and waits until the broker holds want pops.
func (c *testClient) beginPop(b *testBroker, h *wire.PopMessageRequestHeader, want int64) {
	c.write(c.frameOf(wire.RequestPopMessage, h))
	testutil.Eventually(c.t, "a held pop", func() bool { return b.pops.Stats().Held == want })
}

// A message that arrives alone is stored, dispatched, delivered and acknowledged by the event loop.
// A few go the long way, when the checkpointer or a snapshot happens to hold a lock.
func TestLoneMessagesStayOnTheirLoop(t *testing.T) {
	const rounds, exceptions = 100, 20
	b := Start(t, InDir(t.TempDir()), With("peregrine.eventLoops=1"))
	producer := dial(t, b.addr, wire.EncodingBinary)
	popper := dial(t, b.addr, wire.EncodingJSON)
	puller := dial(t, b.addr, wire.EncodingBinary)
	producer.createTopic("T", 1)
	pop := popHeader("pops", "T", 60_000)
	pull := pullHeader("T", 0, 0, "*")
	pull.SysFlag |= wire.PullSysFlagSuspend
	pull.SuspendTimeoutMillis = 60_000
	round := func(i int) {
		pull.QueueOffset = int64(i)
		puller.write(wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, 1, pull))
		popper.beginPop(b, pop, 1)
		testutil.Eventually(t, "a held pull", func() bool { return b.polls.Held() == 1 })
		producer.mustSend(sendHeader("T", 0, ""), []byte("x"))
		got := popper.parsePop(pop, popper.receive())
		if pulled := records(t, puller.receive().Body); len(got) != 1 || len(pulled) != 1 {
			t.Fatalf("round %d: popped %d and pulled %d messages", i, len(got), len(pulled))
		}
		popper.expectReply(0, wire.RequestAckMessage, &got[0].ack, "")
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
	b := Start(t, InDir(t.TempDir()), With(smallFiles))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 1)
	h := popHeader("G", "T", 60_000)
	c.beginPop(b, h, 1)
	before := runtime.NumGoroutine()
	for range count - 1 {
		c.write(c.frameOf(wire.RequestPopMessage, h))
	}
	c.beginPop(b, h, count+1)
	if grown := runtime.NumGoroutine() - before; grown > count/2 {
		t.Errorf("%d more goroutines for %d held pops", grown, count)
	}
}

// Each ack of a batch gets its own result, and a pop sees the acks before it.
func TestPipelinedAcksShareARecord(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(smallFiles))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 1)
	for _, body := range []string{"a", "b", "c", "d"} {
		c.mustSend(sendHeader("T", 0, ""), []byte(body))
	}
	c.drain("T", 0, 0, 4)
	h := popHeader("G", "T", 60_000)
	h.Order = true
	h.MaxMsgNums = 3
	got := c.expectPop(h, "a b c")
	stale := got[0].ack
	stale.ExtraInfo = "0 1 1 999 0 test 0 0"
	log := b.store.LookupQueue([]byte(topics.PopLogTopic), 0)
	before := log.Next()

	var frames []byte
	for _, a := range []wire.AckMessageRequestHeader{got[0].ack, stale, got[1].ack, got[2].ack} {
		frames = append(frames, c.frameOf(wire.RequestAckMessage, &a)...)
	}
	c.write(append(frames, c.frameOf(wire.RequestPopMessage, h)...))
	var codes []int32
	for range 4 {
		codes = append(codes, c.receive().Code)
	}
	if want := fmt.Sprint([]wire.ResponseCode{0, wire.ResponseMessageIllegal, 0, 0}); fmt.Sprint(codes) != want {
		t.Errorf("the acks got %v, want %v", codes, want)
	}
	if next := c.parsePop(h, c.receive()); len(next) != 1 || next[0].text != "d" {
		t.Errorf("popped %v", next)
	}
	if n := log.Next() - before; n != 2 {
		t.Errorf("%d records for the acks and the pop", n)
	}
}

// coldBroker is a broker whose groups G and G2 have popped "a" from topic T and have yet to pop
// "b", which must be read from the disk.
type coldBroker struct {
	*testBroker
	disk *faultfs.FS
	ack  wire.AckMessageRequestHeader // of "a" for G
	cold message.PhyOffset            // of "b"
}

func onEvictingDisk() Option {
	fsys := &evictingFS{FS: faultfs.New()}
	fsys.evicted.Store(-1)
	settings := With("mappedFileSizeCommitLog=8388608", "peregrine.eventLoops=1")
	return Combine(OnDiskAt(fsys, "store"), settings, WithEndpoint(anyGRPCPort), WithRootAdmin())
}

// storeColdMessage needs a broker that was started onEvictingDisk.
func storeColdMessage(b *testBroker) coldBroker {
	fsys := b.Disk.(*evictingFS)
	b.admin.createTopic("T", 1)
	b.admin.mustSend(sendHeader("T", 0, ""), []byte("a"))
	first := b.admin.expectPop(popHeader("G", "T", 60_000), "a")
	b.admin.expectPop(popHeader("G2", "T", 60_000), "a")
	b.admin.mustSend(sendHeader("T", 0, ""), []byte("b"))
	b.admin.drain("T", 0, 0, 2)
	phy := b.offsetOf("T", 0, 1)
	fsys.evicted.Store(phy)
	return coldBroker{b, fsys.FS.(*faultfs.FS), first[0].ack, message.PhyOffset(phy)}
}

// hang calls begin, which must pop "b". That read of the disk hangs until the gate opens. Meanwhile
// the pop has the lock of its subscription, and the other jobs of its connection wait behind it.
func (b coldBroker) hang(begin func()) *faultfs.Gate {
	testutil.Eventually(b.t, "the record to count as old", func() bool { return !b.store.CommitLog().IsResident(b.cold, b.cold+1) })
	gate := newGate(b.t)
	remove := b.disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "*/commitlog/*", Gate: gate})
	defer remove()
	begin()
	gate.Await(b.t, 1)
	return gate
}

func (b coldBroker) hangPop(c *testClient, h *wire.PopMessageRequestHeader) *faultfs.Gate {
	return b.hang(func() { c.write(c.frameOf(wire.RequestPopMessage, h)) })
}

// awaitJobs waits until n requests are with the workers.
func (b coldBroker) awaitJobs(n int) {
	b.t.Helper()
	testutil.Eventually(b.t, fmt.Sprint(n, " requests with the workers"), func() bool { return int(b.front.Stats().Network.InFlight) == n })
}

// While a worker waits for the disk with the subscription's lock, the loop neither reads that
// record nor waits for that lock.
func TestColdPopDoesNotStallItsLoop(t *testing.T) {
	t.Parallel()
	b := storeColdMessage(Start(t, onEvictingDisk()))
	popper, acker := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
	h := popHeader("G", "T", 60_000)
	gate := b.hangPop(popper, h)
	acker.write(acker.frameOf(wire.RequestChangeMessageInvisibleTime, changeHeader(b.ack, 3600_000)))
	acker.write(acker.frameOf(wire.RequestAckMessage, &b.ack))
	b.awaitJobs(3)
	dial(t, b.addr, wire.EncodingBinary).mustSend(sendHeader("T", 0, ""), []byte("c"))
	if n := b.Stats().Pops.InFlight; n != 2 { // the metrics take no such lock either
		t.Errorf("%d messages in flight", n)
	}

	gate.Open()
	if got := popper.parsePop(h, popper.receive()); len(got) == 0 || got[0].text != "b" {
		t.Errorf("popped %v", got)
	}
	if change, ack := acker.receive(), acker.receive(); change.Code != 0 || ack.Code != 0 {
		t.Errorf("the change got code %d and the ack %d", change.Code, ack.Code)
	}
}

// What a worker has taken for a client that left meanwhile returns at once, and is not counted.
func TestPopOfAClosedConnectionIsGivenBack(t *testing.T) {
	t.Parallel()
	b := storeColdMessage(Start(t, onEvictingDisk()))
	gone := dial(t, b.addr, wire.EncodingJSON)
	h := popHeader("G", "T", 20_000)
	gate := b.hangPop(gone, h)
	open := b.front.Stats().Network.Connections
	gone.Close()
	testutil.Eventually(t, "the close", func() bool { return b.front.Stats().Network.Connections < open })
	gate.Open()
	dial(t, b.addr, wire.EncodingJSON).expectPop(h, "b")
}

// The held pops of a client that does not read take no messages, and keep none from other clients.
func TestStalledConsumerLeavesMessagesToOthers(t *testing.T) {
	const count = 64
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=134217728"))
	stalled, other := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
	other.createTopic("T", 1)
	h := popHeader("G", "T", 60_000)
	for i := range int64(count) {
		stalled.beginPop(b, h, i+1)
	}
	for range count {
		other.mustSend(sendHeader("T", 0, ""), make([]byte, 600<<10))
	}
	for range count / 2 { // the sockets hold a few
		if got := other.parsePop(h, other.call(wire.RequestPopMessage, h, nil)); len(got) != 1 {
			t.Fatalf("popped %d messages", len(got))
		}
	}
}

// Consumers on several loops contend for one subscription, so their pops and acks alternate between
// loops and workers. A lost wake-up leaves a pop held beyond the test's timeout.
func TestPopsOnSeveralLoopsGetEachMessageOnce(t *testing.T) {
	count := testutil.Scale(2_000, 40_000)
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=67108864", "peregrine.eventLoops=4"))
	dial(t, b.addr, wire.EncodingJSON).createTopic("T", 4)
	var seen sync.Map
	var clients sync.WaitGroup
	for i := range 4 {
		producer, consumer := dial(t, b.addr, wire.EncodingBinary), dial(t, b.addr, wire.EncodingJSON)
		clients.Go(func() {
			h := popHeader("G", "T", 120_000)
			h.MaxMsgNums = 1
			for n := range count / 4 {
				consumer.write(consumer.frameOf(wire.RequestPopMessage, h))
				producer.mustSend(sendHeader("T", int32(n%4), ""), fmt.Append(nil, i, "-", n))
				got := consumer.parsePop(h, consumer.receive())
				if len(got) != 1 {
					t.Errorf("popped %v", got)
					return
				}
				if _, again := seen.LoadOrStore(got[0].text, true); again {
					t.Errorf("%s came twice", got[0].text)
				}
				consumer.expectReply(0, wire.RequestAckMessage, &got[0].ack, "")
			}
		})
	}
	clients.Wait()
	if s := b.pops.Stats(); s.InFlight != 0 || s.Held != 0 || s.Acked != uint64(count) {
		t.Errorf("%+v", s)
	}
}
