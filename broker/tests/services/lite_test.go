package services

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/lite"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/wiretest"
)

func hide(c LiteConsumer, h *wire.AckMessageRequestHeader, ms int64, suspend bool) {
	c.T.Helper()
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, &wire.ChangeInvisibleTimeRequestHeader{ConsumerGroup: c.Group, Topic: "P",
		LiteTopic: h.LiteTopic, Offset: h.Offset, ExtraInfo: h.ExtraInfo, InvisibleTime: ms, Suspend: suspend}, "")
}

func expectInfo(c LiteConsumer, code wire.RequestCode, header any, texts ...string) {
	c.T.Helper()
	cmd := c.Call(code, header, nil)
	for _, text := range texts {
		if !strings.Contains(string(cmd.Body), text) {
			c.T.Errorf("code %d: %s %s lacks %s", code, cmd.Remark, cmd.Body, text)
		}
	}
}

func TestLiteTopicsAreOrderedAndShared(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t))
	other := c.As("G", "other")
	c.SendLite("a0 a1 b0")
	c.Gets("")
	c.Subscribe("a")
	other.Subscribe("a")
	first := c.Gets("a0 a1")
	c.SendLite("a2")
	c.Acks(first[1])
	other.Gets("")

	hide(c, first[0], 0, false)
	c.ExpectReply(wire.ResponseMessageIllegal, wire.RequestAckMessage, first[0], "")
	one := other.Header()
	one.MaxMsgNum = 1
	one.AttemptID = "lost"
	other.ExpectFor(one, "a0+")
	other.Acks(other.ExpectFor(one, "a0+")...)

	// A suspension holds the rest of the batch too, is not counted, and its end wakes a pop.
	hide(c, c.Gets("a1+ a2")[0], 30, true)
	held := other.Header()
	held.PollTime = 60_000
	last := other.ExpectFor(held, "a1+ a2")
	other.Acks(append(last, last...)...)

	c.MustSend(SendHeader("P", 0, ToLite("a")+"TIMER_DELAY_MS\x0130\x02"), []byte("a3"))
	other.Acks(other.ExpectFor(held, "a3")...)
	c.Change(0, lite.Replace, "b", nil)
	c.SendLite("a4")
	c.Gets("b0")

	expectInfo(c, wire.RequestGetParentTopicInfo, wire.TopicRequestHeader{Topic: "P"}, `"liteTopicCount":2`, `"ttl":30`)
	expectInfo(c, wire.RequestGetLiteTopicInfo, wire.GetLiteTopicInfoRequestHeader{ParentTopic: "P", LiteTopic: "a"},
		`[{"clientId":"other","group":"G"}]`, `"maxOffset":5`)
	expectInfo(c, wire.RequestGetLiteClientInfo,
		wire.GetLiteClientInfoRequestHeader{ParentTopic: "P", Group: new("G"), ClientID: new("c"), MaxCount: 9}, `"liteTopicSet":["b"]`)
	expectInfo(c, wire.RequestGetLiteGroupInfo, wire.GetLiteGroupInfoRequestHeader{Group: "G", TopK: 1},
		`"totalLagCount":2`, `"liteTopic":"b"}],"parentTopic"`)
	if list, _ := c.Broker.Monitor().Progress(nil); len(list) != 1 || list[0].Topic != "P" || list[0].Ready != 1 || list[0].InFlight != 1 {
		t.Errorf("progress %+v", list)
	}
	for id, want := range map[string]bool{"c": false, "other": true} {
		var h wire.NotificationResponseHeader
		probe := &wire.NotificationRequestHeader{ConsumerGroup: "G", Topic: "P", IsLiteConsumer: new(true), ClientID: id}
		if err := wire.DecodeHeader(c.Call(wire.RequestNotification, probe, nil), &h); err != nil || h.HasMsg != want {
			t.Errorf("notification for %s: %+v, %v", id, h, err)
		}
	}
}

// A pop searches twice for a message of over 1 MiB, because the memory must be reserved first.
func TestLargeLiteMessageKeepsItsTurn(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t, With("mappedFileSizeCommitLog=16777216")))
	c.Subscribe("a b")
	c.MustSend(SendHeader("P", 0, ToLite("a")), make([]byte, 2_000_000))
	c.Broker.Settle()
	c.SendLite("b0")
	c.Broker.Settle()
	bodies, _ := c.Take(c.Header())
	testutil.Equal(t, "the size of the first message", len(bodies[0]), 2_000_000)
}

