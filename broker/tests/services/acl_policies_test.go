package services

// These tests try ways around the policies: names that collide, forged properties, and permissions
// that are checked on the wrong thing or only once.

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"peregrine/broker"
	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func propertyOf(v *message.View, name string) string {
	value, _ := message.GetProperty(v.Properties, name)
	return string(value)
}

func TestOldRetryTopicNamesKeepTenantsApart(t *testing.T) {
	t.Parallel()
	const shared = "%RETRY%G_T"
	b := Start(t, With("enableRetryTopicV2=false"), WithACL())
	popper := b.AddUser("popper", "Allow Topic:T Sub", "Allow Group:G Sub")
	other := b.AddUser("other", "Allow Group:G_T Sub,Get")
	other.MustSend(SendHeader(shared, 0, "KEYS\x01k\x02"), []byte("private"))
	other.MustSend(SendHeader(shared, 0, "ORIGIN_GROUP\x01G\x021ST_POP_TIME\x011\x02"), []byte("forged"))
	b.Admin.Drain(shared, 0, 0, 2)
	b.Admin.MustSend(SendHeader("T", 0, "KEYS\x01k\x02"), []byte("secret"))
	h := PopHeader("G", "T", 10_000)
	popper.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(popper.ExpectPop(h, "secret")[0].Ack, 0), "")
	popper.ExpectPop(h, "secret'")

	at := int64(b.Stored(shared, 3)[2].PhyOffset)
	query := wire.QueryMessageRequestHeader{Topic: shared, Key: "k", MaxNum: 9, EndTimestamp: 1 << 60}
	testutil.Eventually(t, "the index", func() bool {
		return len(Records(t, b.Admin.Call(wire.RequestQueryMessage, query, nil).Body)) == 2
	})
	peek := wire.PeekMessageRequestHeader{ConsumerGroup: "G_T", Topic: shared, QueueID: -1, MaxMsgNums: 32}
	for way, body := range map[string]string{
		"pull":  string(other.Pull(PullAs("G_T", shared)).Body),
		"query": string(other.Call(wire.RequestQueryMessage, query, nil).Body),
		"peek":  string(other.Call(wire.RequestPeekMessage, peek, nil).Body),
		"pop":   string(other.Call(wire.RequestPopMessage, PopHeader("G_T", shared, 0), nil).Body),
	} {
		if !strings.Contains(body, "private") || strings.Contains(body, "secret") {
			t.Errorf("a %s of the other group returns %q", way, body)
		}
	}
	ExpectDenied(t, other.Call(wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at}, nil), "Group:G ")
	ExpectDenied(t, other.Call(wire.RequestConsumerSendMsgBack, SendBackOf("G_T", at, 1), nil), "Group:G ")
}

func TestRetriesFromAnOlderApacheGoToTheirOwnGroup(t *testing.T) {
	t.Parallel()
	const shared = "%RETRY%G_T"
	b := Start(t, WithACL())
	at := OffsetOf(t, b.Admin.MustSend(SendHeader(shared, 0, "1ST_POP_TIME\x011\x02"), []byte("popped")))
	b.Admin.MustSend(SendHeader(shared, 0, "1ST_POP_TIME\x011\x02REAL_TOPIC\x01"+shared+"\x02"), []byte("sent back"))
	b.Admin.Drain(shared, 0, 0, 2)

	other := b.AddUser("other", "Allow Group:G_T Sub,Get")
	if got := Records(t, other.Pull(PullAs("G_T", shared)).Body); len(got) != 1 || string(got[0].Body) != "sent back" {
		t.Errorf("the other group has pulled %d messages", len(got))
	}
	ExpectDenied(t, other.Call(wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at}, nil), "Topic:"+shared)
	b.AddUser("popper", "Allow Topic:T Sub", "Allow Group:G Sub").ExpectPop(PopHeader("G", "T", 10_000), "popped")
}

