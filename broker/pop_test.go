package broker

import (
	"encoding/base64"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func popHeader(group, topic string, pollTime int64) *wire.PopMessageRequestHeader {
	return &wire.PopMessageRequestHeader{ConsumerGroup: group, Topic: topic, QueueID: -1, MaxMsgNums: 32, InvisibleTime: 3600_000,
		PollTime: pollTime}
}

// popped is a message with the header that acknowledges it.
type popped struct {
	text string // the body, then one ' per earlier delivery
	ack  wire.AckMessageRequestHeader
}

// parsePop builds the handles of a response as the Java client does.
func (c *testClient) parsePop(h *wire.PopMessageRequestHeader, cmd *wire.Command) (list []popped) {
	c.t.Helper()
	var r wire.PopMessageResponseHeader
	if err := wire.DecodeHeader(cmd, &r); err != nil || cmd.Code != 0 && wire.ResponseCode(cmd.Code) != wire.ResponsePollingTimeout {
		c.t.Fatalf("pop: code %d, %s, %v", cmd.Code, cmd.Remark, err)
	}
	info := func(text, key string) string {
		_, rest, _ := strings.Cut(";"+text, ";"+key+" ")
		value, _, _ := strings.Cut(rest, ";")
		return value
	}
	for _, v := range records(c.t, cmd.Body) {
		key := fmt.Sprint("0 ", v.QueueID)
		a := wire.AckMessageRequestHeader{ConsumerGroup: h.ConsumerGroup, Topic: string(v.Topic), QueueID: int32(v.QueueID),
			Offset: int64(v.QueueOffset), ExtraInfo: fmt.Sprintf("%s %d %d %d 0 test %d %d", info(r.StartOffsetInfo, key), r.PopTime,
				r.InvisibleTime, r.ReviveQID, v.QueueID, v.QueueOffset)}
		if handle, ok := message.GetProperty(v.Properties, message.PropertyPopCK); ok {
			retry := strings.Fields(string(handle))[4]
			a.ExtraInfo, key = string(handle), fmt.Sprint(retry, " ", v.QueueID)
			a.Topic = map[string]string{"1": "%RETRY%" + h.ConsumerGroup + "_", "2": "%RETRY%" + h.ConsumerGroup + "+"}[retry] + a.Topic
		}
		if !slices.Contains(strings.Split(info(r.MsgOffsetInfo, key), ","), fmt.Sprint(v.QueueOffset)) {
			c.t.Fatalf("msgOffsetInfo %q lacks offset %d of %s", r.MsgOffsetInfo, v.QueueOffset, key)
		}
		times := int(v.ReconsumeTimes)
		if h.Order {
			times, _ = strconv.Atoi(info(r.OrderCountInfo, fmt.Sprintf("0 qo%d%%%d", v.QueueID, v.QueueOffset)))
		}
		list = append(list, popped{string(v.Body) + strings.Repeat("'", times), a})
	}
	return list
}

// expectPop pops until it has as many messages as want lists, and returns them sorted.
func (c *testClient) expectPop(h *wire.PopMessageRequestHeader, want string) (list []popped) {
	c.t.Helper()
	for {
		got := c.parsePop(h, c.call(wire.RequestPopMessage, h, nil))
		if list = append(list, got...); len(got) == 0 || len(list) >= len(strings.Fields(want)) {
			break
		}
	}
	slices.SortFunc(list, func(a, b popped) int { return strings.Compare(a.text, b.text) })
	var texts []string
	for _, p := range list {
		texts = append(texts, p.text)
	}
	if got := strings.Join(texts, " "); got != want {
		c.t.Fatalf("popped %q, want %q", got, want)
	}
	return list
}

func (c *testClient) expectReply(want wire.ResponseCode, code wire.RequestCode, header any, body string) *wire.Command {
	c.t.Helper()
	cmd := c.call(code, header, []byte(body))
	if wire.ResponseCode(cmd.Code) != want {
		c.t.Fatalf("request %d %+v: code %d (%s), want %d", code, header, cmd.Code, cmd.Remark, want)
	}
	return cmd
}

func changeHeader(a wire.AckMessageRequestHeader, invisible int64) *wire.ChangeInvisibleTimeRequestHeader {
	return &wire.ChangeInvisibleTimeRequestHeader{ConsumerGroup: a.ConsumerGroup, Topic: a.Topic, QueueID: a.QueueID,
		ExtraInfo: a.ExtraInfo, Offset: a.Offset, InvisibleTime: invisible}
}

func TestPopOverRemoting(t *testing.T) {
	dir := t.TempDir()
	b := Start(t, InDir(dir), With(smallFiles))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 2)
	for i, body := range strings.Fields("a b c d e") {
		c.mustSend(sendHeader("T", int32(i/4), "TAGS\x01t\x02"), []byte(body))
	}
	c.drain("T", 0, 0, 4) // so that one pop gets them all
	h := popHeader("G", "T", 20_000)
	list := c.expectPop(h, "a b c d e")
	c.expectReply(0, wire.RequestAckMessage, &list[4].ack, "")
	f := strings.Fields(list[0].ack.ExtraInfo)
	c.expectReply(0, wire.RequestBatchAckMessage, nil,
		fmt.Sprintf(`{"acks":[{"c":"G","t":"T","r":"0","so":0,"q":0,"rq":0,"pt":%s,"it":%s,"b":%q}]}`,
			f[1], f[2], base64.StdEncoding.EncodeToString([]byte{0b1100})))

	var progress wire.ConsumeStats
	cmd := c.expectReply(0, wire.RequestGetConsumeStats, &wire.GetConsumeStatsRequestHeader{ConsumerGroup: "G"}, "")
	if err := wire.DecodeBody(cmd.Body, &progress); err != nil {
		t.Fatal(err)
	}
	o := progress.OffsetTable[wire.MessageQueue{BrokerName: "test", Topic: "T"}]
	if lag := b.progress(); o.BrokerOffset-o.ConsumerOffset != 2 || o.PullOffset != 4 || lag != "G T 0+2" {
		t.Errorf("with two messages in flight: progress %+v, lag %v", o, lag)
	}

	b.stop()
	b = Start(t, InDir(dir), With(smallFiles))
	c = dial(t, b.addr, wire.EncodingJSON)
	c.expectReply(0, wire.RequestAckMessage, &list[0].ack, "")
	c.expectReply(wire.ResponseMessageIllegal, wire.RequestChangeMessageInvisibleTime, changeHeader(list[0].ack, 0), "")
	c.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(list[1].ack, 20), "")
	c.expectReply(0, wire.RequestAckMessage, &list[1].ack, "") // superseded
	retried := c.expectPop(h, "b'")
	c.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(retried[0].ack, 0), "")
	c.expectReply(0, wire.RequestAckMessage, &c.expectPop(h, "b''")[0].ack, "")
	if s := b.Stats().Pops; s.InFlight != 0 || s.StaleHandles != 2 {
		t.Errorf("stats %+v", s)
	}

	c.expectReply(0, wire.RequestInvokeBrokerToResetOffset, &wire.ResetOffsetRequestHeader{Topic: "T", Group: "G", IsForce: true}, "")
	c.expectPop(h, "a b c d e")
	c.expectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
	c.createTopic("T", 2)
	c.mustSend(sendHeader("T", 0, ""), []byte("new"))
	c.expectPop(h, "new")
	c.expectReply(0, wire.RequestDeleteSubscriptionGroup, &wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G", CleanOffset: true}, "")
	h.Order = true
	c.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(c.expectPop(h, "new")[0].ack, 0), "")
	c.expectPop(h, "new'")

	for _, topic := range []string{"rmq_sys_POP_LOG", "rmq_sys_REVIVE_LOG_DefaultCluster"} {
		if cmd := c.send(sendHeader(topic, 0, ""), []byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseNoPermission {
			t.Errorf("a send to %s: code %d", topic, cmd.Code)
		}
	}
}