func TestLiteOffsetOptions(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t))
	c.SendLite("a0 a1")
	between := Now() + 1
	testutil.Eventually(t, "the clock", func() bool { return Now() > between })
	c.SendLite("a2 a3")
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
		c.Change(0, lite.Add, "a", &lite.Start{Type: step.kind, Value: step.value})
		c.Gets(step.want)
	}
	c.SendLite("a4")
	c.Consumes("a4")
	c.ExpectReply(0, wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "P", Group: "G",
		Timestamp: int64(between)}, "")
	c.Consumes("a2 a3 a4")
	c.BindGroup("G", "reset.offset.unsubscribe=true")
	c.Change(0, lite.Remove, "a", nil)
	c.Subscribe("a")
	c.Gets("a0 a1 a2 a3 a4")
}

func TestLitePopsGetApachesCodes(t *testing.T) {
	t.Parallel()
	exchanges, err := wiretest.Load("../../front/remoting/processor/testdata/lite.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	c := NewLiteConsumer(Start(t))
	for _, e := range exchanges {
		request, _ := wiretest.Decode(e.Request)
		want, _ := wiretest.Decode(e.Response)
		var h wire.PopLiteMessageRequestHeader
		switch wire.RequestCode(e.Code) {
		case wire.RequestUpdateAndCreateTopic, wire.RequestUpdateAndCreateSubscriptionGroup:
			c.Write(e.Request)
			c.Receive()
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
			c.Write(e.Request)
			if got := c.Receive(); got.Code != want.Code {
				t.Errorf("%+v: got %d %s, want %d %s", h, got.Code, got.Remark, want.Code, want.Remark)
			}
		}
	}
}

func TestLiteTopicsBelongToTheirParent(t *testing.T) {
	t.Parallel()
	b := Start(t, With("maxLiteSubscriptionCount=100"), WithLightQueues(), WithACL())
	b.Admin.CreateParent()
	b.Admin.BindGroup("G")
	owner := LiteConsumer{Client: b.AddUser("owner", "Allow Topic:P All", "Allow Group:G All"), Broker: b, Group: "G", ID: "c"}
	owner.SendLite("a0")
	owner.Subscribe("a")

	const queue = "%LMQ%$P$a"
	stranger := LiteConsumer{Client: b.AddUser("stranger", "Allow * All", "Deny Topic:P All"), Broker: b, Group: "G", ID: "c"}
	stranger.Change(wire.ResponseNoPermission, lite.Add, "a", nil)
	stranger.ExpectReply(wire.ResponseNoPermission, wire.RequestPopLiteMessage, stranger.Header(), "")
	stranger.ExpectReply(wire.ResponseNoPermission, wire.RequestGetLiteGroupInfo,
		wire.GetLiteGroupInfoRequestHeader{Group: "G", TopK: 1}, "")
	owner.Change(0, lite.Add, "a", &lite.Start{Type: lite.ByOffset})
	stranger.ExpectReply(wire.ResponseNoPermission, wire.RequestQueryConsumerOffset,
		wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: queue}, "")
	view := wire.ViewMessageRequestHeader{Topic: new(queue), Offset: b.OffsetOf("P", 0, 0)}
	stranger.ExpectReply(wire.ResponseNoPermission, wire.RequestViewMessageByID, view, "")

	// Even with the permission, the name of the queue leads to no message.
	b.Grant("stranger", "Allow Topic:P All")
	stranger.ExpectReply(wire.ResponseTopicNotExist, wire.RequestPopMessage, PopHeader("H", queue, 0), "")
	stranger.ExpectReply(wire.ResponseTopicNotExist, wire.RequestUpdateConsumerOffset,
		&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: queue, CommitOffset: 1}, "")
	ExpectRemark(t, stranger.Pull(PullAs("H", queue)), wire.ResponseTopicNotExist, "")
	ExpectRemark(t, stranger.Send(SendHeader("T", 0, ToLight(queue)), []byte("a-forged")), wire.ResponseMessageIllegal, "lite topic")
	stranger.Call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: queue}, nil)
	var end wire.OffsetResponseHeader
	cmd := stranger.Call(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: queue}, nil)
	if err := wire.DecodeHeader(cmd, &end); err != nil || end.Offset != 0 {
		t.Errorf("a stranger sees %d messages: %v", end.Offset, err)
	}

	// Another user can neither replace the owner's set nor take all subscriptions.
	peer := LiteConsumer{Client: b.AddUser("peer", "Allow * All"), Broker: b, Group: "G", ID: "c"}
	peer.Change(2018, lite.Replace, ManyNames("n", 90), nil)
	peer.Change(0, lite.Replace, ManyNames("n", 40), nil)
	owner.Subscribe("b")
	owner.Gets("a0")
}