func TestAPopRetryWithFullPropertiesKeepsItsGroup(t *testing.T) {
	t.Parallel()
	b := Start(t, With("enableRetryTopicV2=false"), WithACL())
	var filled string
	for _, name := range strings.Fields(`RETRY_TOPIC REAL_TOPIC REAL_QID ORIGIN_MESSAGE_ID MIN_OFFSET MAX_OFFSET CONSUME_START_TIME
		RECONSUME_TIME MAX_RECONSUME_TIMES TRANSACTION_CHECK_TIMES TRAN_PREPARED_QUEUE_OFFSET`) {
		filled += name + "\x01" + strings.Repeat("1", 255) + "\x02"
	}
	padding := strings.Repeat("x", message.PropertiesBytesMax-len(filled))
	for b.Admin.Send(SendHeader("T", 0, filled+"a\x01"+padding+"\x02"), []byte("full")).Code != 0 {
		padding = padding[8:]
	}
	h := PopHeader(strings.Repeat("G", 100), "T", 10_000)
	b.Admin.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(b.Admin.ExpectPop(h, "full")[0].Ack, 0), "")
	b.Admin.ExpectPop(h, "full'")
}

func TestRetriesOfADeletedGroupStayPrivate(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.AddUser("other", "Allow Group:G_T Sub").MustSend(SendHeader("%RETRY%G_T", 0, ""), []byte("private"))
	b.Admin.ExpectReply(0, wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G_T"}, "")
	b.Admin.Drain("%RETRY%G_T", 0, 0, 1)
	b.Admin.MustSend(SendHeader("T", 0, ""), []byte("own"))
	b.AddUser("popper", "Allow Topic:T Sub", "Allow Group:G Sub").ExpectPop(PopHeader("G", "T", 10_000), "own")
}

func TestAPopRetryTopicNeedsItsTopicToo(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.Admin.MustSend(SendHeader("Other", 0, ""), []byte("secret"))
	delivery := b.Admin.ExpectPop(PopHeader("G", "Other", 10_000), "secret")[0]
	b.Admin.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(delivery.Ack, 0), "")
	b.Admin.ExpectPop(PopHeader("G", "Other", 10_000), "secret'")
	at := int64(b.Stored("%RETRY%G+Other", 1)[0].PhyOffset)
	c := b.AddUser("u", "Allow Group:* Sub")
	ExpectDenied(t, c.Pull(PullAs("G", "%RETRY%G+Other")), "Topic:Other")
	ExpectDenied(t, c.Call(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, 1), nil), "Topic:Other")
	b.Grant("u", "Allow Topic:Other Sub")
	c.Drain("%RETRY%G+Other", 0, 0, 1)
}

func TestDeadLettersCannotNameAnotherSource(t *testing.T) {
	t.Parallel()
	const forged = "RETRY_TOPIC\x01Other\x02"
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow Topic:T Pub,Sub", "Allow Group:G Sub", "Allow Topic:%DLQ%G Pub", "Allow Topic:Read Sub")
	exhausted := func(properties string) *wire.SendMessageHeader {
		h := SendHeader("%RETRY%G", 0, properties)
		h.ReconsumeTimes = 99
		return h
	}
	for _, properties := range []string{forged, "DLQ_ORIGIN_TOPIC\x01Other\x02", "RETRY_TOPIC\x01T\x02" + forged} {
		ExpectDenied(t, c.Send(exhausted(properties), []byte("x")), "Topic:Other")
		ExpectDenied(t, c.Send(SendHeader("%DLQ%G", 0, properties), []byte("x")), "Topic:Other")
		batch := SendHeader("%DLQ%G", 0, "")
		batch.Batch = true
		ExpectDenied(t, c.Send(batch, message.AppendBatchElement(nil, 0, []byte("x"), []byte(properties))), "Topic:Other")
	}

	at := OffsetOf(t, c.MustSend(SendHeader("T", 0, forged), []byte("copied by the broker")))
	c.ExpectReply(0, wire.RequestConsumerSendMsgBack, SendBackOf("G", at, -1), "")
	sdk := b.GRPCAs("id", "u", "u-secret")
	m := sdk.Receive(ReceiveOf("T", "G"), 1)[0].SystemProperties
	Expect(sdk, pb.Code_OK, sdk.ForwardMessageToDeadLetterQueue, &pb.ForwardMessageToDeadLetterQueueRequest{
		Group: Named("G"), Topic: Named("T"), ReceiptHandle: m.GetReceiptHandle(), MessageId: m.MessageId})
	c.MustSend(exhausted("RETRY_TOPIC\x01T\x02"), []byte("of a producer"))
	c.MustSend(exhausted("RETRY_TOPIC\x01Read\x02"), []byte("of a mere consumer"))
	var got []string
	for _, v := range b.Stored("%DLQ%G", 4) {
		got = append(got, propertyOf(&v, message.PropertyRetryTopic)+"/"+propertyOf(&v, message.PropertyUnverifiedSender))
	}
	if fmt.Sprint(got) != "[T/ T/ T/ Read/u]" {
		t.Errorf("sources and unverified senders: %v", got)
	}
}