// Held pops take no worker, do not delay their connection, and end with it.
func TestHeldPops(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(smallFiles))
	c, gone := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 2)
	h := popHeader("G", "T", 60_000)
	begin := func(c *testClient, code wire.RequestCode, header any) {
		c.write(wire.AppendRequest(nil, wire.EncodingJSON, code, c.next(), 0, wire.LanguageJava, wire.Version, header, nil))
	}
	awaitHeld := func(on *testClient, n string) {
		testutil.Eventually(t, n+" held pops", func() bool {
			got, _ := on.expectReply(0, wire.RequestPollingInfo,
				&wire.PollingInfoRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: -1}, "").GetExt("pollingNum")
			return string(got) == n
		})
	}
	for range 50 {
		begin(gone, wire.RequestPopMessage, h)
	}
	awaitHeld(gone, "50")
	gone.Close()
	awaitHeld(c, "0")

	begin(c, wire.RequestNotification, &wire.NotificationRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: -1, PollTime: 60_000})
	awaitHeld(c, "1")
	producer := dial(t, b.addr, wire.EncodingBinary)
	producer.mustSend(sendHeader("T", 1, ""), []byte("a"))
	if got, _ := c.receive().GetExt("hasMsg"); string(got) != "true" {
		t.Errorf("hasMsg is %q", got)
	}
	peek := &wire.PeekMessageRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: -1, MaxMsgNums: 4}
	if got := records(t, c.expectReply(0, wire.RequestPeekMessage, peek, "").Body); len(got) != 1 {
		t.Errorf("peeked %d messages", len(got))
	}
	c.expectPop(h, "a")
	c.expectReply(wire.ResponsePullNotFound, wire.RequestPeekMessage, peek, "")

	begin(c, wire.RequestPopMessage, h)
	awaitHeld(c, "1")
	if !b.stop() {
		t.Error("a held pop made the shutdown unclean")
	}
	if got := c.parsePop(h, c.receive()); len(got) > 0 {
		t.Errorf("popped %v", got)
	}
}

