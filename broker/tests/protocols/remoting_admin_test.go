package protocols

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// A relayed request returns the client's response, across the loops of both connections.
func TestRelayedCallRoundTrip(t *testing.T) {
	Shapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...))
		admin, consumer := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
		beat := []byte(
			`{"clientID":"c","consumerDataSet":[{"groupName":"g","consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING"}]}`)
		consumer.Write(wire.AppendRequest(nil, wire.EncodingJSON, wire.RequestHeartBeat, 1, 0, wire.LanguageJava, wire.Version, nil, beat))
		for cmd := consumer.Receive(); !cmd.IsResponse(); cmd = consumer.Receive() { // skip the rebalance notification
		}
		done := make(chan struct{})
		go func() {
			defer close(done)
			request := consumer.Receive()
			for wire.RequestCode(request.Code) == wire.RequestNotifyConsumerIDsChanged {
				request = consumer.Receive()
			}
			response := &wire.Command{Encoding: wire.EncodingJSON, Code: 0, Opaque: request.Opaque, Flag: 1, Version: wire.Version,
				Body: []byte(`{"it":"is me"}`)}
			consumer.Write(wire.AppendCommand(nil, response))
		}()
		header := wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: "g", ClientID: "c"}
		if cmd := admin.Call(wire.RequestGetConsumerRunningInfo, header, nil); cmd.Code != 0 || string(cmd.Body) != `{"it":"is me"}` {
			t.Errorf("%d %s %s", cmd.Code, cmd.Remark, cmd.Body)
		}
		<-done
		consumer.Close()
		testutil.Eventually(t, "the disconnect", func() bool { return b.Stats().ClientConnections == 0 })
		if cmd := admin.Call(wire.RequestGetConsumerRunningInfo, header, nil); cmd.Code != 1 {
			t.Errorf("disconnected client: %d %s", cmd.Code, cmd.Remark)
		}
		if s := b.Stats().Relay; s.Waiting != 0 {
			t.Errorf("%+v", s)
		}
	})
}

