package broker

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/lite"
	"peregrine/broker/state/statelog"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/wire"
	"peregrine/wire/wiretest"
)

// createParent creates the topic P.
func (c *testClient) createParent() {
	c.t.Helper()
	c.expectReply(0, wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: "P", DefaultTopic: "TBW102", Perm: 6,
		ReadQueueNums: 2, WriteQueueNums: 2, TopicFilterType: "SINGLE_TAG",
		Attributes: new("+message.type=LITE,+lite.topic.expiration=30")}, "")
}

// bindGroup makes a lite group of P. An attribute is the rest of "lite.sub.KEY=VALUE".
func (c *testClient) bindGroup(name string, attributes ...string) {
	c.t.Helper()
	config := wire.NewSubscriptionGroupConfig(name)
	config.RetryMaxTimes = 1
	config.Attributes = map[string]string{"+lite.bind.topic": "P"}
	for _, a := range attributes {
		key, value, _ := strings.Cut(a, "=")
		config.Attributes["+lite.sub."+key] = value
	}
	c.expectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, string(wire.EncodeBody(&config)))
}

func toLite(name string) string { return "__LITE_TOPIC\x01" + name + "\x02" }

// sendLite sends each body to the lite topic that its first letter names.
func (c *testClient) sendLite(bodies string) {
	c.t.Helper()
	for body := range strings.FieldsSeq(bodies) {
		c.mustSend(sendHeader("P", 0, toLite(body[:1])), []byte(body))
	}
}

// liteConsumer is a client behind a proxy of Apache RocketMQ.
type liteConsumer struct {
	*testClient
	b         *testBroker
	group, id string
}

// newLiteConsumer creates the parent topic P and its group G over a new connection.
func newLiteConsumer(b *testBroker) liteConsumer { return liteConsumerOf(b, b.Connect()) }

func (c liteConsumer) as(group, id string) liteConsumer {
	return liteConsumer{dial(c.t, c.b.addr, wire.EncodingJSON), c.b, group, id}
}

func (c liteConsumer) change(want wire.ResponseCode, action lite.Action, names string, start *lite.Start) {
	c.t.Helper()
	body, _ := json.Marshal(map[string]any{"subscriptionSet": []any{map[string]any{
		"action": action, "clientId": c.id, "group": c.group, "topic": "P", "liteTopicSet": strings.Fields(names), "offsetOption": start}}})
	c.expectReply(want, wire.RequestLiteSubscriptionCtl, nil, string(body))
}

func (c liteConsumer) subscribe(names string) {
	c.t.Helper()
	c.change(0, lite.Add, names, nil)
}

func (c liteConsumer) header() *wire.PopLiteMessageRequestHeader {
	return &wire.PopLiteMessageRequestHeader{ClientID: c.id, ConsumerGroup: c.group, Topic: "P", MaxMsgNum: 32, InvisibleTime: 3600_000}
}

// take returns the bodies, with a + for each earlier delivery, and the acks for them.
func (c liteConsumer) take(request *wire.PopLiteMessageRequestHeader) (bodies []string, acks []*wire.AckMessageRequestHeader) {
	c.t.Helper()
	c.b.awaitLightQueues()
	cmd := c.call(wire.RequestPopLiteMessage, request, nil)
	var h wire.PopLiteMessageResponseHeader
	if err := wire.DecodeHeader(cmd, &h); err != nil || h.OrderCountInfo == nil {
		c.t.Fatalf("code %d, %s: %v", cmd.Code, cmd.Remark, err)
	}
	counts := strings.Split(*h.OrderCountInfo, ";")
	for i, v := range records(c.t, cmd.Body) {
		bodies = append(bodies, string(v.Body)+strings.Repeat("+", int(counts[i][0]-'0')))
		for queue, offset := range v.LightOffsets() {
			_, name := message.SplitLiteQueue(string(queue))
			acks = append(acks, &wire.AckMessageRequestHeader{ConsumerGroup: c.group, Topic: "P", LiteTopic: name, Offset: int64(offset),
				ExtraInfo: fmt.Sprintf("0 %d %d 999 0 b 0 %d", h.PopTime, h.InvisibleTime, offset)})
		}
	}
	return bodies, acks
}

