package services

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// send stores a message in T whose id is its body, and returns its log offset.
func send(c *Client, id string) int64 {
	c.T.Helper()
	return OffsetOf(c.T, c.MustSend(SendHeader("T", 0, "UNIQ_KEY\x01"+id+"\x02TAGS\x01paid\x02"), []byte(id)))
}

func requestFor(group, topic string, offset int64, id string) *wire.RedeliverRequestHeader {
	return &wire.RedeliverRequestHeader{Group: group, Topic: topic, Offset: offset, MsgID: id}
}

// redeliver returns the topic of the copy, followed by a + if that existed.
func redeliver(c *Client, h *wire.RedeliverRequestHeader) string {
	c.T.Helper()
	var r wire.RedeliverResponseHeader
	if err := wire.DecodeHeader(c.MustCall(wire.RequestRedeliver, h, ""), &r); err != nil {
		c.T.Fatal(err)
	}
	if r.Existed {
		return r.Topic + "+"
	}
	return r.Topic
}

// joinAsPushConsumer subscribes to T and to the retry topic, on a connection of its own.
func joinAsPushConsumer(b *Broker, group string) {
	b.Connect().Request(wire.RequestHeartBeat, wire.EncodeBody(wire.HeartbeatData{ClientID: "push", ConsumerDataSet: []wire.ConsumerData{{
		GroupName: group, ConsumeType: wire.ConsumePassively, MessageModel: wire.ModelClustering,
		SubscriptionDataSet: []wire.SubscriptionData{{Topic: "T", SubString: "*"}, {Topic: wire.RetryPrefix + group, SubString: "*"}}}}}))
}

func commit(c *Client, group, topic string, offset int64) {
	c.T.Helper()
	c.MustCall(wire.RequestUpdateConsumerOffset, &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic,
		CommitOffset: offset}, "")
}

func awaitProgress(b *Broker, want string) {
	b.T.Helper()
	testutil.Eventually(b.T, "the progress is "+want, func() bool { return b.Progress() == want })
}

// failByPop pops the one message of T, and returns when its retry is stored.
func failByPop(b *Broker, group, body string) {
	b.T.Helper()
	m := b.Admin.ExpectPop(PopHeader(group, "T", 60_000), body)[0]
	b.Admin.MustCall(wire.RequestChangeMessageInvisibleTime, ChangeHeader(m.Ack, 0), "")
	testutil.Eventually(b.T, "the retry is stored", func() bool { return b.Stats().Pops.Retried > 0 })
}

func connectAdmin(b *Broker) {
	if b.Admin == nil {
		b.Admin = b.Connect()
	}
}

func start(t *testing.T, options ...Option) (*Broker, *Client) {
	t.Parallel()
	b := Start(t, Combine(options...), AfterStart(connectAdmin))
	b.Admin.CreateTopic("T", 1)
	b.UpdateGroup(`{"groupName":"G"}`)
	return b, b.Admin
}

func TestDeadLetterOfAGRPCGroupReturnsToThatGroupAlone(t *testing.T) {
	for _, isOrdered := range []bool{false, true} {
		t.Run(fmt.Sprint("ordered=", isOrdered), func(t *testing.T) {
			b, admin := start(t, WithGRPC())
			b.UpdateGroup(fmt.Sprintf(`{"groupName":"G","consumeMessageOrderly":%v}`, isOrdered))
			c := b.DialGRPC("c")
			send(admin, "m")
			c.ExpectIDs(ReceiveOf("T", "other"), "m#1")
			m := c.ExpectIDs(ReceiveOf("T", "G"), "m#1")[0]
			Expect(c, pb.Code_OK, c.ForwardMessageToDeadLetterQueue, &pb.ForwardMessageToDeadLetterQueueRequest{Group: Named("G"),
				Topic: Named("T"), MessageId: "m", ReceiptHandle: m.SystemProperties.GetReceiptHandle()})
			b.Stored("%DLQ%G", 1)

			held := b.Hold(c, ReceiveOf("T", "G"))
			h := requestFor("G", "%DLQ%G", 0, "m")
			h.Once = true
			if got := redeliver(admin, h); got != "%RETRY%G_T" {
				t.Fatalf("the copy is in %s", got)
			}
			again := <-held
			if IDs(again) != "m#1" || again[0].Topic.Name != "T" || again[0].SystemProperties.GetTag() != "paid" {
				t.Fatalf("received %v", again)
			}
			Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", again...))

			h.DryRun = true
			testutil.Eventually(t, "the index has the copy", func() bool { return redeliver(admin, h) == "%RETRY%G_T+" })
			awaitProgress(b, "G T 0+0, G T 0+0, other T 0+1")
		})
	}
}

