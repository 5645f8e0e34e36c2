package broker_test

import (
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/stats"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// Delayed, transactional and retried messages are counted as in Apache RocketMQ 5.5.0: each record
// for the topic it is stored in, and the totals without system topics.
func TestTrafficIsCountedByStoredTopic(t *testing.T) {
	b := Start(t, With("messageDelayLevel=1s 2h"), With(QuickChecks...))
	c := Transactional{Client: Dial(t, b.Addr, wire.EncodingJSON)}
	for _, topic := range []string{"Plain", "Soon", "Later", "Open", "Done", "Undone"} {
		c.CreateTopic(topic, 1)
	}
	value := func(kind stats.Kind, key string) int64 {
		if item := b.Parts().Stats.Find(kind, key); item != nil {
			return item.Value()
		}
		return 0
	}
	c.MustSend(SendHeader("Plain", 0, ""), []byte("0"))
	c.MustSend(SendHeader("Plain", 0, ""), []byte("1"))
	c.MustSend(SendHeader("Soon", 0, "DELAY\x011\x02"), []byte("soon"))
	c.MustSend(SendHeader("Later", 0, "DELAY\x012\x02"), []byte("later"))
	c.Begin("Open", 0, "open", "CHECK_IMMUNITY_TIME_IN_SECONDS\x013600\x02")
	c.End(c.Begin("Done", 0, "done", ""), message.SysFlagTransactionCommit)
	c.End(c.Begin("Undone", 0, "undone", ""), message.SysFlagTransactionRollback)
	back := func(v message.View, level int32) {
		t.Helper()
		h := wire.ConsumerSendMsgBackRequestHeader{Offset: int64(v.PhyOffset), Group: "G", OriginTopic: "Plain", DelayLevel: level}
		if cmd := c.Call(wire.RequestConsumerSendMsgBack, &h, nil); cmd.Code != 0 {
			t.Fatalf("code %d %s", cmd.Code, cmd.Remark)
		}
	}
	back(c.At("Plain", 0, 0), 1)
	back(c.At("Plain", 0, 1), -1)
	back(c.First("%RETRY%G", 0), 1)
	c.First("Soon", 0)
	c.First("Done", 0)
	c.At("%RETRY%G", 0, 1)
	testutil.Eventually(t, "an op message", func() bool { return value(stats.TopicPutNums, "RMQ_SYS_TRANS_OP_HALF_TOPIC") > 0 })
	if cmd := c.Call(wire.RequestSendReplyMessage, ReplyHeader("REPLY_TO_CLIENT\x01absent\x02"), []byte("r")); cmd.Code != 1 {
		t.Fatalf("reply to absent: %d %s", cmd.Code, cmd.Remark)
	}
	for topic, want := range map[string]int64{"Plain": 2, "Soon": 1, "Later": 0, "Open": 0, "Done": 1, "Undone": 0,
		"%RETRY%G": 2, "%DLQ%G": 0,
		message.ScheduleTopic: 4, "DefaultCluster_REPLY_TOPIC": 1} {
		if got := value(stats.TopicPutNums, topic); got != want {
			t.Errorf("%s: %d, want %d", topic, got, want)
		}
		if size := value(stats.TopicPutSize, topic); size > 0 != (want > 0) {
			t.Errorf("%s: %d bytes", topic, size)
		}
	}
	if got := value(stats.TopicPutNums, "RMQ_SYS_TRANS_HALF_TOPIC"); got < 3 { // check rounds add copies of the open one
		t.Errorf("halves: %d", got)
	}
	if got := value(stats.SendBackNums, "Plain@G"); got != 3 {
		t.Errorf("sent back: %d, want 3", got)
	}
	// Plain, Soon, Done and two retries. The reply topic is a system topic.
	if got := b.Parts().Stats.Item(stats.UserPutNums, []byte("DefaultCluster")).Value(); got != 6 {
		t.Errorf("messages of users: %d, want 6", got)
	}
	if all, users := b.Parts().Stats.Item(stats.BrokerPutNums, []byte("DefaultCluster")).Value(),
		b.Parts().Stats.Item(stats.UserPutNums, []byte("DefaultCluster")).Value(); all < users+2+3+1 {
		t.Errorf("all messages: %d, those of users %d", all, users)
	}
	info := string(c.Call(wire.RequestGetBrokerRuntimeInfo, nil, nil).Body)
	if !strings.Contains(info, `"msgPutTotalTodayNow":"6"`) {
		t.Errorf("brokerStatus says: %s", info)
	}
}
