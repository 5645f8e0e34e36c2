package services

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestPopOverRemoting(t *testing.T) {
	dir := t.TempDir()
	b := Start(t, InDir(dir), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 2)
	for i, body := range strings.Fields("a b c d e") {
		c.MustSend(SendHeader("T", int32(i/4), "TAGS\x01t\x02"), []byte(body))
	}
	c.Drain("T", 0, 0, 4) // so that one pop gets them all
	h := PopHeader("G", "T", 20_000)
	list := c.ExpectPop(h, "a b c d e")
	c.ExpectReply(0, wire.RequestAckMessage, &list[4].Ack, "")
	f := strings.Fields(list[0].Ack.ExtraInfo)
	c.ExpectReply(0, wire.RequestBatchAckMessage, nil,
		fmt.Sprintf(`{"acks":[{"c":"G","t":"T","r":"0","so":0,"q":0,"rq":0,"pt":%s,"it":%s,"b":%q}]}`,
			f[1], f[2], base64.StdEncoding.EncodeToString([]byte{0b1100})))

	var progress wire.ConsumeStats
	cmd := c.ExpectReply(0, wire.RequestGetConsumeStats, &wire.GetConsumeStatsRequestHeader{ConsumerGroup: "G"}, "")
	if err := wire.DecodeBody(cmd.Body, &progress); err != nil {
		t.Fatal(err)
	}
	o := progress.OffsetTable[wire.MessageQueue{BrokerName: "test", Topic: "T"}]
	if lag := b.Progress(); o.BrokerOffset-o.ConsumerOffset != 2 || o.PullOffset != 4 || lag != "G T 0+2" {
		t.Errorf("with two messages in flight: progress %+v, lag %v", o, lag)
	}

	b.Shutdown()
	b = Start(t, InDir(dir), With(SmallFiles))
	c = Dial(t, b.Addr, wire.EncodingJSON)
	c.ExpectReply(0, wire.RequestAckMessage, &list[0].Ack, "")
	c.ExpectReply(wire.ResponseMessageIllegal, wire.RequestChangeMessageInvisibleTime, ChangeHeader(list[0].Ack, 0), "")
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(list[1].Ack, 20), "")
	c.ExpectReply(0, wire.RequestAckMessage, &list[1].Ack, "") // superseded
	retried := c.ExpectPop(h, "b'")
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(retried[0].Ack, 0), "")
	c.ExpectReply(0, wire.RequestAckMessage, &c.ExpectPop(h, "b''")[0].Ack, "")
	if s := b.Stats().Pops; s.InFlight != 0 || s.StaleHandles != 2 {
		t.Errorf("stats %+v", s)
	}

	c.ExpectReply(0, wire.RequestInvokeBrokerToResetOffset, &wire.ResetOffsetRequestHeader{Topic: "T", Group: "G", IsForce: true}, "")
	c.ExpectPop(h, "a b c d e")
	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
	c.CreateTopic("T", 2)
	c.MustSend(SendHeader("T", 0, ""), []byte("new"))
	c.ExpectPop(h, "new")
	c.ExpectReply(0, wire.RequestDeleteSubscriptionGroup, &wire.DeleteSubscriptionGroupRequestHeader{GroupName: "G", CleanOffset: true}, "")
	h.Order = true
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(c.ExpectPop(h, "new")[0].Ack, 0), "")
	c.ExpectPop(h, "new'")

	for _, topic := range []string{"rmq_sys_POP_LOG", "rmq_sys_REVIVE_LOG_DefaultCluster"} {
		if cmd := c.Send(SendHeader(topic, 0, ""), []byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseNoPermission {
			t.Errorf("a send to %s: code %d", topic, cmd.Code)
		}
	}
}