func TestRedeliveryToALiteGroup(t *testing.T) {
	t.Parallel()
	b := Start(t, AfterStart(connectAdmin))
	c := NewLiteConsumer(b)
	c.BindGroup("H")
	other := c.As("H", "other")
	c.Subscribe("a")
	other.Subscribe("a")
	c.MustSend(SendHeader("P", 0, ToLite("a")+"UNIQ_KEY\x01id\x02"), []byte("a0"))
	b.Settle()
	c.Consumes("a0")

	redeliver(b.Admin, requestFor("G", "P", 0, "id"))
	c.SendLite("a1")
	b.Settle()
	records := Records(t, c.Call(wire.RequestPopLiteMessage, c.Header(), nil).Body)
	if len(records) != 2 || string(records[0].Body) != "a0" || string(records[0].Topic) != "P" {
		t.Errorf("the group gets %+v", records)
	}
	other.Consumes("a0 a1")
	other.Gets("")
	if stored := b.Stored("P", 2); len(stored) != 2 {
		t.Errorf("ordinary groups would get %d messages", len(stored))
	}
	if cmd := c.Send(SendHeader(message.LiteRedeliveryTopic, 0, ToLite("a")+"REAL_TOPIC\x01P\x02"), []byte("forged")); cmd.Code == 0 {
		t.Error("a client can write copies")
	}
}

func TestRefusedRedeliveryChangesNothing(t *testing.T) {
	b, admin := start(t, WithGRPC(), WithACL())
	at := send(admin, "m")
	for _, group := range []string{"stranger", "puller", "picky", "moved"} {
		b.UpdateGroup(`{"groupName":"` + group + `"}`)
	}
	commit(admin, "G", "T", 1)
	admin.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, -1), "")
	b.Stored("%DLQ%G", 1)
	b.AddUser("app", "Allow Topic:T Sub", "Allow Group:* Sub").Join("puller", "p", "T", "*", 1)
	b.GRPCAs("c", "app", "app-secret").Settings(Subscribing("picky", "T", "refund"))
	commit(admin, "moved", "T", 1)
	admin.CreateTopic("U", 1)
	b.Grant("app", "Allow Topic:U Sub")
	b.GRPCAs("d", "app", "app-secret").Settings(Subscribing("moved", "U", "*"))
	owner := b.AddUser("owner", "Allow Group:G Update")

	for _, c := range []struct {
		by     *Client
		h      *wire.RedeliverRequestHeader
		code   wire.ResponseCode
		remark string
	}{
		{admin, requestFor("missing", "T", 0, "m"), wire.ResponseSubscriptionGroupNotExist, "does not exist"},
		{admin, requestFor("G", "T", 1, "m"), wire.ResponseNoMessage, "may have expired"},
		{admin, requestFor("G", "T", -1, "m"), wire.ResponseNoMessage, "may have expired"},
		{admin, requestFor("G", "T", 0, "other"), wire.ResponseNoMessage, "another message"},
		{admin, requestFor("G", message.ScheduleTopic, 0, "m"), wire.ResponseInvalidParameter, "belongs to the broker"},
		{admin, requestFor("stranger", "T", 0, "m"), wire.ResponseInvalidParameter, "does not consume topic T"},
		{admin, requestFor("picky", "%DLQ%G", 0, "m"), wire.ResponseInvalidParameter, "does not consume topic %DLQ%G"},
		{admin, requestFor("puller", "T", 0, "m"), wire.ResponseInvalidParameter, "read no retries"},
		{admin, requestFor("picky", "T", 0, "m"), wire.ResponseInvalidParameter, "does not select"},
		{admin, requestFor("moved", "T", 0, "m"), wire.ResponseInvalidParameter, "subscribes any more"},
		{b.As("app"), requestFor("G", "T", 0, "m"), wire.ResponseNoPermission, "Group:G"},
		{owner, requestFor("G", "T", 0, "m"), wire.ResponseNoPermission, "Topic:T"},
	} {
		ExpectRemark(t, c.by.Call(wire.RequestRedeliver, c.h, nil), c.code, c.remark)
	}
	if n := b.Stats().Redelivery.Redelivered; n != 0 {
		t.Errorf("%d copies were made", n)
	}
	b.Grant("owner", "Allow Topic:T Get")
	redeliver(owner, requestFor("G", "T", 0, "m"))
}

