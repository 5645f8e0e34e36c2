package broker_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/lite"
	"peregrine/broker/pop"
	"peregrine/broker/state/statelog"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/wire"
)

func TestLiteResetSurvivesAPowerCut(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t, With(AsyncFlush, "flushIntervalCommitLog=60000")))
	c.Subscribe("a")
	c.SendLite("a0 a1")
	c.Consumes("a0 a1")
	if err := c.Broker.Parts().State.FlushSynced(statelog.Offsets); err != nil {
		t.Fatal(err)
	}
	c.ExpectReply(0, wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "P", Group: "G", Timestamp: 1}, "")

	c.Broker = Start(t, OnDisk(c.Broker.Disk.(*faultfs.FS).PowerCut(nil)))
	c = c.As("G", "c")
	c.Subscribe("a")
	c.Gets("a0 a1")
}

// There are more ready lite topics than the group keeps in memory, before it starts and afterwards.
func TestLiteWildcard(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t))
	c.BindGroup("G", "wildcard=yes")
	c.Change(wire.ResponseIllegalOperation, lite.Add, "a", nil)
	members := []LiteConsumer{c, c.As("G", "other")}
	want := slices.Sorted(strings.FieldsSeq(ManyNames("n", 800)))
	var batch []byte
	for _, name := range want {
		batch = message.AppendBatchElement(batch, 0, []byte(name), []byte(ToLite(name)))
	}
	h := SendHeader("P", 0, "")
	h.Batch = true
	for range 2 {
		c.MustSend(h, batch)
		var got []string
		for i := range len(want)/32 + 1 {
			bodies, acks := members[i%2].Take(members[i%2].Header())
			got = append(got, bodies...)
			c.Acks(acks...)
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			t.Fatalf("got %d of %d messages", len(got), len(want))
		}
	}
	c.MustSend(h, batch)
	for range 4 {
		c.Take(c.Header())
	}
	c.ExpectReply(wire.ResponseNoPermission, wire.RequestPopLiteMessage, c.Header(), "")

	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "P"}, "")
	if got := c.Broker.Parts().Lite.Stats(); got != (lite.Stats{Deleted: 800}) || c.Broker.Parts().Light.Stats().Queues != 0 ||
		c.Broker.Parts().Offsets.LitePairs() != nil {
		t.Errorf("after the deletion: %+v, %+v", got, c.Broker.Parts().Light.Stats())
	}
}

func TestLiteTopicsExpireAndAreDeleted(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t))
	c.Subscribe("a b")
	c.SendLite("a0 a1 b0")
	c.Consumes("a0 a1 b0")
	c.SendLite("a2")
	stale := c.Gets("a2")
	between := Now() + 1
	testutil.Eventually(t, "the clock", func() bool { return Now() > between })

	// A send that comes between the decision and the deletion saves its lite topic.
	decided := c.Broker.Parts().Light.RangeOf(message.LiteQueue("P", "b"))
	c.SendLite("b1")
	if names, _ := c.Broker.Parts().Light.DeleteUnchanged([]light.Range{decided}, false,
		func(*store.Message) error { return nil }); names != nil {
		t.Fatal("a lite topic with a new message was deleted")
	}
	if err := c.Broker.Parts().Lite.Expire(between + 30*60_000); err != nil || c.Broker.Parts().Lite.Stats().Deleted != 1 {
		t.Fatal(err, c.Broker.Parts().Lite.Stats())
	}
	c.SendLite("a3")
	c.ExpectReply(wire.ResponseMessageIllegal, wire.RequestAckMessage, stale[0], "")
	c.Consumes("a3 b1")

	c.ExpectReply(0, wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G"}, "")
	c.BindGroup("G")
	c.Subscribe("a b")
	c.Consumes("a3 b0 b1")

	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "P"}, "")
	c.CreateParent()
	c.SendLite("b2")
	c.Subscribe("a b")
	c.Consumes("b2")

	c.ExpectReply(0, wire.RequestUpdateBrokerConfig, nil, "liteSubscriptionCheckTimeoutMills=1")
	testutil.Eventually(t, "the lapse", func() bool { c.Broker.Parts().Lite.Prune(); return c.Broker.Parts().Lite.Stats().Bytes == 0 })
}

func TestBadLiteRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t, With("maxLiteSubscriptionCount=400", "enableLmqQuota=true", "maxLmqConsumeQueueNum=1")))
	c.BindGroup("G", "client.quota=1")
	c.SendLite("a0")
	for name, code := range map[string]wire.ResponseCode{"a$b": 13, "a,%LMQ%b": 13, strings.Repeat("a", 65): 13, "b": 2017} {
		ExpectRemark(t, c.Send(SendHeader("P", 0, ToLite(name)), []byte("x")), code, "")
	}
	c.Subscribe(ManyNames("n", 301))
	c.Change(2018, lite.Add, "a", nil)
	c.Change(2018, lite.Replace, ManyNames("m", 302), nil)
	c.Change(29, lite.Replace, "a b%", nil)
	c.Change(29, lite.Add, "n0", &lite.Start{Type: lite.ByOffset, Value: -1})
	c.As("G", "other").Change(2018, lite.Add, ManyNames("n", 100), nil)
	c.As("Unknown", "c").Change(29, lite.Add, "a", nil)
	c.Gets("")
	if n := c.Broker.Parts().Lite.Stats().Subscriptions; n != 301 || c.Broker.Parts().Light.Stats().Queues != 1 ||
		c.Broker.Parts().Groups.Find("Unknown") != nil {
		t.Errorf("%d subscriptions, %+v", n, c.Broker.Parts().Light.Stats())
	}
}

func TestLiteTopicsKeepQuotasAndShares(t *testing.T) {
	t.Parallel()
	b := Start(t, With("enableLmqQuota=true", "maxLmqConsumeQueueNum=11"), WithACL())
	b.Admin.CreateParent()
	b.Admin.BindGroup("G")
	c := LiteConsumer{Client: b.AddUser("u", "Allow * Pub,Sub"), Broker: b, Group: "G", ID: "c"}
	b.Admin.SetQuota(Rates{Subject: "Topic:P", ProduceMessages: PerSecond(1e6), ConsumeBytes: PerSecond(1)})
	c.SendLite("a0 a1 b0 c0 d0 e0 f0 g0 h0 i0 j0")
	if n := b.Used("produce_messages"); n != 11 {
		t.Errorf("%d sends are counted", n)
	}
	ExpectRemark(t, c.Send(SendHeader("P", 0, ToLite("k")), []byte("x")), wire.ResponseSystemBusy, "share")
	b.AddUser("modest", "Allow * Pub").SendLite("z0")

	c.Subscribe("a")
	c.Consumes("a0")
	ExpectBusy(t, c.Call(wire.RequestPopLiteMessage, c.Header(), nil), "consume_bytes")

	// An expiry gives the share back.
	if err := b.Parts().Lite.Expire(Now() + 3600_000); err != nil {
		t.Fatal(err)
	}
	c.SendLite("k0")
}

func TestLiteTopicsOnAPromotedSlave(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica()).Pair()
	if old.Parts().Light.Active() || next.Parts().Light.Active() {
		t.Error("light queues are open before any parent exists")
	}
	old.Admin.CreateParent()
	old.Admin.BindGroup("G")
	c := LiteConsumer{Client: old.Admin, Broker: old, Group: "G", ID: "c"}
	c.SendLite("a0 a1")
	awaitSync(next)
	testutil.Eventually(t, "the confirmation", func() bool { return old.Parts().Light.RangeOf("%LMQ%$P$a").End == 2 })
	c.Subscribe("a")
	c.Acks(c.Gets("a0 a1")[0])
	awaitSync(next)
	next.Promote(2, 2)
	c = LiteConsumer{Client: next.Admin, Broker: next, Group: "G", ID: "c"}
	c.SendLite("a2")
	c.Gets("a1 a2") // without subscribing again
}