// Held pops take no worker, do not delay their connection, and end with it.
func TestHeldPops(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c, gone := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 2)
	h := PopHeader("G", "T", 60_000)
	begin := func(c *Client, code wire.RequestCode, header any) {
		c.Write(wire.AppendRequest(nil, wire.EncodingJSON, code, c.Next(), 0, wire.LanguageJava, wire.Version, header, nil))
	}
	awaitHeld := func(on *Client, n string) {
		testutil.Eventually(t, n+" held pops", func() bool {
			got, _ := on.ExpectReply(0, wire.RequestPollingInfo,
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
	producer := Dial(t, b.Addr, wire.EncodingBinary)
	producer.MustSend(SendHeader("T", 1, ""), []byte("a"))
	if got, _ := c.Receive().GetExt("hasMsg"); string(got) != "true" {
		t.Errorf("hasMsg is %q", got)
	}
	peek := &wire.PeekMessageRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: -1, MaxMsgNums: 4}
	if got := Records(t, c.ExpectReply(0, wire.RequestPeekMessage, peek, "").Body); len(got) != 1 {
		t.Errorf("peeked %d messages", len(got))
	}
	c.ExpectPop(h, "a")
	c.ExpectReply(wire.ResponsePullNotFound, wire.RequestPeekMessage, peek, "")

	begin(c, wire.RequestPopMessage, h)
	awaitHeld(c, "1")
	if !b.Shutdown() {
		t.Error("a held pop made the shutdown unclean")
	}
	if got := c.ParsePop(h, c.Receive()); len(got) > 0 {
		t.Errorf("popped %v", got)
	}
}

// Many large responses at once would exceed peregrine.outboundHardBytes.
func TestHeldPopsWaitForASlowReader(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=16777216"))
	c, producer := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 1)
	const count = 32
	h := PopHeader("G", "T", 60_000)
	for range count {
		c.Write(wire.AppendRequest(nil, wire.EncodingJSON, wire.RequestPopMessage, c.Next(), 0, wire.LanguageJava, wire.Version, h, nil))
	}
	testutil.Eventually(t, "held pops", func() bool { return b.Stats().Pops.Held == count })
	for range count {
		producer.MustSend(SendHeader("T", 0, ""), make([]byte, 1<<20))
	}
	for range count {
		if got := c.ParsePop(h, c.Receive()); len(got) != 1 {
			t.Fatalf("popped %d messages", len(got))
		}
	}
}

func TestAssignmentInPopMode(t *testing.T) {
	dir := t.TempDir()
	b := Start(t, InDir(dir), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 4)
	for _, id := range []string{"a", "b", "c", "d"} {
		member := Dial(t, b.Addr, wire.EncodingJSON)
		member.Write(wire.AppendRequest(nil, wire.EncodingJSON, wire.RequestHeartBeat, 1, 0, wire.LanguageJava, wire.Version, nil,
			[]byte(`{"clientID":"`+id+`","consumerDataSet":[{"groupName":"G","consumeType":"CONSUME_PASSIVELY",`+
				`"messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_LAST_OFFSET"}]}`)))
		for !member.Receive().IsResponse() { // skips the notification about the new member
		}
	}
	for _, step := range [][2]string{{`"PULL"`, "[{{3} PULL}]"}, {`"POP"`, "[{{-1} POP}]"},
		{`"POP","popShareQueueNum":1`, "[{{3} POP} {{0} POP}]"}} {
		c.ExpectReply(0, wire.RequestSetMessageRequestMode, nil, `{"topic":"T","consumerGroup":"G","mode":`+step[0]+`}`)
		var got struct {
			List []struct {
				MessageQueue struct {
					ID int `json:"queueId"`
				} `json:"messageQueue"`
				Mode string `json:"mode"`
			} `json:"messageQueueAssignments"`
		}
		cmd := c.ExpectReply(0, wire.RequestQueryAssignment, nil,
			`{"topic":"T","consumerGroup":"G","clientId":"d","strategyName":"AVG","messageModel":"CLUSTERING"}`)
		if err := wire.DecodeBody(cmd.Body, &got); err != nil || fmt.Sprint(got.List) != step[1] {
			t.Errorf("mode %s: %s, %v", step[0], cmd.Body, err)
		}
	}
	c.ExpectReply(wire.ResponseNoPermission, wire.RequestSetMessageRequestMode, nil,
		`{"topic":"%RETRY%G","consumerGroup":"G","mode":"POP"}`)
	c.ExpectReply(wire.ResponseTopicNotExist, wire.RequestSetMessageRequestMode, nil, `{"topic":"none","consumerGroup":"G","mode":"POP"}`)
	b.Shutdown()
	c = Dial(t, Start(t, InDir(dir), With(SmallFiles)).Addr, wire.EncodingJSON)
	const want = `{"messageRequestModeMap":{"T":{"G":{"consumerGroup":"G","mode":"POP","popShareQueueNum":1,"topic":"T"}}}}`
	if got := c.ExpectReply(0, wire.RequestGetAllMessageRequestMode, nil, "").Body; string(got) != want {
		t.Errorf("modes after a restart: %s", got)
	}
}

func TestGroupGoesOnWhenTablesFillTheLedger(t *testing.T) {
	t.Parallel()
	b, c := Start(t, WithOptions(SmallContainer)).ConnectWithTopic()
	c.ExpectPop(PopHeader("G", "T", 0), "")
	c.CreateTopic("Wide", 512)
	for i := range 16 {
		c.ExpectPop(PopHeader(fmt.Sprint("Idle", i), "Wide", 0), "")
	}
	b.FillLedger()

	c.MustSend(SendHeader("T", 0, ""), []byte("a"))
	h := PopHeader("G", "T", 20_000)
	first := c.ExpectPop(h, "a")
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(first[0].Ack, 1), "")
	c.ExpectPop(h, "a'")
}