// The requester receives the reply before the replier gets its response. The reply is stored even
// if the push fails.
func TestReplies(t *testing.T) {
	for _, mode := range []string{AsyncFlush, SyncFlush} {
		b := Start(t, With(mode))
		requester, replier := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingBinary)
		if cmd := requester.Call(wire.RequestHeartBeat, nil,
			[]byte(`{"clientID":"asks","producerDataSet":[{"groupName":"p"}]}`)); cmd.Code != 0 {
			t.Fatal(cmd.Code)
		}
		const properties = "MSG_TYPE\x01reply\x02REPLY_TO_CLIENT\x01asks\x02UNIQ_KEY\x01FD00\x02CORRELATION_ID\x01c\x02"
		got := make(chan string, 1)
		go func() {
			request := requester.Receive()
			text, _ := request.GetExt("properties")
			flag, _ := request.GetExt("flag")
			got <- string(text) + "|" + string(flag) + "|" + string(request.Body)
			requester.Write(wire.AppendCommand(nil, &wire.Command{Encoding: wire.EncodingJSON, Opaque: request.Opaque, Flag: 1}))
		}()
		cmd := replier.Call(wire.RequestSendReplyMessage, ReplyHeader(properties), []byte("the reply"))
		id, _ := cmd.GetExt("msgId")
		if cmd.Code != 0 || len(id) != 32 {
			t.Errorf("%s: %d %s id %s", mode, cmd.Code, cmd.Remark, id)
		}
		select {
		case pushed := <-got:
			for _, part := range []string{"PUSH_REPLY_TIME\x01", "CORRELATION_ID\x01c", "MSG_REGION\x01DefaultRegion",
				"TRACE_ON\x01true", "|7|the reply"} {
				if !strings.Contains(pushed, part) {
					t.Errorf("%s: the requester got %q, which lacks %q", mode, pushed, part)
				}
			}
		default:
			t.Errorf("%s: the response arrived before the requester had the reply", mode)
		}
		cmd = replier.Call(wire.RequestSendReplyMessage, ReplyHeader(strings.Replace(properties, "asks", "absent", 1)), []byte("to absent"))
		if cmd.Code != 1 || string(cmd.Remark) != "push reply message fail, channel of <absent> not found." {
			t.Errorf("%s: %d %s", mode, cmd.Code, cmd.Remark)
		}
		cmd = replier.Call(wire.RequestSendReplyMessage, ReplyHeader("MSG_TYPE\x01reply\x02"), []byte("to whom"))
		if cmd.Code != 1 || string(cmd.Remark) != "reply message properties[REPLY_TO_CLIENT] is null" {
			t.Errorf("%s: %d %s", mode, cmd.Code, cmd.Remark)
		}
		if stored := replier.Drain("DefaultCluster_REPLY_TOPIC", 0, 0, 3); !slices.Equal(stored,
			[]string{"the reply", "to absent", "to whom"}) {
			t.Errorf("%s: stored %q", mode, stored)
		}
		// The properties that Apache RocketMQ 5.5.0 stores for the same input.
		for i, c := range [][2]string{
			{"MSG_TYPE=reply|REPLY_TO_CLIENT=gone|", "MSG_REGION=DefaultRegion|MSG_TYPE=reply|REPLY_TO_CLIENT=gone|TRACE_ON=true|"},
			{"MSG_TYPE=reply|REPLY_TO_CLIENT=gone|UNIQ_KEY=FD00|CORRELATION_ID=c|",
				"MSG_REGION=DefaultRegion|UNIQ_KEY=FD00|CORRELATION_ID=c|MSG_TYPE=reply|REPLY_TO_CLIENT=gone|TRACE_ON=true|"},
			{"MSG_TYPE=reply|REPLY_TO_CLIENT=absent|A=1|A=2|MSG_REGION=x|CLUSTER=y|TRACE_ON=false|POP_CK=z|",
				"MSG_REGION=DefaultRegion|CLUSTER=y|MSG_TYPE=reply|POP_CK=z|A=2|REPLY_TO_CLIENT=absent|TRACE_ON=true|"},
			{"", "MSG_REGION=DefaultRegion|TRACE_ON=true|"},
		} {
			sent := strings.NewReplacer("=", "\x01", "|", "\x02").Replace(c[0])
			replier.Call(wire.RequestSendReplyMessage, ReplyHeader(sent), []byte("like"))
			replier.Drain("DefaultCluster_REPLY_TOPIC", 0, int64(3+i), 1)
			cmd := replier.Pull(PullHeader("DefaultCluster_REPLY_TOPIC", 0, int64(3+i), "*"))
			if got := Plain(Records(t, cmd.Body)[0].Properties); got != c[1] {
				t.Errorf("%s: stored %s, want %s", mode, got, c[1])
			}
		}
		if failed := b.Stats().RepliesFailed; failed != 6 {
			t.Errorf("%s: %d failed", mode, failed)
		}
	}
}

func TestAdminRequestsNeedOnlyTheFieldsThatTheyUse(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.UpdateGroup(`{"groupName":"G"}`)
	const reset, noTime = wire.RequestInvokeBrokerToResetOffset, "1 request header field timestamp is missing"
	for _, c := range []struct {
		code         wire.RequestCode
		fields, want string
	}{
		{wire.RequestUpdateAndCreateTopic, `"topic":"T","readQueueNums":"1","writeQueueNums":"1","perm":"6"`, "0 "},
		{reset, `"topic":"T","group":"G","queueId":"0","offset":"0"`, "0 "},
		{reset, `"topic":"T","group":"G","offset":"0"`, noTime},
		{reset, `"topic":"T","group":"G","queueId":"0","timestamp":""`, noTime},
	} {
		client := b.Connect()
		client.Write(tenantRequest{code: c.code, fields: c.fields}.frame())
		response := client.Receive()
		testutil.Equal(t, "the response to "+c.fields, fmt.Sprintf("%d %s", response.Code, response.Remark), c.want)
	}
	config := b.Admin.ExpectReply(0, wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: "T"}, "")
	testutil.Contains(t, "the topic", string(config.Body), wire.TopicFilterSingleTag)
}