// Many large responses at once would exceed peregrine.outboundHardBytes.
func TestHeldPopsWaitForASlowReader(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=16777216"))
	c, producer := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingBinary)
	c.createTopic("T", 1)
	const count = 32
	h := popHeader("G", "T", 60_000)
	for range count {
		c.write(wire.AppendRequest(nil, wire.EncodingJSON, wire.RequestPopMessage, c.next(), 0, wire.LanguageJava, wire.Version, h, nil))
	}
	testutil.Eventually(t, "held pops", func() bool { return b.Stats().Pops.Held == count })
	for range count {
		producer.mustSend(sendHeader("T", 0, ""), make([]byte, 1<<20))
	}
	for range count {
		if got := c.parsePop(h, c.receive()); len(got) != 1 {
			t.Fatalf("popped %d messages", len(got))
		}
	}
}

func TestAssignmentInPopMode(t *testing.T) {
	dir := t.TempDir()
	b := Start(t, InDir(dir), With(smallFiles))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 4)
	for _, id := range []string{"a", "b", "c", "d"} {
		member := dial(t, b.addr, wire.EncodingJSON)
		member.write(wire.AppendRequest(nil, wire.EncodingJSON, wire.RequestHeartBeat, 1, 0, wire.LanguageJava, wire.Version, nil,
			[]byte(`{"clientID":"`+id+`","consumerDataSet":[{"groupName":"G","consumeType":"CONSUME_PASSIVELY",`+
				`"messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_LAST_OFFSET"}]}`)))
		for !member.receive().IsResponse() { // skips the notification about the new member
		}
	}
	for _, step := range [][2]string{{`"PULL"`, "[{{3} PULL}]"}, {`"POP"`, "[{{-1} POP}]"},
		{`"POP","popShareQueueNum":1`, "[{{3} POP} {{0} POP}]"}} {
		c.expectReply(0, wire.RequestSetMessageRequestMode, nil, `{"topic":"T","consumerGroup":"G","mode":`+step[0]+`}`)
		var got struct {
			List []struct {
				MessageQueue struct {
					ID int `json:"queueId"`
				} `json:"messageQueue"`
				Mode string `json:"mode"`
			} `json:"messageQueueAssignments"`
		}
		cmd := c.expectReply(0, wire.RequestQueryAssignment, nil,
			`{"topic":"T","consumerGroup":"G","clientId":"d","strategyName":"AVG","messageModel":"CLUSTERING"}`)
		if err := wire.DecodeBody(cmd.Body, &got); err != nil || fmt.Sprint(got.List) != step[1] {
			t.Errorf("mode %s: %s, %v", step[0], cmd.Body, err)
		}
	}
	c.expectReply(wire.ResponseNoPermission, wire.RequestSetMessageRequestMode, nil,
		`{"topic":"%RETRY%G","consumerGroup":"G","mode":"POP"}`)
	c.expectReply(wire.ResponseTopicNotExist, wire.RequestSetMessageRequestMode, nil, `{"topic":"none","consumerGroup":"G","mode":"POP"}`)
	b.stop()
	c = dial(t, Start(t, InDir(dir), With(smallFiles)).addr, wire.EncodingJSON)
	const want = `{"messageRequestModeMap":{"T":{"G":{"consumerGroup":"G","mode":"POP","popShareQueueNum":1,"topic":"T"}}}}`
	if got := c.expectReply(0, wire.RequestGetAllMessageRequestMode, nil, "").Body; string(got) != want {
		t.Errorf("modes after a restart: %s", got)
	}
}

