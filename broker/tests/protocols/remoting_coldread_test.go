package protocols

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/broker"
	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/storetest"
	"peregrine/wire"
)

// A consumer that lags beyond the queue's ring (4,096 units) stays on its loop while the page cache
// has the units. Cold readers compete for CPU under load, so with them it would never catch up.
func TestBacklogInThePageCacheNeedsNoColdReader(t *testing.T) {
	const count = 12_000
	dir := t.TempDir()
	b := Start(t, InDir(dir))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("Behind", 1)
	p := NewPipeline(t, b, 64, wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, SendHeader("Behind", 0, "UNIQ_KEY\x01k\x02"),
		make([]byte, 128)))
	if err := p.Run(count); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "dispatch", func() bool { return b.DispatchLag() == 0 })
	for offset := int64(0); offset < count; {
		for _, v := range Records(t, c.Pull(PullHeader("Behind", 0, offset, "*")).Body) {
			if int64(v.QueueOffset) != offset {
				t.Fatalf("offset %d, want %d", v.QueueOffset, offset)
			}
			offset++
		}
	}
	if cold := b.Stats().ColdPulls; (cold == 0) != storetest.SupportsCachedReads(t, dir) {
		t.Errorf("%d cold pulls", cold)
	}
}

func TestEvictedRecordsUseAColdReader(t *testing.T) {
	fsys := &EvictingFS{FS: sysio.OS{}}
	b := Start(t, OnDiskAt(fsys, t.TempDir()))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 2)
	bodies, at := []string{"first", "middle", "third", "new"}, []int64{}
	for i, mibAfter := range []int{1, 1, 129, 0} {
		at = append(at, int64(b.Store.Wrote()))
		c.MustSend(SendHeader("T", 0, ""), []byte(bodies[i]))
		for range mibAfter {
			c.MustSend(SendHeader("T", 1, ""), make([]byte, 1<<20))
		}
	}
	for _, step := range []struct {
		what    string
		evicted int64
		cold    uint64
	}{{"another queue's", at[1] - 1, 0}, {"the first", at[0], 1}, {"one in the middle", at[1], 2}} {
		fsys.Evicted.Store(step.evicted)
		testutil.Eventually(t, "a cold pull without "+step.what, func() bool { // the loop remembers what it has seen
			got := c.Drain("T", 0, 0, len(bodies))
			cold := b.Stats().ColdPulls
			if !slices.Equal(got, bodies) || cold > step.cold {
				t.Fatalf("without %s: %q after %d cold pulls", step.what, got, cold)
			}
			return cold == step.cold
		})
	}
}

// On a quiet broker the newest records are old enough to be evicted. Faulting them in on the loop
// would stall the live traffic for as long as a consumer catches up.
func TestEvictedEndOfTheLogUsesAColdReader(t *testing.T) {
	t.Parallel()
	fsys := &EvictingFS{FS: sysio.OS{}}
	b := Start(t, OnDiskAt(fsys, t.TempDir()))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 1)
	c.MustSend(SendHeader("T", 0, ""), []byte("old"))
	fsys.Evicted.Store(b.OffsetOf("T", 0, 0))
	testutil.Eventually(t, "a cold pull", func() bool {
		return slices.Equal(c.Drain("T", 0, 0, 1), []string{"old"}) && b.Stats().ColdPulls > 0
	})
}

// hangingDisk is a broker with one worker of each kind. Its topic Old has one message, whose read
// hangs until the gate opens, and its topic New has one message in memory.
type hangingDisk struct {
	*Broker
	live     *Client
	gate     *faultfs.Gate
	endFault func() // lets later reads pass
	old, new int64  // the log offsets of the messages
}