// expectFor compares what a pop returns. Lite topics have no order among each other.
func (c liteConsumer) expectFor(request *wire.PopLiteMessageRequestHeader, want string) []*wire.AckMessageRequestHeader {
	c.t.Helper()
	bodies, acks := c.take(request)
	slices.SortStableFunc(bodies, func(a, b string) int { return strings.Compare(a[:1], b[:1]) })
	if got := strings.Join(bodies, " "); got != want {
		c.t.Fatalf("client %s of %s got %q, want %q", c.id, c.group, got, want)
	}
	return acks
}

func (c liteConsumer) gets(want string) []*wire.AckMessageRequestHeader {
	c.t.Helper()
	return c.expectFor(c.header(), want)
}

func (c liteConsumer) acks(list ...*wire.AckMessageRequestHeader) {
	c.t.Helper()
	for _, h := range list {
		c.expectReply(0, wire.RequestAckMessage, h, "")
	}
}

func (c liteConsumer) consumes(want string) {
	c.t.Helper()
	c.acks(c.gets(want)...)
}

func (c liteConsumer) hides(h *wire.AckMessageRequestHeader, ms int64, suspend bool) {
	c.t.Helper()
	c.expectReply(0, wire.RequestChangeMessageInvisibleTime, &wire.ChangeInvisibleTimeRequestHeader{ConsumerGroup: c.group, Topic: "P",
		LiteTopic: h.LiteTopic, Offset: h.Offset, ExtraInfo: h.ExtraInfo, InvisibleTime: ms, Suspend: suspend}, "")
}

func (c liteConsumer) expectInfo(code wire.RequestCode, header any, texts ...string) {
	c.t.Helper()
	cmd := c.call(code, header, nil)
	for _, text := range texts {
		if !strings.Contains(string(cmd.Body), text) {
			c.t.Errorf("code %d: %s %s lacks %s", code, cmd.Remark, cmd.Body, text)
		}
	}
}

func manyNames(prefix string, n int) string {
	var list strings.Builder
	for i := range n {
		fmt.Fprint(&list, prefix, i, " ")
	}
	return list.String()
}

func TestLiteTopicsAreOrderedAndShared(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t))
	other := c.as("G", "other")
	c.sendLite("a0 a1 b0")
	c.gets("")
	c.subscribe("a")
	other.subscribe("a")
	first := c.gets("a0 a1")
	c.sendLite("a2")
	c.acks(first[1])
	other.gets("")

	c.hides(first[0], 0, false)
	c.expectReply(wire.ResponseMessageIllegal, wire.RequestAckMessage, first[0], "")
	one := other.header()
	one.MaxMsgNum = 1
	one.AttemptID = "lost"
	other.expectFor(one, "a0+")
	other.acks(other.expectFor(one, "a0+")...)

	// A suspension holds the rest of the batch too, is not counted, and its end wakes a pop.
	c.hides(c.gets("a1+ a2")[0], 30, true)
	held := other.header()
	held.PollTime = 60_000
	last := other.expectFor(held, "a1+ a2")
	other.acks(append(last, last...)...)

	c.mustSend(sendHeader("P", 0, toLite("a")+"TIMER_DELAY_MS\x0130\x02"), []byte("a3"))
	other.acks(other.expectFor(held, "a3")...)
	c.change(0, lite.Replace, "b", nil)
	c.sendLite("a4")
	c.gets("b0")

	c.expectInfo(wire.RequestGetParentTopicInfo, wire.TopicRequestHeader{Topic: "P"}, `"liteTopicCount":2`, `"ttl":30`)
	c.expectInfo(wire.RequestGetLiteTopicInfo, wire.GetLiteTopicInfoRequestHeader{ParentTopic: "P", LiteTopic: "a"},
		`[{"clientId":"other","group":"G"}]`, `"maxOffset":5`)
	c.expectInfo(wire.RequestGetLiteClientInfo,
		wire.GetLiteClientInfoRequestHeader{ParentTopic: "P", Group: new("G"), ClientID: new("c"), MaxCount: 9}, `"liteTopicSet":["b"]`)
	c.expectInfo(wire.RequestGetLiteGroupInfo, wire.GetLiteGroupInfoRequestHeader{Group: "G", TopK: 1},
		`"totalLagCount":2`, `"liteTopic":"b"}],"parentTopic"`)
	if list, _ := c.b.Monitor().Progress(nil); len(list) != 1 || list[0].Topic != "P" || list[0].Ready != 1 || list[0].InFlight != 1 {
		t.Errorf("progress %+v", list)
	}
	for id, want := range map[string]bool{"c": false, "other": true} {
		var h wire.NotificationResponseHeader
		probe := &wire.NotificationRequestHeader{ConsumerGroup: "G", Topic: "P", IsLiteConsumer: new(true), ClientID: id}
		if err := wire.DecodeHeader(c.call(wire.RequestNotification, probe, nil), &h); err != nil || h.HasMsg != want {
			t.Errorf("notification for %s: %+v, %v", id, h, err)
		}
	}
}