// Apache RocketMQ 5.5.0 wrote the directory. Of KPop, 1 and 3 have expired, 5 to 7 are invisible
// until 2044, and 8 to 11 were never popped. KPopOrder is blocked by its offset 1.
func TestTakeOverPops(t *testing.T) {
	const archive = "testdata/timer-pop-5.5.0.tar.gz"
	root, f := testutil.Unpack(t, archive, t.TempDir()), readExpectations(t, archive)
	var b *testBroker
	restart := func() *testClient {
		if b != nil {
			b.stop()
		}
		b = Start(t, InDir(root), With("mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000", "maxHashSlotNum=200",
			"maxIndexNum=1000"))
		return dial(t, b.addr, wire.EncodingJSON)
	}
	c, h := restart(), popHeader("GPop", "KPop", 20_000)
	for _, p := range c.expectPop(h, "pop-1' pop-10 pop-11 pop-3' pop-8 pop-9") {
		c.expectReply(0, wire.RequestAckMessage, &p.ack, "")
	}
	c = restart()
	f.ConsumerOffsets["GPop"]["KPop"][0] = 5 // the first unacknowledged message; Apache has the first that was never popped
	f.checkQueues(t, b, c)
	c.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(wire.AckMessageRequestHeader{ConsumerGroup: "GPop", Topic: "KPop",
		Offset: 5, ExtraInfo: "4 1798184347607 567648000000 1 0 broker-a 0 5"}, 10), "")
	c.expectPop(h, "pop-5'")
	h = popHeader("GPopOrder", "KPopOrder", 0)
	h.Order = true
	c.expectPop(h, "")
	c.expectReply(0, wire.RequestAckMessage, &wire.AckMessageRequestHeader{ConsumerGroup: "GPopOrder", Topic: "KPopOrder", Offset: 1,
		ExtraInfo: "0 1798184347737 567648000000 999 0 broker-a 0 1"}, "")
	c.expectPop(h, "order-2 order-3")
	if s := b.Stats().Pops; s.InFlight != 5 {
		t.Errorf("stats %+v", s)
	}
}