func TestConsumersCannotReachMessagesThatWereNeverVisible(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow Topic:T Sub,Get", "Allow Group:G Sub")
	c.Join("G", "id", "T", "*", 1)
	for _, properties := range []string{"DELAY\x0118\x02", "TIMER_DELAY_SEC\x0186400\x02", "TRAN_MSG\x01true\x02PGROUP\x01P\x02"} {
		sent := b.Admin.MustSend(SendHeader("T", 0, properties), []byte("x"))
		id, _ := sent.GetExt("msgId")
		directly := wire.ConsumeMessageDirectlyRequestHeader{ConsumerGroup: "G", ClientID: "id", MsgID: string(id)}
		asker := b.As("u")
		asker.ExpectReply(Denied, wire.RequestConsumerSendMsgBack, SendBackOf("G", OffsetOf(t, sent), 1), "")
		asker.ExpectReply(Denied, wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: OffsetOf(t, sent)}, "")
		asker.ExpectReply(Denied, wire.RequestConsumeMessageDirectly, directly, "")
	}

	// Nor can an administrator be led to hand it the message of another tenant.
	id, _ := b.Admin.MustSend(SendHeader("Other", 0, ""), []byte("x")).GetExt("msgId")
	b.Admin.ExpectReply(Denied, wire.RequestConsumeMessageDirectly,
		wire.ConsumeMessageDirectlyRequestHeader{ConsumerGroup: "G", ClientID: "id", MsgID: string(id)}, "")
}

func TestCapturedSignaturesDoNotOpenGRPC(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	for _, signed := range []string{"20010102T030405Z", "root"} { // the second is a Remoting request without fields
		c := b.GRPCAt(signed, "id", "root", "root-secret")
		Expect(c, pb.Code_UNAUTHORIZED, c.SendMessage, SendOf(NewMessage("T", "x")), "peregrine.grpcDateWindowSeconds")
		if _, _, err := c.TrySettings(Publishing("T")); status.Code(err) != codes.PermissionDenied {
			t.Errorf("a Telemetry stream ends with %v, which a gateway would not pass on", err)
		}
	}
}

func TestRepliesReachOnlyClientsThatMayHaveThem(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	victim := b.AddUser("victim", "Allow Topic:Other Pub")
	victim.ExpectReply(0, wire.RequestHeartBeat, nil, `{"clientID":"id","producerDataSet":[{"groupName":"P"}]}`)
	sender := b.AddUser("sender", "Allow Topic:T Pub", "Allow Topic:DefaultCluster_REPLY_TOPIC Pub")
	writeReply(sender, "T", "id", []byte("unwanted"))
	if cmd := sender.Receive(); !strings.Contains(string(cmd.Remark), "not found") {
		t.Errorf("code %d %q", cmd.Code, cmd.Remark)
	}
	writeReply(sender, "DefaultCluster_REPLY_TOPIC", "id", []byte("wanted"))
	if cmd := victim.Receive(); string(cmd.Body) != "wanted" {
		t.Errorf("the client got code %d with %q", cmd.Code, cmd.Body)
	}
}