func TestLiteOffsetOptions(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t))
	c.sendLite("a0 a1")
	between := now() + 1
	testutil.Eventually(t, "the clock", func() bool { return now() > between })
	c.sendLite("a2 a3")
	for _, step := range []struct {
		kind  string
		value int64
		want  string
	}{
		{lite.ByTail, 1, "a3"},
		{lite.ByPolicy, 0, ""},
		{lite.ByTail, 2, "a1 a2 a3"},
		{lite.ByPolicy, 1, "a0 a1 a2 a3"},
		{lite.ByPolicy, 2, ""},
		{lite.ByOffset, 3, "a3"},
		{lite.ByTime, int64(between), "a2 a3"},
		{lite.ByOffset, 99, ""},
	} {
		c.change(0, lite.Add, "a", &lite.Start{Type: step.kind, Value: step.value})
		c.gets(step.want)
	}
	c.sendLite("a4")
	c.consumes("a4")
	c.expectReply(0, wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "P", Group: "G",
		Timestamp: int64(between)}, "")
	c.consumes("a2 a3 a4")
	c.bindGroup("G", "reset.offset.unsubscribe=true")
	c.change(0, lite.Remove, "a", nil)
	c.subscribe("a")
	c.gets("a0 a1 a2 a3 a4")
}

func TestLiteResetSurvivesAPowerCut(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t, With("flushIntervalCommitLog=60000")))
	c.subscribe("a")
	c.sendLite("a0 a1")
	c.consumes("a0 a1")
	if err := c.b.state.FlushSynced(statelog.Offsets); err != nil {
		t.Fatal(err)
	}
	c.expectReply(0, wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "P", Group: "G", Timestamp: 1}, "")

	c.b = Start(t, OnDisk(c.b.Disk.(*faultfs.FS).PowerCut(nil)))
	c = c.as("G", "c")
	c.subscribe("a")
	c.gets("a0 a1")
}

// There are more ready lite topics than the group keeps in memory, before it starts and afterwards.
func TestLiteWildcard(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t))
	c.bindGroup("G", "wildcard=yes")
	c.change(wire.ResponseIllegalOperation, lite.Add, "a", nil)
	members := []liteConsumer{c, c.as("G", "other")}
	want := slices.Sorted(strings.FieldsSeq(manyNames("n", 800)))
	var batch []byte
	for _, name := range want {
		batch = message.AppendBatchElement(batch, 0, []byte(name), []byte(toLite(name)))
	}
	h := sendHeader("P", 0, "")
	h.Batch = true
	for range 2 {
		c.mustSend(h, batch)
		var got []string
		for i := range len(want)/32 + 1 {
			bodies, acks := members[i%2].take(members[i%2].header())
			got = append(got, bodies...)
			c.acks(acks...)
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			t.Fatalf("got %d of %d messages", len(got), len(want))
		}
	}
	c.mustSend(h, batch)
	for range 4 {
		c.take(c.header())
	}
	c.expectReply(wire.ResponseNoPermission, wire.RequestPopLiteMessage, c.header(), "")

	c.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "P"}, "")
	if got := c.b.lite.Stats(); got != (lite.Stats{Deleted: 800}) || c.b.light.Stats().Queues != 0 || c.b.offsets.LitePairs() != nil {
		t.Errorf("after the deletion: %+v, %+v", got, c.b.light.Stats())
	}
}

