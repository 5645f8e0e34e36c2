package broker

// These tests try ways around the policies: names that collide, forged properties, and permissions
// that are checked on the wrong thing or only once.

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"peregrine/broker/front/frontend"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func sendBackOf(group string, at int64, level int32) wire.ConsumerSendMsgBackRequestHeader {
	return wire.ConsumerSendMsgBackRequestHeader{Offset: at, Group: group, DelayLevel: level}
}

// stored waits for n messages in queue 0 of a topic, and returns them.
func (b *testBroker) stored(topic string, n int) []message.View {
	b.admin.drain(topic, 0, 0, n)
	return records(b.t, bytes.Clone(b.admin.pull(pullAs("admin", topic)).Body))
}

func propertyOf(v *message.View, name string) string {
	value, _ := message.GetProperty(v.Properties, name)
	return string(value)
}

func TestOldRetryTopicNamesKeepTenantsApart(t *testing.T) {
	t.Parallel()
	const shared = "%RETRY%G_T"
	b := Start(t, With("enableRetryTopicV2=false"), WithACL())
	popper := b.addUser("popper", "Allow Topic:T Sub", "Allow Group:G Sub")
	other := b.addUser("other", "Allow Group:G_T Sub,Get")
	other.mustSend(sendHeader(shared, 0, "KEYS\x01k\x02"), []byte("private"))
	other.mustSend(sendHeader(shared, 0, "ORIGIN_GROUP\x01G\x021ST_POP_TIME\x011\x02"), []byte("forged"))
	b.admin.drain(shared, 0, 0, 2)
	b.admin.mustSend(sendHeader("T", 0, "KEYS\x01k\x02"), []byte("secret"))
	h := popHeader("G", "T", 10_000)
	popper.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(popper.expectPop(h, "secret")[0].ack, 0), "")
	popper.expectPop(h, "secret'")

	at := int64(b.stored(shared, 3)[2].PhyOffset)
	query := wire.QueryMessageRequestHeader{Topic: shared, Key: "k", MaxNum: 9, EndTimestamp: 1 << 60}
	testutil.Eventually(t, "the index", func() bool {
		return len(records(t, b.admin.call(wire.RequestQueryMessage, query, nil).Body)) == 2
	})
	peek := wire.PeekMessageRequestHeader{ConsumerGroup: "G_T", Topic: shared, QueueID: -1, MaxMsgNums: 32}
	for way, body := range map[string]string{
		"pull":  string(other.pull(pullAs("G_T", shared)).Body),
		"query": string(other.call(wire.RequestQueryMessage, query, nil).Body),
		"peek":  string(other.call(wire.RequestPeekMessage, peek, nil).Body),
		"pop":   string(other.call(wire.RequestPopMessage, popHeader("G_T", shared, 0), nil).Body),
	} {
		if !strings.Contains(body, "private") || strings.Contains(body, "secret") {
			t.Errorf("a %s of the other group returns %q", way, body)
		}
	}
	expectDenied(t, other.call(wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at}, nil), "Group:G ")
	expectDenied(t, other.call(wire.RequestConsumerSendMsgBack, sendBackOf("G_T", at, 1), nil), "Group:G ")
}

func TestRetriesFromAnOlderApacheGoToTheirOwnGroup(t *testing.T) {
	t.Parallel()
	const shared = "%RETRY%G_T"
	b := Start(t, WithACL())
	at := offsetOf(t, b.admin.mustSend(sendHeader(shared, 0, "1ST_POP_TIME\x011\x02"), []byte("popped")))
	b.admin.mustSend(sendHeader(shared, 0, "1ST_POP_TIME\x011\x02REAL_TOPIC\x01"+shared+"\x02"), []byte("sent back"))
	b.admin.drain(shared, 0, 0, 2)

	other := b.addUser("other", "Allow Group:G_T Sub,Get")
	if got := records(t, other.pull(pullAs("G_T", shared)).Body); len(got) != 1 || string(got[0].Body) != "sent back" {
		t.Errorf("the other group has pulled %d messages", len(got))
	}
	expectDenied(t, other.call(wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at}, nil), "Topic:"+shared)
	b.addUser("popper", "Allow Topic:T Sub", "Allow Group:G Sub").expectPop(popHeader("G", "T", 10_000), "popped")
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
	for b.admin.send(sendHeader("T", 0, filled+"a\x01"+padding+"\x02"), []byte("full")).Code != 0 {
		padding = padding[8:]
	}
	h := popHeader(strings.Repeat("G", 100), "T", 10_000)
	b.admin.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(b.admin.expectPop(h, "full")[0].ack, 0), "")
	b.admin.expectPop(h, "full'")
}