func startWithHangingDisk(t *testing.T, options ...Option) hangingDisk {
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), Combine(options...),
		With("peregrine.coldReaders=1", "peregrine.controlWorkers=1", "enablePropertyFilter=true"))
	live := b.Connect()
	live.CreateTopic("Old", 1)
	live.CreateTopic("New", 1)
	live.FillLog(b) // the monitor keeps the first page of the log in memory
	live.MustSend(SendHeader("Old", 0, ""), []byte("old"))
	b.Settle()
	old := message.PhyOffset(b.OffsetOf("Old", 0, 0))
	live.FillLog(b)
	live.MustSend(SendHeader("New", 0, "color\x01red\x02"), []byte("new"))
	b.Settle()
	recent := message.PhyOffset(b.OffsetOf("New", 0, 0))
	testutil.Eventually(t, "the record to count as old", func() bool {
		disk.Evict()
		return !b.Store.CommitLog().IsResident(old, old+1)
	})
	_, err := b.Store.ReadAt(make([]byte, 4096), recent) // the new message is in memory
	testutil.Equal(t, "error of the read", err, nil)
	gate := NewGate(t)
	endFault := disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/commitlog/*", Gate: gate})
	return hangingDisk{b, live, gate, endFault, int64(old), int64(recent)}
}

func TestHangingReadDelaysOnlyConsumersOfOldMessages(t *testing.T) {
	b := startWithHangingDisk(t, WithOptions(broker.Options{Limits: frontend.Limits{StuckAfter: time.Millisecond}}))
	live, puller, popper := b.live, b.Connect(), b.Connect()

	puller.Write(wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, 1, PullHeader("Old", 0, 0, "*")))
	testutil.Eventually(t, "the read for the pull", func() bool { return b.Store.LongestPrefetch() > 0 })
	oldPop := PopHeader("G", "Old", 0)
	popper.Write(popper.FrameOf(wire.RequestPopMessage, oldPop))
	popper.ExpectPop(PopHeader("G", "New", 0), "new") // a first pop needs the control worker, after the other pop

	filtered := PullHeader("New", 0, 0, "color = 'red'")
	filtered.ExpressionType = []byte("SQL92")
	testutil.Equal(t, "messages of a pull with SQL92", len(Records(t, live.Pull(filtered).Body)), 1)
	testutil.Eventually(t, "all workers to be free", func() bool { return b.Gateway().Net().Stats().InFlight == 0 })
	testutil.Eventually(t, "the health check to name the read", func() bool {
		return strings.Contains(fmt.Sprint(b.Stuck()), "a read of old messages")
	})

	b.gate.Open()
	testutil.Equal(t, "messages of the waiting pull", len(Records(t, puller.Receive().Body)), 1)
	testutil.Equal(t, "messages of the waiting pop", len(popper.ParsePop(oldPop, popper.Receive())), 1)
}

// The only cold reader hangs here, at its first look at the page cache.
func TestManyWaitingColdPullsAreNotRejectedAndLetALiveFilterPass(t *testing.T) {
	const connections, pullsEach = 300, 4
	b := startWithHangingDisk(t)
	hanging, release := context.WithCancel(t.Context())
	defer release()
	b.Disk.(*faultfs.FS).Observe(func(e faultfs.Event) {
		if e.Op == faultfs.OpCacheMiss {
			<-hanging.Done()
		}
	})
	var pullers []*Client
	for range connections {
		c := b.Connect()
		for opaque := range int32(pullsEach) {
			c.Write(wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, opaque, PullHeader("Old", 0, 0, "*")))
		}
		pullers = append(pullers, c)
	}
	testutil.Eventually(t, "all pulls to wait", func() bool { return b.Gateway().Net().Stats().InFlight == connections*pullsEach })

	filtered := PullHeader("New", 0, 0, "color = 'red'")
	filtered.ExpressionType = []byte("SQL92")
	for range 2 { // only the first pull parses the filter
		testutil.Equal(t, "messages of a live pull with SQL92", len(Records(t, b.live.Pull(filtered).Body)), 1)
	}

	release()
	b.gate.Open()
	for _, c := range pullers {
		for range pullsEach {
			c.ExpectCode(wire.ResponseSuccess)
		}
	}
}

func TestHangingLookupsLeaveTheControlWorkersFree(t *testing.T) {
	t.Parallel()
	b := startWithHangingDisk(t)
	b.live.Join("G", "live", "New", "*", 1)
	var waiting []*Client
	for _, lookup := range []struct {
		code   wire.RequestCode
		header any
	}{
		{wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: b.old}},
		{wire.RequestConsumerSendMsgBack, SendBackOf("G", b.old, 1)},
		{wire.RequestPeekMessage, wire.PeekMessageRequestHeader{ConsumerGroup: "G", Topic: "Old", MaxMsgNums: 1}},
		{wire.RequestSearchOffsetByTimestamp, wire.SearchOffsetRequestHeader{Topic: "Old", Timestamp: 1}},
		{wire.RequestGetEarliestMsgStoreTime, wire.TopicQueueRequestHeader{Topic: "Old"}},
		{wire.RequestGetTopicStatsInfo, wire.TopicRequestHeader{Topic: "Old"}},
		{wire.RequestQueryConsumeTimeSpan, wire.TopicGroupRequestHeader{Topic: "Old", Group: "G"}},
	} {
		c := b.Connect()
		c.Write(c.FrameOf(lookup.code, lookup.header))
		waiting = append(waiting, c)
	}
	b.gate.Await(t, 1)
	testutil.Eventually(t, "all lookups to wait", func() bool { return int(b.Gateway().Net().Stats().InFlight) == len(waiting) })
	b.endFault() // it would also stop the reads of the message that is in memory

	c := b.Connect()
	c.Request(wire.RequestHeartBeat, []byte(`{"clientID":"producer","producerDataSet":[{"groupName":"P"}]}`))
	c.CreateTopic("Another", 1)
	c.MustCall(wire.RequestUpdateConsumerOffset, wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "New"}, "")
	filtered := PullHeader("New", 0, 0, "color = 'red'")
	filtered.ExpressionType = []byte("SQL92")
	testutil.Equal(t, "messages of a pull with SQL92", len(Records(t, c.Pull(filtered).Body)), 1)
	pop := PopHeader("G", "New", 0)
	pop.Exp = "color = 'red'"
	pop.ExpType = "SQL92"
	c.ExpectPop(pop, "new")

	c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", b.new, 1), "")

	b.gate.Open()
	for _, c := range waiting {
		c.ExpectCode(wire.ResponseSuccess)
	}
}

func TestHangingPopOfALiteTopicLeavesTheControlWorkersFree(t *testing.T) {
	t.Parallel()
	var consumer LiteConsumer
	b := startWithHangingDisk(t, AfterStart(func(b *Broker) {
		consumer = NewLiteConsumer(b)
		consumer.Subscribe("a")
		consumer.FillLog(b)
		consumer.SendLite("a1")
	}))
	consumer.Write(consumer.FrameOf(wire.RequestPopLiteMessage, consumer.Header()))
	b.gate.Await(t, 1)
	b.live.CreateTopic("Another", 1)
	b.gate.Open()
	testutil.Equal(t, "messages of the waiting pop", len(Records(t, consumer.Receive().Body)), 1)
}

// Where a new group starts depends on the age of the first message of each queue.
func TestNewGroupStartsWithoutReadingItsQueues(t *testing.T) {
	for name, restarts := range map[string]bool{"first run": false, "after a crash": true} {
		t.Run(name, func(t *testing.T) {
			disk := faultfs.New()
			b, c := Start(t, OnDisk(disk)).ConnectWithTopic()
			sends := NewPipeline(t, b, 64, wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, SendHeader("T", 0, ""), []byte("x")))
			testutil.Equal(t, "error of the sends", sends.Run(5000), nil) // more than the queue's ring holds
			b.Settle()
			if restarts {
				disk = disk.Kill()
				b.Restart(disk)
				c = b.Connect()
			}
			disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/consumequeue/T/0/*", Gate: NewGate(t)})
			disk.Evict()

			c.MustCall(wire.RequestQueryConsumerOffset, wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "Pulling", Topic: "T"}, "")
			pop := PopHeader("Popping", "T", 1)
			pop.InitMode = 1 // at the end, unless the queue is young
			c.Call(wire.RequestPopMessage, pop, nil)
			testutil.Equal(t, "progress", b.Progress(), "Popping T 5000+0")
		})
	}
}

func TestPullThatWaitsForTheDiskDoesNotDelayAStop(t *testing.T) {
	t.Parallel()
	b := startWithHangingDisk(t)
	b.live.Write(wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, 1, PullHeader("Old", 0, 0, "*")))
	b.gate.Await(t, 1)
	stopped := make(chan bool)
	go func() { stopped <- b.Shutdown() }() // closing the store waits for the read
	defer func() {
		b.gate.Open()
		testutil.Equal(t, "the stop is clean", <-stopped, true)
	}()
	code, next, _ := PullResult(t, b.live.Receive())
	testutil.Equal(t, "code", code, wire.ResponsePullRetryImmediately)
	testutil.Equal(t, "next offset", next, 0)
}