func TestSentBackMessageReachesAGroupThatNowPops(t *testing.T) {
	b, c := start(t, With("messageDelayLevel=0s"))
	c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", send(c, "m"), 1), "")
	commit(c, "G", "T", 1)
	awaitProgress(b, "G %RETRY%G 1+0, G T 0+0")

	// Its topic is unknown, so no pop could ever return it. It must not hold up the next one.
	c.MustSend(SendHeader("%RETRY%G", 0, "RETRY_TOPIC\x01gone\x02"), []byte("orphan"))
	c.MustSend(SendHeader("%RETRY%G", 0, "RETRY_TOPIC\x01T\x02"), []byte("n"))
	c.ExpectPop(PopHeader("G", "T", 60_000), "m' n")
	awaitProgress(b, "G %RETRY%G 0+0, G T 0+0, G T 0+2")
	if letters := b.Stored("%DLQ%G", 1); string(letters[0].Body) != "orphan" {
		t.Errorf("the dead letter is %s", letters[0].Body)
	}
}

func TestNewGroupGetsNoRetriesOfADeletedOne(t *testing.T) {
	b, c := start(t, With("messageDelayLevel=1h"))
	c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", send(c, "m"), 1), "")
	failByPop(b, "G", "m")
	b.Stored("%RETRY%G_T", 1)

	// Without its offsets the deletion can be undone, so the retries stay.
	c.MustCall(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G"}, "")
	b.Stored("%RETRY%G_T", 1)
	c.MustCall(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G", CleanOffset: true}, "")
	b.UpdateGroup(`{"groupName":"G"}`)
	commit(c, "G", "T", 1)
	joinAsPushConsumer(b, "G")
	c.ExpectPop(PopHeader("G", "T", 0), "")
	expectScheduled(c, 0)
}

func TestDeletionKeepsARetryTopicThatAnotherGroupShares(t *testing.T) {
	b, c := start(t)
	b.UpdateGroup(`{"groupName":"G_T"}`)
	send(c, "m")
	failByPop(b, "G", "m")
	b.Stored("%RETRY%G_T", 1)
	c.MustCall(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G_T", CleanOffset: true}, "")
	c.ExpectPop(PopHeader("G", "T", 60_000), "m'")
}

func expectScheduled(c *Client, want int) {
	c.T.Helper()
	cmd := c.MustCall(wire.RequestGetConsumeStats, wire.GetConsumeStatsRequestHeader{ConsumerGroup: "G", Scheduled: true}, "")
	if !strings.Contains(string(cmd.Body), fmt.Sprintf(`"scheduledRetries":{"count":%d}`, want)) {
		c.T.Errorf("want %d scheduled retries: %s", want, cmd.Body)
	}
}

func TestSkippingABacklogSkipsItsRetries(t *testing.T) {
	b, c := start(t, With("messageDelayLevel=0s 1h"))
	at := send(c, "m")
	c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, 1), "")
	c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, 2), "")
	joinAsPushConsumer(b, "G") // with members of both kinds, no retry is moved
	failByPop(b, "G", "m")
	awaitProgress(b, "G %RETRY%G 1+0, G T 0+0, G T 1+0")
	expectScheduled(c, 1)

	c.MustCall(wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "T", Group: "G", Timestamp: -1}, "")
	awaitProgress(b, "G %RETRY%G 0+0, G T 0+0, G T 0+0")
	c.ExpectPop(PopHeader("G", "T", 0), "")
	expectScheduled(c, 0)

	// The skip survives a restart, and spares what is sent back after it. A level that has become
	// shorter delivers at once.
	c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", send(c, "later"), 2), "")
	b.Restart(b.Disk, "messageDelayLevel=0s 0s")
	b.Admin = b.Connect()
	if stored := b.Stored("%RETRY%G", 2); string(stored[1].Body) != "later" {
		t.Errorf("the skipped retry was delivered")
	}
}