// The clients connect to each new master, and do not repeat their subscriptions.
func TestLiteSubscriptionsSurviveHandovers(t *testing.T) {
	t.Parallel()
	const add, remove = pb.LiteSubscriptionAction_PARTIAL_ADD, pb.LiteSubscriptionAction_PARTIAL_REMOVE
	a, b := Start(t, AsGRPCReplica()).Pair()
	a.Admin.CreateParent()
	a.Admin.BindGroup("G", "model=Exclusive")
	first, second := a.DialGRPC("first"), a.DialGRPC("second")
	Expect(first, pb.Code_OK, first.SyncLiteSubscription, SyncOf(add, "a", "b", "c"))
	Expect(first, pb.Code_OK, first.SyncLiteSubscription, SyncOf(remove, "c"))
	Expect(second, pb.Code_OK, second.SyncLiteSubscription, SyncOf(add, "b"))
	expectDeliveries := func(master *Broker, round string) {
		t.Helper()
		master.Admin.SendLite("c" + round + " b" + round + " a" + round)
		for _, want := range [][2]string{{"first", "a" + round}, {"second", "b" + round}} {
			c := master.DialGRPC(want[0])
			got := c.Receive(ReceiveOf("P", "G"), 1)
			if len(got) != 1 || string(got[0].Body) != want[1] {
				t.Fatalf("%s got %v, want %s", want[0], got, want[1])
			}
			Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", got...))
		}
		if stats := master.Parts().Lite.Stats(); stats.Clients != 2 || stats.Subscriptions != 2 {
			t.Errorf("%+v", stats)
		}
	}
	a.HandOver(1, b, 2)
	expectDeliveries(b, "1")
	b.HandOver(2, a, 1) // which has reopened its store
	expectDeliveries(a, "2")

	// A failover follows, to a slave that has reopened its store too.
	if rejection := a.Parts().State.FlushAll(); rejection != nil {
		t.Fatal(rejection)
	}
	awaitSync(b)
	b.Promote(2, 4)
	expectDeliveries(b, "3")
}

// Only the snapshot can tell the replica where the lite topic continues.
func TestLiteTopicsOnANewReplica(t *testing.T) {
	t.Parallel()
	master := Start(t, AsReplica(), With(Expiring...))
	master.Promote(1, 1)
	master.Admin.CreateParent()
	master.Admin.BindGroup("G")
	master.Admin.SendLite("a0 a1")
	master.Parts().Offsets.Set("G", "%LMQ%$P$a", 0, 2)
	master.Restart(master.Disk) // which saves the tables
	master.Promote(1, 2)
	master.Expire(t, master.Admin)

	slave := Start(t, AsReplica(), With(Expiring...))
	slave.CatchUp(2, master, 1, 2)
	master.AwaitMember()
	master.Shutdown()
	slave.Restart(slave.Disk.(*faultfs.FS).PowerCut(nil))
	slave.Promote(2, 3)
	c := LiteConsumer{Client: slave.Admin, Broker: slave, Group: "G", ID: "c"}
	c.SendLite("a2")
	c.Subscribe("a")
	if offset := c.Gets("a2")[0].Offset; offset != 2 {
		t.Errorf("the lite topic continues at %d", offset)
	}
}

// A slave polls the offsets of Apache RocketMQ, which can expire a lite topic after the last poll.
func TestPolledLiteOffsetsSkipNoSuccessor(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t))
	c.Subscribe("b")
	c.SendLite("b0")
	c.Consumes("b0")
	polled := c.Broker.Store.Wrote()
	c.SendLite("a0 a1 b1")
	c.Broker.Parts().Offsets.Set("G", "%LMQ%$P$a", 0, 1) // that of a predecessor
	c.Broker.Parts().Offsets.SetAsOf(polled)
	c.Broker.Shutdown()

	c.Broker = Start(t, OnDisk(c.Broker.Disk))
	c = c.As("G", "c")
	c.Subscribe("a b")
	c.Gets("a0 a1 b1")
}