func TestRetriesOfADeletedGroupStayPrivate(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.addUser("other", "Allow Group:G_T Sub").mustSend(sendHeader("%RETRY%G_T", 0, ""), []byte("private"))
	b.admin.expectReply(0, wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G_T"}, "")
	b.admin.drain("%RETRY%G_T", 0, 0, 1)
	b.admin.mustSend(sendHeader("T", 0, ""), []byte("own"))
	b.addUser("popper", "Allow Topic:T Sub", "Allow Group:G Sub").expectPop(popHeader("G", "T", 10_000), "own")
}

func TestAPopRetryTopicNeedsItsTopicToo(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.admin.mustSend(sendHeader("Other", 0, ""), []byte("secret"))
	delivery := b.admin.expectPop(popHeader("G", "Other", 10_000), "secret")[0]
	b.admin.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(delivery.ack, 0), "")
	b.admin.expectPop(popHeader("G", "Other", 10_000), "secret'")
	at := int64(b.stored("%RETRY%G+Other", 1)[0].PhyOffset)
	c := b.addUser("u", "Allow Group:* Sub")
	expectDenied(t, c.pull(pullAs("G", "%RETRY%G+Other")), "Topic:Other")
	expectDenied(t, c.call(wire.RequestConsumerSendMsgBack, sendBackOf("G", at, 1), nil), "Topic:Other")
	b.grant("u", "Allow Topic:Other Sub")
	c.drain("%RETRY%G+Other", 0, 0, 1)
}

func TestDeadLettersCannotNameAnotherSource(t *testing.T) {
	t.Parallel()
	const forged = "RETRY_TOPIC\x01Other\x02"
	b := Start(t, WithACL())
	c := b.addUser("u", "Allow Topic:T Pub,Sub", "Allow Group:G Sub", "Allow Topic:%DLQ%G Pub", "Allow Topic:Read Sub")
	exhausted := func(properties string) *wire.SendMessageHeader {
		h := sendHeader("%RETRY%G", 0, properties)
		h.ReconsumeTimes = 99
		return h
	}
	for _, properties := range []string{forged, "DLQ_ORIGIN_TOPIC\x01Other\x02", "RETRY_TOPIC\x01T\x02" + forged} {
		expectDenied(t, c.send(exhausted(properties), []byte("x")), "Topic:Other")
		expectDenied(t, c.send(sendHeader("%DLQ%G", 0, properties), []byte("x")), "Topic:Other")
		batch := sendHeader("%DLQ%G", 0, "")
		batch.Batch = true
		expectDenied(t, c.send(batch, message.AppendBatchElement(nil, 0, []byte("x"), []byte(properties))), "Topic:Other")
	}

	at := offsetOf(t, c.mustSend(sendHeader("T", 0, forged), []byte("copied by the broker")))
	c.expectReply(0, wire.RequestConsumerSendMsgBack, sendBackOf("G", at, -1), "")
	sdk := b.grpcAs("id", "u", "u-secret")
	m := sdk.receive(receiveOf("T", "G"), 1)[0].SystemProperties
	expect(sdk, pb.Code_OK, sdk.ForwardMessageToDeadLetterQueue, &pb.ForwardMessageToDeadLetterQueueRequest{
		Group: named("G"), Topic: named("T"), ReceiptHandle: m.GetReceiptHandle(), MessageId: m.MessageId})
	c.mustSend(exhausted("RETRY_TOPIC\x01T\x02"), []byte("of a producer"))
	c.mustSend(exhausted("RETRY_TOPIC\x01Read\x02"), []byte("of a mere consumer"))
	var got []string
	for _, v := range b.stored("%DLQ%G", 4) {
		got = append(got, propertyOf(&v, message.PropertyRetryTopic)+"/"+propertyOf(&v, message.PropertyUnverifiedSender))
	}
	if fmt.Sprint(got) != "[T/ T/ T/ Read/u]" {
		t.Errorf("sources and unverified senders: %v", got)
	}
}