func TestLiteTopicsExpireAndAreDeleted(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t))
	c.subscribe("a b")
	c.sendLite("a0 a1 b0")
	c.consumes("a0 a1 b0")
	c.sendLite("a2")
	stale := c.gets("a2")
	between := now() + 1
	testutil.Eventually(t, "the clock", func() bool { return now() > between })

	// A send that comes between the decision and the deletion saves its lite topic.
	decided := c.b.light.RangeOf(message.LiteQueue("P", "b"))
	c.sendLite("b1")
	if names, _ := c.b.light.DeleteUnchanged([]light.Range{decided}, false, func(*store.Message) error { return nil }); names != nil {
		t.Fatal("a lite topic with a new message was deleted")
	}
	if err := c.b.lite.Expire(between + 30*60_000); err != nil || c.b.lite.Stats().Deleted != 1 {
		t.Fatal(err, c.b.lite.Stats())
	}
	c.sendLite("a3")
	c.expectReply(wire.ResponseMessageIllegal, wire.RequestAckMessage, stale[0], "")
	c.consumes("a3 b1")

	c.expectReply(0, wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G"}, "")
	c.bindGroup("G")
	c.subscribe("a b")
	c.consumes("a3 b0 b1")

	c.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "P"}, "")
	c.createParent()
	c.sendLite("b2")
	c.subscribe("a b")
	c.consumes("b2")

	c.expectReply(0, wire.RequestUpdateBrokerConfig, nil, "liteSubscriptionCheckTimeoutMills=1")
	testutil.Eventually(t, "the lapse", func() bool { c.b.lite.Prune(); return c.b.lite.Stats().Bytes == 0 })
}

func TestBadLiteRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	c := newLiteConsumer(Start(t, With("maxLiteSubscriptionCount=400", "enableLmqQuota=true", "maxLmqConsumeQueueNum=1")))
	c.bindGroup("G", "client.quota=1")
	c.sendLite("a0")
	for name, code := range map[string]wire.ResponseCode{"a$b": 13, "a,%LMQ%b": 13, strings.Repeat("a", 65): 13, "b": 2017} {
		expectRemark(t, c.send(sendHeader("P", 0, toLite(name)), []byte("x")), code, "")
	}
	c.subscribe(manyNames("n", 301))
	c.change(2018, lite.Add, "a", nil)
	c.change(2018, lite.Replace, manyNames("m", 302), nil)
	c.change(29, lite.Replace, "a b%", nil)
	c.change(29, lite.Add, "n0", &lite.Start{Type: lite.ByOffset, Value: -1})
	c.as("G", "other").change(2018, lite.Add, manyNames("n", 100), nil)
	c.as("Unknown", "c").change(29, lite.Add, "a", nil)
	c.gets("")
	if n := c.b.lite.Stats().Subscriptions; n != 301 || c.b.light.Stats().Queues != 1 || c.b.groups.Find("Unknown") != nil {
		t.Errorf("%d subscriptions, %+v", n, c.b.light.Stats())
	}
}