func TestSkippingOneOfSeveralTopicsKeepsTheSharedRetries(t *testing.T) {
	b, c := start(t, With("messageDelayLevel=1h"))
	c.CreateTopic("U", 1)
	commit(c, "G", "U", 0)
	joinAsPushConsumer(b, "G") // it has yet to commit in T
	c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", send(c, "m"), 1), "")
	b.Settle()
	c.MustCall(wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "U", Group: "G", Timestamp: -1}, "")
	c.MustCall(wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "T", Group: "G", Timestamp: -1}, "")
	expectScheduled(c, 1)
	c.MustCall(wire.RequestSkipRetries, wire.TopicGroupRequestHeader{Topic: "%RETRY%G", Group: "G"}, "")
	expectScheduled(c, 0)
}

func TestTenantKeepsTheRedriveOffsetOfItsOwnGroupOnly(t *testing.T) {
	b, admin := start(t, WithACL(), With("autoCreateSubscriptionGroup=false"))
	b.UpdateGroup(`{"groupName":"other"}`)
	for _, group := range []string{"G", "other"} {
		admin.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf(group, send(admin, "m"), -1), "")
		b.Stored(wire.DLQPrefix+group, 1)
	}
	owner := b.AddUser("owner", "Allow Group:G Update", "Allow Topic:* Sub,Get")
	member := b.AddUser("member", "Allow Group:G Sub", "Allow Topic:* Sub,Get")
	blind := b.AddUser("blind", "Allow Group:G Update")
	barred := b.AddUser("barred", "Allow Group:G Update", "Allow Topic:* Sub,Get", "Deny Group:"+wire.RedriveGroup+" All")

	// The lock comes first, since it creates the group.
	redrive := func(c *Client, topic string) (codes string) {
		lock := wire.EncodeBody(wire.LockBatchBody{ClientID: "c", ConsumerGroup: wire.RedriveGroup,
			MQSet: []wire.MessageQueue{{BrokerName: "test", Topic: topic}}})
		commit := &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: wire.RedriveGroup, Topic: topic, CommitOffset: 1}
		query := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: wire.RedriveGroup, Topic: topic}
		codes = fmt.Sprint(c.Call(wire.RequestLockBatchMQ, nil, lock).Code)
		codes += fmt.Sprint(" ", c.Pull(PullAs(wire.RedriveGroup, topic)).Code)
		codes += fmt.Sprint(" ", c.Call(wire.RequestUpdateConsumerOffset, commit, nil).Code)
		codes += fmt.Sprint(" ", c.Call(wire.RequestUnlockBatchMQ, nil, lock).Code)
		return codes + fmt.Sprint(" ", c.Call(wire.RequestQueryConsumerOffset, query, nil).Code)
	}
	const denied = "16 16 16 16 16"
	for i, c := range []struct {
		by          *Client
		topic, want string
	}{
		{owner, "%DLQ%G", "0 0 0 0 0"},
		{owner, "%DLQ%other", denied},
		{owner, "T", denied},
		{member, "%DLQ%G", "16 16 16 16 0"},
		{blind, "%DLQ%G", denied},
		{barred, "%DLQ%G", denied},
	} {
		if got := redrive(c.by, c.topic); got != c.want {
			t.Errorf("case %d: the responses are %s, want %s", i, got, c.want)
		}
	}
}

func TestRetriesOfADroppedTopicCountAsLag(t *testing.T) {
	b, c := start(t, WithGRPC())
	c.CreateTopic("U", 1)
	send(c, "m")
	failByPop(b, "G", "m")
	b.DialGRPC("c").Settings(Subscribing("G", "U", "*"))
	lists := func() bool {
		h := wire.GetConsumeStatsRequestHeader{ConsumerGroup: "G", Deliverable: true}
		return strings.Contains(string(c.MustCall(wire.RequestGetConsumeStats, h, "").Body), "%RETRY%G_T")
	}
	testutil.Eventually(t, "the retry is listed", lists)
	c.MustCall(wire.RequestSkipRetries, wire.TopicGroupRequestHeader{Topic: "T", Group: "G"}, "")
	if lists() {
		t.Error("the retry topic is listed without a lag")
	}
}