// An ordered consumer that fails a message never gets to the rest of its batch.
func TestFollowersOfAFailedMessageAreNoDeadLetters(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	admin := LiteConsumerOf(b, b.Admin)
	b.UpdateGroup(`{"groupName":"Fifo","retryMaxTimes":1,"consumeMessageOrderly":true}`)
	admin.Subscribe("a")
	admin.SendLite("a0 a1 a2")
	b.Settle() // these pops do not wait for dispatch
	for group, client := range map[string]string{"Fifo": "", "G": admin.ID} {
		for _, want := range []string{"a0 a1 a2", "a0 a1 a2", "a1 a2", "a1 a2", "a2"} {
			poll := &pop.Poll{Request: pop.Request{Group: group, Topic: "P", QueueID: pop.AnyQueue, Count: 32, Invisible: time.Hour,
				Ordered: true, FromMin: true, AttemptsMax: 2, Lite: pop.LiteClient{ID: client}}}
			if _, err := b.Parts().Pops.Search(poll, store.Blocking); err != nil {
				t.Fatal(err)
			}
			var bodies []string
			var handles []pop.Handle
			for _, m := range poll.Result.Messages {
				bodies = append(bodies, string(m.View.Body))
				handles = append(handles, m.Handle)
			}
			poll.Result.Release()
			if got := strings.Join(bodies, " "); got != want {
				t.Fatalf("%s got %q, want %q", group, got, want)
			}
			b.Parts().Pops.GiveBack(group, "P", handles, pop.Abandoned)
		}
	}
}

func TestLiteLossesAreCountedAndARestoreSkipsNothing(t *testing.T) {
	t.Parallel()
	settings := append(tierSettings("/tier"), "cleanFileForciblyEnable=true")
	tier := newLimitedTier()
	b := Start(t, WithObjects(tier), With(settings...))
	admin := b.Connect()
	c := LiteConsumerOf(b, admin)
	c.BindGroup("W", "wildcard=yes")
	c.Subscribe("a b")
	c.SendLite("a0 b0")
	c.Consumes("a0 b0")
	c.SendLite("a1 a2 x0")
	offload(c.Client, b)
	testutil.Eventually(t, "the losses", func() bool { return slices.Equal(b.GroupStats().Lost, []broker.GroupSeries{{"G", 2}, {"W", 5}}) })
	if !strings.Contains(b.Log.String(), "lite topics are not read from the tier") {
		t.Error("the operator was not warned")
	}
	c.SendLite("b1")
	syncTier(b)

	// The restored log does not tell where a has ended.
	c.Broker = Start(t, OnDisk(tier.restore(t, b)), WithObjects(tier.Store), With(settings...))
	c = c.As("G", "c")
	c.SendLite("a3 a4")
	c.Subscribe("a b")
	c.Gets("a3 a4 b1")
}

// The broker may still hold the pop of a broken connection when the client repeats its attempt.
func TestEarlierLitePopDoesNotRepeatAnAttempt(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := NewLiteConsumer(b)
	c.Subscribe("a")
	repeated := c.Header()
	repeated.AttemptID = "same"
	abandoned := &pop.Poll{Request: pop.Request{Group: c.Group, Topic: "P", QueueID: pop.AnyQueue, Count: 1, Invisible: time.Minute,
		AttemptID: repeated.AttemptID, Lite: pop.LiteClient{ID: repeated.ClientID}}}
	defer b.Parts().Pops.End(abandoned)
	findsNothing := func() {
		t.Helper()
		defer abandoned.Result.Release()
		if _, err := b.Parts().Pops.Search(abandoned, store.Blocking); err != nil || abandoned.Result.Found {
			t.Fatalf("the abandoned pop got %d messages; %v", len(abandoned.Result.Messages), err)
		}
	}
	findsNothing()
	c.SendLite("a0")
	handles := c.ExpectFor(repeated, "a0")
	findsNothing()
	c.Acks(handles...)
}