func TestLitePopsGetApachesCodes(t *testing.T) {
	t.Parallel()
	exchanges, err := wiretest.Load("front/remoting/processor/testdata/lite.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	c := newLiteConsumer(Start(t))
	for _, e := range exchanges {
		request, _ := wiretest.Decode(e.Request)
		want, _ := wiretest.Decode(e.Response)
		var h wire.PopLiteMessageRequestHeader
		switch wire.RequestCode(e.Code) {
		case wire.RequestUpdateAndCreateTopic, wire.RequestUpdateAndCreateSubscriptionGroup:
			c.write(e.Request)
			c.receive()
		case wire.RequestPopLiteMessage:
			if wire.DecodeHeader(request, &h) == nil && h.BornTime != 0 {
				continue // as for any pop, the client's clock is ignored
			}
			switch {
			case want.Code == int32(wire.ResponsePollingTimeout) && (h.MaxMsgNum < 1 || h.ClientID == ""):
				want.Code = int32(wire.ResponseInvalidParameter) // Apache RocketMQ would never deliver anything
			case h.ConsumerGroup == "a b" && h.Topic == "TN":
				want.Code = int32(wire.ResponseSubscriptionGroupNotExist) // the other of its two faults
			}
			c.write(e.Request)
			if got := c.receive(); got.Code != want.Code {
				t.Errorf("%+v: got %d %s, want %d %s", h, got.Code, got.Remark, want.Code, want.Remark)
			}
		}
	}
}

func TestLiteTopicsBelongToTheirParent(t *testing.T) {
	t.Parallel()
	b := Start(t, With("maxLiteSubscriptionCount=100"), WithLightQueues(), WithACL())
	b.admin.createParent()
	b.admin.bindGroup("G")
	owner := liteConsumer{b.addUser("owner", "Allow Topic:P All", "Allow Group:G All"), b, "G", "c"}
	owner.sendLite("a0")
	owner.subscribe("a")

	const queue = "%LMQ%$P$a"
	stranger := liteConsumer{b.addUser("stranger", "Allow * All", "Deny Topic:P All"), b, "G", "c"}
	stranger.change(wire.ResponseNoPermission, lite.Add, "a", nil)
	stranger.expectReply(wire.ResponseNoPermission, wire.RequestPopLiteMessage, stranger.header(), "")
	stranger.expectReply(wire.ResponseNoPermission, wire.RequestGetLiteGroupInfo,
		wire.GetLiteGroupInfoRequestHeader{Group: "G", TopK: 1}, "")
	owner.change(0, lite.Add, "a", &lite.Start{Type: lite.ByOffset})
	stranger.expectReply(wire.ResponseNoPermission, wire.RequestQueryConsumerOffset,
		wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: queue}, "")
	view := wire.ViewMessageRequestHeader{Topic: new(queue), Offset: b.offsetOf("P", 0, 0)}
	stranger.expectReply(wire.ResponseNoPermission, wire.RequestViewMessageByID, view, "")

	// Even with the permission, the name of the queue leads to no message.
	b.grant("stranger", "Allow Topic:P All")
	stranger.expectReply(wire.ResponseTopicNotExist, wire.RequestPopMessage, popHeader("H", queue, 0), "")
	stranger.expectReply(wire.ResponseTopicNotExist, wire.RequestUpdateConsumerOffset,
		&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: queue, CommitOffset: 1}, "")
	expectRemark(t, stranger.pull(pullAs("H", queue)), wire.ResponseTopicNotExist, "")
	expectRemark(t, stranger.send(sendHeader("T", 0, toLight(queue)), []byte("a-forged")), wire.ResponseMessageIllegal, "lite topic")
	stranger.call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: queue}, nil)
	var end wire.OffsetResponseHeader
	cmd := stranger.call(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: queue}, nil)
	if err := wire.DecodeHeader(cmd, &end); err != nil || end.Offset != 0 {
		t.Errorf("a stranger sees %d messages: %v", end.Offset, err)
	}

	// Another user can neither replace the owner's set nor take all subscriptions.
	peer := liteConsumer{b.addUser("peer", "Allow * All"), b, "G", "c"}
	peer.change(2018, lite.Replace, manyNames("n", 60), nil)
	peer.change(0, lite.Replace, manyNames("n", 40), nil)
	owner.subscribe("b")
	owner.gets("a0")
}

func TestLiteTopicsKeepQuotasAndShares(t *testing.T) {
	t.Parallel()
	b := Start(t, With("enableLmqQuota=true", "maxLmqConsumeQueueNum=20"), WithACL())
	b.admin.createParent()
	b.admin.bindGroup("G")
	c := liteConsumer{b.addUser("u", "Allow * Pub,Sub"), b, "G", "c"}
	b.admin.setQuota(rates{Subject: "Topic:P", ProduceMessages: perSecond(1e6), ConsumeBytes: perSecond(1)})
	c.sendLite("a0 a1 b0 c0 d0 e0 f0 g0 h0 i0 j0")
	if n := b.used("produce_messages"); n != 11 {
		t.Errorf("%d sends are counted", n)
	}
	expectRemark(t, c.send(sendHeader("P", 0, toLite("k")), []byte("x")), wire.ResponseSystemBusy, "share")
	b.addUser("modest", "Allow * Pub").sendLite("z0")

	c.subscribe("a")
	c.consumes("a0")
	expectBusy(t, c.call(wire.RequestPopLiteMessage, c.header(), nil), "consume_bytes")

	// An expiry gives the share back.
	if err := b.lite.Expire(now() + 3600_000); err != nil {
		t.Fatal(err)
	}
	c.sendLite("k0")
}