func TestConsumersCannotReachMessagesThatWereNeverVisible(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	c := b.addUser("u", "Allow Topic:T Sub,Get", "Allow Group:G Sub")
	c.join("G", "id", "T", "*", 1)
	for _, properties := range []string{"DELAY\x0118\x02", "TIMER_DELAY_SEC\x0186400\x02", "TRAN_MSG\x01true\x02PGROUP\x01P\x02"} {
		sent := b.admin.mustSend(sendHeader("T", 0, properties), []byte("x"))
		id, _ := sent.GetExt("msgId")
		directly := wire.ConsumeMessageDirectlyRequestHeader{ConsumerGroup: "G", ClientID: "id", MsgID: string(id)}
		asker := b.as("u")
		asker.expectReply(denied, wire.RequestConsumerSendMsgBack, sendBackOf("G", offsetOf(t, sent), 1), "")
		asker.expectReply(denied, wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: offsetOf(t, sent)}, "")
		asker.expectReply(denied, wire.RequestConsumeMessageDirectly, directly, "")
	}

	// Nor can an administrator be led to hand it the message of another tenant.
	id, _ := b.admin.mustSend(sendHeader("Other", 0, ""), []byte("x")).GetExt("msgId")
	b.admin.expectReply(denied, wire.RequestConsumeMessageDirectly,
		wire.ConsumeMessageDirectlyRequestHeader{ConsumerGroup: "G", ClientID: "id", MsgID: string(id)}, "")
}

func TestSilentMembersLeaveWithTheirRights(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.as("root").join("G", "stays", "T", "*", 1)
	for _, revoke := range []func(){
		func() { b.admin.expectReply(0, wire.RequestAuthDeleteUser, wire.UserRequestHeader{Username: "u"}, "") },
		func() { b.grant("u", "Deny Group:G Sub") },
	} {
		b.addUser("u", "Allow * Sub").join("G", "remoting", "T", "*", 1)
		stream, _ := b.grpcAs("sdk", "u", "u-secret").settings(subscribing("G", "T", "*"))
		if ids := b.clients.ConsumerIDs("G"); len(ids) != 3 {
			t.Fatalf("members: %v", ids)
		}
		revoke()
		if _, err := stream.Recv(); status.Code(err) != codes.Unauthenticated {
			t.Errorf("the stream ends with %v", err)
		}
		testutil.Eventually(t, "the members to leave", func() bool { return fmt.Sprint(b.clients.ConsumerIDs("G")) == "[stays]" })
	}
}

func TestCapturedSignaturesDoNotOpenGRPC(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	for _, signed := range []string{"20010102T030405Z", "root"} { // the second is a Remoting request without fields
		c := b.grpcAt(signed, "id", "root", "root-secret")
		expect(c, pb.Code_UNAUTHORIZED, c.SendMessage, sendOf(newMessage("T", "x")), "peregrine.grpcDateWindowSeconds")
		if _, _, err := c.trySettings(publishing("T")); status.Code(err) != codes.PermissionDenied {
			t.Errorf("a Telemetry stream ends with %v, which a gateway would not pass on", err)
		}
	}
}