// Every member is notified of every change. In a thorough run, that makes 1,000,000 notifications
// when the members join, and as many when they leave, which is far more than a loop's mailbox
// holds. A quick run only shows that the notifications are written.
func TestMembersThatJoinAndLeaveTogetherCloseNoConnection(t *testing.T) {
	const groups = 50
	members := testutil.Rounds(10, 200)
	var consumers []string
	for i := range groups {
		consumers = append(consumers, fmt.Sprintf(`{"groupName":"g%d","consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING"}`, i))
	}
	Shapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, With(settings...))
		clients := make([]*Client, members)
		for i := range clients {
			clients[i] = Dial(t, b.Addr, wire.EncodingJSON)
		}
		for i, c := range clients {
			beat := fmt.Appendf(nil, `{"clientID":"c%d","consumerDataSet":[%s]}`, i, strings.Join(consumers, ","))
			c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestHeartBeat, 1, 0, wire.LanguageJava, wire.Version, nil, beat))
		}
		testutil.Eventually(t, "all members to join", func() bool { return b.Stats().ClientConnections == members })
		for i, c := range clients {
			// A notification may follow the response, if another member's change has queued it.
			notified := map[string]bool{}
			for isAnswered := false; !isAnswered || len(notified) < groups; {
				cmd, err := c.ReadCommand(20 * time.Second)
				if err != nil {
					t.Fatalf("member %d was notified for %d of %d groups, and got its response: %v; then: %v",
						i, len(notified), groups, isAnswered, err)
				}
				if cmd.IsResponse() {
					isAnswered = true
					continue
				}
				group, _ := cmd.GetExt("consumerGroup")
				notified[string(group)] = true
			}
		}

		for _, c := range clients[1:] {
			c.Close()
		}
		testutil.Eventually(t, "all members but the first to leave", func() bool { return b.Stats().ClientConnections == 1 })
		// The first member has had a notification for each group, which must not suppress the next.
		if _, err := clients[0].ReadCommand(20 * time.Second); err != nil {
			t.Fatalf("the remaining member should be notified again, but its read ended with: %v", err)
		}
		testutil.Equal(t, "responses that a full mailbox has dropped", b.Stats().Network.MailDropped, 0)
	})
}

// A send is acknowledged before its queue has a file. A tool that asks next must count the message,
// unless the disk has stalled.
func TestStatisticsCountAMessageThatWasJustAcknowledged(t *testing.T) {
	for _, request := range []struct {
		code   wire.RequestCode
		header func(topic string) any
		field  string
	}{
		{wire.RequestGetTopicStatsInfo, func(topic string) any { return wire.TopicRequestHeader{Topic: topic} }, "maxOffset"},
		{wire.RequestGetConsumeStats, func(topic string) any {
			return wire.GetConsumeStatsRequestHeader{ConsumerGroup: "G", Topic: topic}
		}, "brokerOffset"},
		{wire.RequestGetBrokerConsumeStats, func(topic string) any {
			return wire.GetBrokerConsumeStatsRequestHeader{IsOrder: topic == "Idle"} // IsOrder leaves T out
		}, "brokerOffset"},
	} {
		InVirtualTime(t, func(t *testing.T) {
			fsys := faultfs.New()
			// A checkpoint would wait for the mutex of the stalled queue, which stops virtual time.
			b := Start(t, OnDiskAt(fsys, "store"), With("flushIntervalConsumeQueue=60000"))
			c := Dial(t, b.Addr, wire.EncodingBinary)
			c.CreateTopic("T", 1)
			b.UpdateTopic(wire.TopicConfig{TopicName: "Idle", ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6, Order: true}, "")
			c.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"G"}`)
			for _, topic := range []string{"T", "Idle"} {
				c.MustCall(wire.RequestUpdateConsumerOffset, wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: topic}, "")
			}
			expect := func(topic string, end int, wait time.Duration) {
				t.Helper()
				began := time.Now()
				body := c.MustCall(request.code, request.header(topic), "").Body
				testutil.Contains(t, "the statistics of "+topic, string(body), fmt.Sprintf(`"%s":%d`, request.field, end))
				testutil.Equal(t, "the wait for "+topic, time.Since(began).Round(100*time.Millisecond), wait)
			}
			gate := NewGate(t)
			fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "*/consumequeue/T/0/*", Gate: gate})
			c.MustSend(SendHeader("T", 0, ""), []byte("x"))

			expect("Idle", 0, 0)
			expect("T", 0, time.Second)
			time.AfterFunc(300*time.Millisecond, gate.Open)
			expect("T", 1, 300*time.Millisecond)
		})
	}
}