func TestLiteTopicsOnAPromotedSlave(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica()).Pair()
	if old.light.Active() || next.light.Active() {
		t.Error("light queues are open before any parent exists")
	}
	old.admin.createParent()
	old.admin.bindGroup("G")
	c := liteConsumer{old.admin, old, "G", "c"}
	c.sendLite("a0 a1")
	next.awaitSync()
	testutil.Eventually(t, "the confirmation", func() bool { return old.light.RangeOf("%LMQ%$P$a").End == 2 })
	c.subscribe("a")
	c.acks(c.gets("a0 a1")[0])
	next.awaitSync()
	next.promote(2, 2)
	c = liteConsumer{next.admin, next, "G", "c"}
	c.sendLite("a2")
	c.gets("a1 a2") // without subscribing again
}

// The clients connect to each new master, and do not repeat their subscriptions.
func TestLiteSubscriptionsSurviveHandovers(t *testing.T) {
	t.Parallel()
	const add, remove = pb.LiteSubscriptionAction_PARTIAL_ADD, pb.LiteSubscriptionAction_PARTIAL_REMOVE
	a, b := Start(t, AsGRPCReplica()).Pair()
	a.admin.createParent()
	a.admin.bindGroup("G", "model=Exclusive")
	first, second := a.dialGRPC("first"), a.dialGRPC("second")
	expect(first, pb.Code_OK, first.SyncLiteSubscription, syncOf(add, "a", "b", "c"))
	expect(first, pb.Code_OK, first.SyncLiteSubscription, syncOf(remove, "c"))
	expect(second, pb.Code_OK, second.SyncLiteSubscription, syncOf(add, "b"))
	expectDeliveries := func(master *testBroker, round string) {
		t.Helper()
		master.admin.sendLite("c" + round + " b" + round + " a" + round)
		for _, want := range [][2]string{{"first", "a" + round}, {"second", "b" + round}} {
			c := master.dialGRPC(want[0])
			got := c.receive(receiveOf("P", "G"), 1)
			if len(got) != 1 || string(got[0].Body) != want[1] {
				t.Fatalf("%s got %v, want %s", want[0], got, want[1])
			}
			expect(c, pb.Code_OK, c.AckMessage, ackOf("G", got...))
		}
		if stats := master.lite.Stats(); stats.Clients != 2 || stats.Subscriptions != 2 {
			t.Errorf("%+v", stats)
		}
	}
	a.handOver(1, b, 2)
	expectDeliveries(b, "1")
	b.handOver(2, a, 1) // which has reopened its store
	expectDeliveries(a, "2")

	// A failover follows, to a slave that has reopened its store too.
	if rejection := a.state.FlushAll(); rejection != nil {
		t.Fatal(rejection)
	}
	b.awaitSync()
	b.promote(2, 4)
	expectDeliveries(b, "3")
}

// Only the snapshot can tell the replica where the lite topic continues.
func TestLiteTopicsOnANewReplica(t *testing.T) {
	t.Parallel()
	master := Start(t, AsReplica(), With(expiring...))
	master.promote(1, 1)
	master.admin.createParent()
	master.admin.bindGroup("G")
	master.admin.sendLite("a0 a1")
	master.offsets.Set("G", "%LMQ%$P$a", 0, 2)
	master.restart(master.Disk) // which saves the tables
	master.promote(1, 2)
	master.expire(t, master.admin)

	slave := Start(t, AsReplica(), With(expiring...))
	slave.catchUp(2, master, 1, 2)
	master.awaitMember()
	master.stop()
	slave.restart(slave.Disk.(*faultfs.FS).PowerCut(nil))
	slave.promote(2, 3)
	c := liteConsumer{slave.admin, slave, "G", "c"}
	c.sendLite("a2")
	c.subscribe("a")
	if offset := c.gets("a2")[0].Offset; offset != 2 {
		t.Errorf("the lite topic continues at %d", offset)
	}
}

func inLite(name string) func(*pb.SystemProperties) {
	return func(p *pb.SystemProperties) { p.LiteTopic = &name }
}

