package processor

import (
	"bytes"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

func (b *fixture) Await(message.PhyOffset) error { return nil }

// Send implements Producer and records the message in sent.
func (b *fixture) Send(m *store.Message, wait bool) error {
	if b.sendErr != nil {
		return b.sendErr
	}
	m.Queue = b.deps.Store.Queue(string(m.Topic), m.QueueID).Sequence()
	batch := []store.Message{*m}
	b.deps.Store.Append(batch)
	b.sent = append(b.sent, batch[0])
	return batch[0].Err
}

func (b *fixture) Append(batch []store.Message) (message.PhyOffset, error) {
	return b.deps.Store.Append(batch), nil
}
func (b *fixture) Durable(message.PhyOffset) error { return nil }

// stored appends a message for a consumer to send back and returns its log offset.
func (b *fixture) stored(topic string, reconsumeTimes int32, properties string) string {
	b.t.Helper()
	text := strings.NewReplacer("=", "\x01", "|", "\x02").Replace(properties)
	batch := []store.Message{{Record: message.Record{Topic: []byte(topic), QueueID: 1, Body: []byte("body"),
		BodyCRC: message.BodyCRC([]byte("body")), Flag: 7,
		ReconsumeTimes: reconsumeTimes, BornTimestamp: 5, BornHost: message.Host{IPLen: 4, Port: 1},
		StoreHost: message.Host{IPLen: 4, Port: 2}, Properties: []byte(text),
		SysFlag: message.SysFlagTransactionCommit, PreparedTransactionOffset: 3}, Queue: b.deps.Store.Queue(topic, 1).Sequence()}}
	b.deps.Store.Append(batch)
	testutil.Must(b.t, batch[0].Err)
	testutil.Must(b.t, b.deps.Store.Queue(topic, 1).AppendUnits(batch[0].QueueOffset,
		[]store.Unit{{Phy: batch[0].PhyOffset, Size: int32(batch[0].Size())}}))
	return strconv.FormatInt(int64(batch[0].PhyOffset), 10)
}

func (b *fixture) lastSent() (m store.Message, properties string) {
	b.t.Helper()
	m = b.sent[len(b.sent)-1]
	return m, strings.NewReplacer("\x01", "=", "\x02", "|").Replace(string(m.Properties))
}

// CONSUMER_SEND_MSG_BACK chooses the delay level and topic from the retry count.
func TestSentBackGoesToTheRetryTopicOrTheDeadLetters(t *testing.T) {
	b := newFixture(t)
	for _, c := range []struct {
		name           string
		version        int32
		reconsumeTimes int32
		level          string
		max            string // maxReconsumeTimes, empty: none
		topic, props   string
	}{
		{"first", 513, 0, "0", "16", message.ScheduleTopic + " 2", "DELAY=3|REAL_TOPIC=%RETRY%G|"},
		{"third", 513, 2, "0", "16", message.ScheduleTopic + " 4", "DELAY=5|"},
		{"given level", 513, 2, "7", "16", message.ScheduleTopic + " 6", "DELAY=7|"},
		{"level beyond the table", 513, 2, "77", "16", message.ScheduleTopic + " 17", "DELAY=18|"},
		{"last", 513, 15, "0", "16", message.ScheduleTopic + " 17", "DELAY=18|"},
		{"used up", 513, 16, "0", "16", "%DLQ%G 0", "DELAY=0|"},
		{"used up although a level is given", 513, 2, "2", "2", "%DLQ%G 0", "DELAY=0|"},
		{"negative level", 513, 0, "-1", "16", "%DLQ%G 0", "DELAY=0|"},
		{"the group's limit", 513, 16, "0", "", "%DLQ%G 0", "DELAY=0|"},
		{"an old client's limit is ignored", 120, 3, "0", "2", message.ScheduleTopic + " 5", "DELAY=6|"},
		{"unlimited", 513, 100, "0", "2147483647", message.ScheduleTopic + " 17", "DELAY=18|"},
	} {
		position := b.stored("T", c.reconsumeTimes, "UNIQ_KEY=U|TAGS=a|WAIT=true|")
		ext := []string{"offset", position, "group", "G", "delayLevel", c.level, "originMsgId", "U", "originTopic",
			"T", "unitMode", "false"}
		if c.max != "" {
			ext = append(ext, "maxReconsumeTimes", c.max)
		}
		before := len(b.sent)
		b.version = c.version
		b.expect(c.name, b.call(36, "", ext...), 0, "", "")
		if len(b.sent) != before+1 {
			t.Fatalf("%s: %d records", c.name, len(b.sent)-before)
		}
		m, text := b.lastSent()
		if got := string(m.Topic) + " " + strconv.Itoa(int(m.QueueID)); got != c.topic {
			t.Errorf("%s: in %s, want %s", c.name, got, c.topic)
		}
		// store host 0.0.0.0:2
		for _, part := range append(strings.SplitAfter(c.props, "|"),
			"RETRY_TOPIC=T|", "WAIT=false|", "UNIQ_KEY=U|", "TAGS=a|", "ORIGIN_MESSAGE_ID=0000000000000002") {
			if !strings.Contains(text, part) {
				t.Errorf("%s: %s lacks %s", c.name, text, part)
			}
		}
		testutil.Equal(t, c.name+": reconsume times", m.ReconsumeTimes, c.reconsumeTimes+1)
		testutil.Equal(t, c.name+": born timestamp", m.BornTimestamp, 5)
		testutil.Equal(t, c.name+": flag", m.Flag, 7)
		testutil.Equal(t, c.name+": prepared transaction offset", m.PreparedTransactionOffset, 0)
		testutil.Equal(t, c.name+": system flag", m.SysFlag, message.SysFlagTransactionCommit)
	}
	for name, queues := range map[string]int32{"%RETRY%G": 1, "%DLQ%G": 1} {
		if topic := b.deps.Topics.Find(name); topic == nil || topic.Config().Perm != 6 || topic.Config().WriteQueueNums != queues ||
			topic.Config().ReadQueueNums != queues {
			t.Errorf("%s: %+v", name, topic)
		}
	}
	if b.deps.Retries.SentBack.Load() != 11 || b.deps.Retries.DeadLetters.Load() != 4 {
		t.Errorf("%d sent back, %d dead", b.deps.Retries.SentBack.Load(), b.deps.Retries.DeadLetters.Load())
	}
}

// The first topic and the first id stay through all retries.
func TestSentBackAgainKeepsItsOrigin(t *testing.T) {
	b := newFixture(t)
	position := b.stored("%RETRY%G", 1, "RETRY_TOPIC=T|ORIGIN_MESSAGE_ID=FIRST|DELAY=3|REAL_TOPIC=%RETRY%G|REAL_QID=0|WAIT=false|")
	b.expect("again", b.call(36, "", "offset", position, "group", "G", "delayLevel", "0", "originTopic", "T"), 0, "", "")
	if _, text := b.lastSent(); text != "ORIGIN_MESSAGE_ID=FIRST|RETRY_TOPIC=T|DELAY=4|WAIT=false|REAL_TOPIC=%RETRY%G|REAL_QID=0|" {
		t.Error(text)
	}
}

func TestSendBackErrorsMatchApache(t *testing.T) {
	b := newFixture(t)
	position := b.stored("T", 0, "")
	call := func(group string) wire.Reply {
		return b.call(36, "", "offset", position, "group", group, "delayLevel", "0")
	}
	if r := b.call(36, "", "group", "G"); r.Code != wire.ResponseSystemError || !strings.Contains(r.Remark, "offset") {
		t.Errorf("no header: %d %q", r.Code, r.Remark)
	}
	b.expect("missing message", b.call(36, "", "offset", "999999", "group", "G", "delayLevel", "0"), wire.ResponseSystemError,
		"look message by offset failed, 999999", "")
	b.expect("illegal group", call("no good"), wire.ResponseSubscriptionGroupNotExist, "subscription group not exist, no good "+"See", "")

	config := *b.deps.Groups.LookupOrCreate(account.None, "NoRetry").Config()
	config.RetryQueueNums = 0
	if r := b.deps.Groups.Update(account.None, config); r != nil {
		t.Fatal(r)
	}
	b.expect("a group without retry queues", call("NoRetry"), 0, "", "")
	b.expect("first", call("G"), 0, "", "")
	if r := b.deps.Topics.UpdateOrCreate(account.None, wire.TopicConfig{TopicName: "%RETRY%G", ReadQueueNums: 1, WriteQueueNums: 1,
		Perm: 4, TopicFilterType: wire.TopicFilterSingleTag}); r != nil {
		t.Fatal(r)
	}
	b.expect("read-only retry topic", call("G"), wire.ResponseNoPermission, "the topic[%RETRY%G] sending message is forbidden", "")
	b.deps.Config.Get().BrokerPermission = 4
	b.expect("read-only broker", call("H"), wire.ResponseNoPermission, "the broker[127.0.0.1] sending message is forbidden", "")
	b.deps.Config.Get().BrokerPermission = 6
	b.sendErr = wire.NewError(wire.ResponseServiceNotAvailable, "disk full")
	b.expect("a full disk", call("H"), wire.ResponseSystemError, "disk full", "")
	if len(b.sent) != 1 {
		t.Errorf("%d records", len(b.sent))
	}
}

// Sent-back records match those of Apache RocketMQ 5.5.0: the record at ORIGIN_MESSAGE_ID becomes
// the scheduled one, and the delivered copy becomes the dead letter.
func TestSentBackRecordsMatchApache(t *testing.T) {
	b := newFixture(t)
	s := &service{Deps: b.deps}
	byPosition := map[message.PhyOffset]message.View{}
	var order []message.View
	testutil.WalkArchive(t, filepath.Join("..", "..", "..", "..", "store", "testdata", "clean-5.5.0.tar.gz"),
		func(path string, content []byte) error {
			for log := content; strings.Contains(path, "/commitlog/") && len(log) > 0; {
				var v message.View
				if message.ParseView(log, &v) != nil {
					break
				}
				byPosition[v.PhyOffset] = v
				order = append(order, v)
				log = log[v.Size:]
			}
			return nil
		})
	compare := func(m store.Message, want *message.View) {
		t.Helper()
		x := want.Record()
		m.StoreHost, x.StoreHost = want.StoreHost, want.StoreHost
		one, other := make([]byte, m.Size()), make([]byte, x.Size())
		m.EncodeTo(one)
		x.EncodeTo(other)
		if !bytes.Equal(one, other) {
			t.Errorf("got  %q\nwant %q", one, other)
		}
	}
	retries, _ := s.Topics.CreateRetryTopic(account.ID{}, "GRetry", 1, false, false)
	deadLetters, _ := s.Topics.CreateDeadLetterTopic(account.ID{}, "GRetry")
	scheduled, dead := 0, 0
	for i := range order {
		v := &order[i]
		origin, _ := message.GetProperty(v.Properties, message.PropertyOriginMessageID)
		if origin == nil {
			continue
		}
		switch topic := string(v.Topic); {
		case topic == message.ScheduleTopic:
			_, phy, err := message.ParseOffsetMsgID(origin)
			testutil.Must(t, err)
			was := byPosition[phy]
			level, _ := message.GetProperty(v.Properties, message.PropertyDelay)
			n, _ := message.ParseInt32(level)
			compare(s.retryOf(&was, retries, 0, n), v)
			scheduled++
		case strings.HasPrefix(topic, "%DLQ%"):
			for j := range order[:i] {
				if string(order[j].Topic) == "%RETRY%GRetry" && bytes.Equal(order[j].Body, v.Body) {
					compare(s.retryOf(&order[j], deadLetters, 0, 0), v)
					dead++
				}
			}
		}
	}
	if scheduled != 6 || dead != 4 {
		t.Errorf("%d scheduled, %d dead", scheduled, dead)
	}
}

func TestAllDelayOffsets(t *testing.T) {
	b := newFixture(t)
	b.expect("45", b.call(45, ""), 0, "", `"offsetTable":{}`)
}