func TestAReplyReachesOnlyTheUserOfItsRequest(t *testing.T) {
	t.Parallel()
	const beat, replies = `{"clientID":"id","producerDataSet":[{"groupName":"P"}]}`, "DefaultCluster_REPLY_TOPIC"
	first := Start(t, WithACL())
	first.AddUser("owner", "Allow Topic:T Pub").MustSend(SendHeader("T", 0, "REPLY_TO_CLIENT\x01id\x02"), []byte("request"))
	to := propertyOf(&first.Stored("T", 1)[0], message.PropertyReplyToClient)
	first.Admin.MustSend(SendHeader("T", 0, "REPLY_TO_CLIENT\x01"+to+"\x02"), []byte("passed on"))
	to = propertyOf(&first.Stored("T", 2)[1], message.PropertyReplyToClient)

	// The reply goes to a broker that has seen neither the request nor its client.
	b := Start(t, WithACL())
	owner, spy, responder := b.AddUser("owner"), b.AddUser("spy"), b.AddUser("responder", "Allow Topic:"+replies+" Pub")
	spy.ExpectReply(0, wire.RequestHeartBeat, nil, beat)
	writeReply(responder, replies, to, []byte("secret"))
	if cmd := responder.Receive(); !strings.Contains(string(cmd.Remark), "not found") {
		t.Errorf("while the owner is away: code %d %q", cmd.Code, cmd.Remark)
	}
	owner.ExpectReply(0, wire.RequestHeartBeat, nil, beat)
	spy.ExpectReply(0, wire.RequestHeartBeat, nil, beat)
	writeReply(responder, replies, to, []byte("secret"))
	if cmd := owner.Receive(); string(cmd.Body) != "secret" {
		t.Errorf("the owner got code %d with %q", cmd.Code, cmd.Body)
	}
}

func TestRepliesWaitAtTheExpenseOfTheirSender(t *testing.T) {
	const count = 8
	b := Start(t, WithOptions(broker.Options{Limits: frontend.Limits{Memory: budget.Divide(8 << 30)}}),
		With("storeReplyMessageEnable=false"),
		WithACL())
	victim := b.AddUser("victim")
	victim.ExpectReply(0, wire.RequestHeartBeat, nil, `{"clientID":"id","producerDataSet":[{"groupName":"P"}]}`)
	sender := b.AddUser("sender", "Allow Topic:DefaultCluster_REPLY_TOPIC Pub")
	for range count {
		writeReply(sender, "DefaultCluster_REPLY_TOPIC", "id", make([]byte, 3<<20))
	}
	sender.ExpectReply(0, wire.RequestHeartBeat, nil, `{"clientID":"after the replies"}`)
	for range count {
		cmd := victim.Receive()
		_ = victim.WriteRaw(wire.AppendResponse(nil, cmd.Encoding, cmd.Opaque, 0, "", nil, nil), WaitMax)
		if response := sender.Receive(); response.Code != 0 {
			t.Fatalf("code %d %s", response.Code, response.Remark)
		}
	}
}

func writeReply(c *Client, topic, to string, body []byte) {
	var cmd wire.Command
	frame := wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), 0, SendHeader(topic, 0, "REPLY_TO_CLIENT\x01"+to+"\x02"), body)
	if err := new(wire.Decoder).Decode(frame[4:], &cmd); err != nil {
		c.T.Fatal(err)
	}
	cmd.Code = int32(wire.RequestSendReplyMessageV2)
	c.Write(wire.AppendCommand(nil, &cmd))
}