func syncOf(action pb.LiteSubscriptionAction, names ...string) *pb.SyncLiteSubscriptionRequest {
	return &pb.SyncLiteSubscriptionRequest{Action: action, Topic: named("P"), Group: named("G"), LiteTopicSet: names}
}

func TestGRPCLiteConsumers(t *testing.T) {
	t.Parallel()
	const add, replace = pb.LiteSubscriptionAction_PARTIAL_ADD, pb.LiteSubscriptionAction_COMPLETE_ADD
	b := Start(t, WithGRPC())
	b.admin.createParent()
	b.admin.bindGroup("G", "model=Exclusive", "client.quota=7")
	old, next := b.dialGRPC("old"), b.dialGRPC("next")
	settings := subscribing("G", "P", "*")
	if _, _, err := old.trySettings(settings); err == nil {
		t.Error("an ordinary consumer has joined a lite group")
	}
	settings.ClientType = pb.ClientType_LITE_PUSH_CONSUMER.Enum()
	telemetry, reply := old.settings(settings)
	if reply.GetSubscription().GetLiteSubscriptionQuota() != 7 {
		t.Errorf("settings %v", reply)
	}
	expect(old, 40020, old.SyncLiteSubscription, syncOf(add, "a b"))
	expect(old, 42902, old.SyncLiteSubscription, syncOf(add, strings.Fields(manyNames("n", 308))...))
	expect(old, 40002, old.SyncLiteSubscription, &pb.SyncLiteSubscriptionRequest{Topic: named("T"), Group: named("G")})
	expect(old, 40003, old.SyncLiteSubscription, &pb.SyncLiteSubscriptionRequest{Topic: named("P"), Group: named("H")})
	expect(old, pb.Code_OK, old.SyncLiteSubscription, syncOf(add, "a"))
	for i := range 3 {
		old.send(newMessage("P", "unwanted", inLite(fmt.Sprint("x", i))), newMessage("P", fmt.Sprint("a", i), inLite("a")))
	}
	request := receiveOf("P", "G")
	request.BatchSize = 1
	request.AutoRenew = true
	receive := func(c *grpcClient, want string) *pb.Message {
		t.Helper()
		m := c.receive(request, 1)[0]
		p := m.SystemProperties
		got := fmt.Sprintf("%s %s/%d #%d", m.Body, p.GetLiteTopic(), p.GetQueueOffset(), p.GetDeliveryAttempt())
		if got != want || m.UserProperties != nil {
			t.Fatalf("got %s with %v, want %s", got, m.UserProperties, want)
		}
		return m
	}
	receive(old, "a0 a/0 #1")

	// The displaced client is told, and a full sync does not give it the lite topic back.
	expect(next, pb.Code_OK, next.SyncLiteSubscription, syncOf(add, "a"))
	expect(old, pb.Code_OK, old.SyncLiteSubscription, syncOf(replace, "a"))
	for range 2 {
		if command, err := telemetry.Recv(); command.GetNotifyUnsubscribeLiteCommand().GetLiteTopic() != "a" {
			t.Fatal(command, err)
		}
	}
	expect(old, pb.Code_OK, old.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})

	// An announced end is no attempt.
	expect(next, pb.Code_OK, next.ChangeInvisibleDuration, changeOf("G", receive(next, "a0 a/0 #1"), time.Millisecond))

	// Dead letters, by the broker and by the client, do not enter the lite topic again.
	expect(next, pb.Code_OK, next.ChangeInvisibleDuration, changeOf("G", receive(next, "a0 a/0 #2"), time.Millisecond))
	expect(next, pb.Code_OK, next.ForwardMessageToDeadLetterQueue, &pb.ForwardMessageToDeadLetterQueueRequest{Group: named("G"),
		Topic: named("P"), ReceiptHandle: receive(next, "a1 a/1 #1").SystemProperties.GetReceiptHandle()})
	expect(next, pb.Code_OK, next.AckMessage, ackOf("G", receive(next, "a2 a/2 #1")))
	next.send(newMessage("P", "a3", inLite("a")))
	receive(next, "a3 a/3 #1")
	if n := b.pops.Stats().DeadLettered; n != 2 {
		t.Errorf("%d dead letters", n)
	}
}