func TestRepliesReachOnlyClientsThatMayHaveThem(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	victim := b.addUser("victim", "Allow Topic:Other Pub")
	victim.expectReply(0, wire.RequestHeartBeat, nil, `{"clientID":"id","producerDataSet":[{"groupName":"P"}]}`)
	sender := b.addUser("sender", "Allow Topic:T Pub", "Allow Topic:DefaultCluster_REPLY_TOPIC Pub")
	sender.writeReply("T", "id", []byte("unwanted"))
	if cmd := sender.receive(); !strings.Contains(string(cmd.Remark), "not found") {
		t.Errorf("code %d %q", cmd.Code, cmd.Remark)
	}
	sender.writeReply("DefaultCluster_REPLY_TOPIC", "id", []byte("wanted"))
	if cmd := victim.receive(); string(cmd.Body) != "wanted" {
		t.Errorf("the client got code %d with %q", cmd.Code, cmd.Body)
	}
}

func TestAReplyReachesOnlyTheUserOfItsRequest(t *testing.T) {
	t.Parallel()
	const beat, replies = `{"clientID":"id","producerDataSet":[{"groupName":"P"}]}`, "DefaultCluster_REPLY_TOPIC"
	first := Start(t, WithACL())
	first.addUser("owner", "Allow Topic:T Pub").mustSend(sendHeader("T", 0, "REPLY_TO_CLIENT\x01id\x02"), []byte("request"))
	to := propertyOf(&first.stored("T", 1)[0], message.PropertyReplyToClient)
	first.admin.mustSend(sendHeader("T", 0, "REPLY_TO_CLIENT\x01"+to+"\x02"), []byte("passed on"))
	to = propertyOf(&first.stored("T", 2)[1], message.PropertyReplyToClient)

	// The reply goes to a broker that has seen neither the request nor its client.
	b := Start(t, WithACL())
	owner, spy, responder := b.addUser("owner"), b.addUser("spy"), b.addUser("responder", "Allow Topic:"+replies+" Pub")
	spy.expectReply(0, wire.RequestHeartBeat, nil, beat)
	responder.writeReply(replies, to, []byte("secret"))
	if cmd := responder.receive(); !strings.Contains(string(cmd.Remark), "not found") {
		t.Errorf("while the owner is away: code %d %q", cmd.Code, cmd.Remark)
	}
	owner.expectReply(0, wire.RequestHeartBeat, nil, beat)
	spy.expectReply(0, wire.RequestHeartBeat, nil, beat)
	responder.writeReply(replies, to, []byte("secret"))
	if cmd := owner.receive(); string(cmd.Body) != "secret" {
		t.Errorf("the owner got code %d with %q", cmd.Code, cmd.Body)
	}
}

func TestRepliesWaitAtTheExpenseOfTheirSender(t *testing.T) {
	const count = 8
	b := Start(t, WithOptions(Options{Limits: frontend.Limits{Memory: budget.Divide(8 << 30)}}), With("storeReplyMessageEnable=false"),
		WithACL())
	victim := b.addUser("victim")
	victim.expectReply(0, wire.RequestHeartBeat, nil, `{"clientID":"id","producerDataSet":[{"groupName":"P"}]}`)
	sender := b.addUser("sender", "Allow Topic:DefaultCluster_REPLY_TOPIC Pub")
	for range count {
		sender.writeReply("DefaultCluster_REPLY_TOPIC", "id", make([]byte, 3<<20))
	}
	sender.expectReply(0, wire.RequestHeartBeat, nil, `{"clientID":"after the replies"}`)
	for range count {
		cmd := victim.receive()
		_ = victim.WriteRaw(wire.AppendResponse(nil, cmd.Encoding, cmd.Opaque, 0, "", nil, nil), waitMax)
		if response := sender.receive(); response.Code != 0 {
			t.Fatalf("code %d %s", response.Code, response.Remark)
		}
	}
}

func (c *testClient) writeReply(topic, to string, body []byte) {
	var cmd wire.Command
	frame := wire.AppendSendRequestV2(nil, c.Encoding, c.next(), 0, sendHeader(topic, 0, "REPLY_TO_CLIENT\x01"+to+"\x02"), body)
	if err := new(wire.Decoder).Decode(frame[4:], &cmd); err != nil {
		c.t.Fatal(err)
	}
	cmd.Code = int32(wire.RequestSendReplyMessageV2)
	c.write(wire.AppendCommand(nil, &cmd))
}