func TestGRPCLiteConsumers(t *testing.T) {
	t.Parallel()
	const add, replace = pb.LiteSubscriptionAction_PARTIAL_ADD, pb.LiteSubscriptionAction_COMPLETE_ADD
	b := Start(t, WithGRPC())
	b.Admin.CreateParent()
	b.Admin.BindGroup("G", "model=Exclusive", "client.quota=7")
	old, next := b.DialGRPC("old"), b.DialGRPC("next")
	settings := Subscribing("G", "P", "*")
	if _, _, err := old.TrySettings(settings); err == nil {
		t.Error("an ordinary consumer has joined a lite group")
	}
	settings.ClientType = pb.ClientType_LITE_PUSH_CONSUMER.Enum()
	telemetry, reply := old.Settings(settings)
	if reply.GetSubscription().GetLiteSubscriptionQuota() != 7 {
		t.Errorf("settings %v", reply)
	}
	Expect(old, 40020, old.SyncLiteSubscription, SyncOf(add, "a b"))
	Expect(old, 42902, old.SyncLiteSubscription, SyncOf(add, strings.Fields(ManyNames("n", 308))...))
	Expect(old, 40002, old.SyncLiteSubscription, &pb.SyncLiteSubscriptionRequest{Topic: Named("T"), Group: Named("G")})
	Expect(old, 40003, old.SyncLiteSubscription, &pb.SyncLiteSubscriptionRequest{Topic: Named("P"), Group: Named("H")})
	Expect(old, pb.Code_OK, old.SyncLiteSubscription, SyncOf(add, "a"))
	for i := range 3 {
		old.Send(NewMessage("P", "unwanted", InLite(fmt.Sprint("x", i))), NewMessage("P", fmt.Sprint("a", i), InLite("a")))
	}
	request := ReceiveOf("P", "G")
	request.BatchSize = 1
	request.AutoRenew = true
	receive := func(c *GRPCClient, want string) *pb.Message {
		t.Helper()
		m := c.Receive(request, 1)[0]
		p := m.SystemProperties
		got := fmt.Sprintf("%s %s/%d #%d", m.Body, p.GetLiteTopic(), p.GetQueueOffset(), p.GetDeliveryAttempt())
		if got != want || m.UserProperties != nil {
			t.Fatalf("got %s with %v, want %s", got, m.UserProperties, want)
		}
		return m
	}
	receive(old, "a0 a/0 #1")

	// The displaced client is told, and a full sync does not give it the lite topic back.
	Expect(next, pb.Code_OK, next.SyncLiteSubscription, SyncOf(add, "a"))
	Expect(old, pb.Code_OK, old.SyncLiteSubscription, SyncOf(replace, "a"))
	for range 2 {
		if command, err := telemetry.Recv(); command.GetNotifyUnsubscribeLiteCommand().GetLiteTopic() != "a" {
			t.Fatal(command, err)
		}
	}
	Expect(old, pb.Code_OK, old.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})

	// An announced end is no attempt.
	Expect(next, pb.Code_OK, next.ChangeInvisibleDuration, ChangeOf("G", receive(next, "a0 a/0 #1"), time.Millisecond))

	// Dead letters, by the broker and by the client, do not enter the lite topic again.
	Expect(next, pb.Code_OK, next.ChangeInvisibleDuration, ChangeOf("G", receive(next, "a0 a/0 #2"), time.Millisecond))
	Expect(next, pb.Code_OK, next.ForwardMessageToDeadLetterQueue, &pb.ForwardMessageToDeadLetterQueueRequest{Group: Named("G"),
		Topic: Named("P"), ReceiptHandle: receive(next, "a1 a/1 #1").SystemProperties.GetReceiptHandle()})
	Expect(next, pb.Code_OK, next.AckMessage, AckOf("G", receive(next, "a2 a/2 #1")))
	next.Send(NewMessage("P", "a3", InLite("a")))
	receive(next, "a3 a/3 #1")
	if n := b.Stats().Pops.DeadLettered; n != 2 {
		t.Errorf("%d dead letters", n)
	}
}

func TestLiteConsumerGoesOnWhenTablesFillTheLedger(t *testing.T) {
	t.Parallel()
	b := Start(t, WithOptions(SmallContainer))
	c := NewLiteConsumer(b)
	for i := range 3 {
		c.As("G", fmt.Sprint("other", i)).Subscribe(ManyNames("idle", 1500))
	}
	c.Subscribe("a b")
	c.SendLite("a0 b0")
	b.FillLedger()

	// Each pop gets one batch, and lite topics have no order among each other.
	var batches []string
	for range 2 {
		bodies, acks := c.Take(c.Header())
		batches = append(batches, strings.Join(bodies, " "))
		c.Acks(acks...)
	}
	slices.Sort(batches)
	if !slices.Equal(batches, []string{"a0", "b0"}) {
		t.Errorf("got the batches %q", batches)
	}
}
