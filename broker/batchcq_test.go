package broker_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

const batchCQ = "+queue.type=BatchCQ"

// sendBatch sends the words of bodies as one batch. Each is its own id, tag and key.
func sendBatch(c *Client, topic, properties, bodies string) *wire.Command {
	c.T.Helper()
	var body []byte
	for word := range strings.FieldsSeq(bodies) {
		body = message.AppendBatchElement(body, 0, []byte(word), EncodeProperties(Object{"UNIQ_KEY": word, "TAGS": word, "KEYS": word}))
	}
	h := SendHeader(topic, 0, properties)
	h.Batch = true
	return c.Send(h, body)
}

// expectRecords pulls and compares the next offset and each record's offset and message count.
func expectRecords(c *Client, h *wire.PullMessageHeader, want string) {
	c.T.Helper()
	cmd := c.Pull(h)
	got := fmt.Sprint(cmd.Code, " to ", field(cmd, "nextBeginOffset"), ":")
	for _, v := range Records(c.T, cmd.Body) {
		got += fmt.Sprintf(" %d+%d", v.QueueOffset, v.Count())
	}
	if got != want {
		c.T.Errorf("pull of %s at %d: got %q, want %q", h.Subscription, h.QueueOffset, got, want)
	}
}

const batchID = "UNIQ_KEY\x01B\x02"

// A client would drop the messages of the other member from a whole batch record.
func TestBatchIsTakenApartForMembersWithDifferentFilters(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := b.Connect()
	c.CreateWith("T", batchCQ)
	sendBatch(c, "T", batchID, "a b a b")
	b.Settle()
	for tag, member := range map[string]*Client{"a": c, "b": b.Connect()} {
		member.Request(wire.RequestHeartBeat, fmt.Appendf(nil, `{"clientID":%q,"consumerDataSet":[{"groupName":"G","subscriptionDataSet":[`+
			`{"topic":"T","subString":%[1]q,"tagsSet":[%[1]q]},{"topic":"%%RETRY%%G","subString":"*"}]}]}`, tag))
	}
	expectRecords(c, &wire.PullMessageHeader{ConsumerGroup: []byte("G"), Topic: []byte("T"), MaxMsgNums: 32}, "0 to 4: 0+1 2+1")
	testutil.Equal(t, "the copies", b.Connect().Drain("%RETRY%G_T", 0, 0, 2), []string{"b", "b"})
}

func TestBatchTopic(t *testing.T) {
	WriteModes(t, func(t *testing.T, settings ...string) {
		dir := t.TempDir()
		settings = append(settings, "mappedFileSizeCommitLog=4194304", "mapperFileSizeBatchConsumeQueue=92", "enablePropertyFilter=true")
		b := Start(t, InDir(dir), With(settings...))
		c := Dial(t, b.Addr, wire.EncodingBinary)
		c.CreateWith("T", batchCQ)
		sendBatch(c, "T", batchID, "a b c")
		sendBatch(c, "T", "", "d e") // without an id, they are ordinary records
		sendBatch(c, "T", batchID+"TAGS\x01x\x02", "f g")
		sendBatch(c, "T", batchID, strings.Repeat("z ", message.BatchCountMax))
		ExpectRemark(t, sendBatch(c, "T", batchID, strings.Repeat("z ", message.BatchCountMax+1)), wire.ResponseMessageIllegal, "32767")
		torn := SendHeader("T", 0, batchID)
		torn.Batch = true
		ExpectRemark(t, c.Send(torn, []byte("no batch")), wire.ResponseMessageIllegal, "cannot be read")
		sendBatch(c, "T", batchID, "h")
		for run := range 3 { // from memory, resumed and imported
			b.Settle()
			expectRecords(c, PullHeader("T", 0, 1, "*"), "0 to 7: 0+3 3+1 4+1 5+2")
			expectRecords(c, PullHeader("T", 0, 0, "e"), "0 to 7: 0+3 4+1")
			expectRecords(c, PullHeader("T", 0, 8, "*"), "0 to 32774: 7+32767")
			expectRecords(c, PullHeader("T", 0, 32774, "h"), "0 to 32775: 32774+1")
			h := SQLPull(PullHeader("T", 0, 0, "TAGS IN ('b', 'c', 'g', 'z')"))
			h.MaxMsgNums = 4
			expectRecords(c, h, "0 to 7: 1+1 2+1 6+1")
			h.QueueOffset = 100
			expectRecords(c, h, "0 to 104: 100+1 101+1 102+1 103+1")
			b.Shutdown()
			if _, err := os.Stat(filepath.Join(dir, "consumequeue/T/0")); err == nil {
				t.Error("Apache RocketMQ would refuse the directory")
			}
			if faults := verifyStore(t, dir, 1000, 20000); len(faults) > 0 {
				t.Error(faults)
			}
			if run == 1 {
				_ = os.Remove(filepath.Join(dir, "peregrine.state"))
				_ = os.Remove(filepath.Join(dir, "config/topics.json"))
				_ = os.Remove(filepath.Join(dir, "config/topics.json.bak"))
			}
			b = Start(t, InDir(dir), With(settings...))
			c = Dial(t, b.Addr, wire.EncodingBinary)
		}
		if got := b.Parts().Topics.Find("T").Config().Attributes["queue.type"]; got != "BatchCQ" {
			t.Errorf("the restored topic has queue.type %q", got)
		}
		back := &wire.ConsumerSendMsgBackRequestHeader{Group: "g", Offset: b.OffsetOf("T", 0, 0)}
		ExpectRemark(t, c.Call(wire.RequestConsumerSendMsgBack, back, nil), wire.ResponseSystemError, "batch record")

		c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
		c.CreateTopic("T", 1)
		sendBatch(c, "T", batchID, "a b")
		b.Settle()
		expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 2: 0+1 1+1")
		b.Shutdown()
		if left, _ := filepath.Glob(filepath.Join(dir, "batchconsumequeue/*")); len(left) > 0 {
			t.Errorf("left after the deletion: %v", left)
		}
	})
}

// Each message of a batch is popped, filtered, acknowledged and retried by itself.
func TestBatchTopicPop(t *testing.T) {
	b := Start(t, WithGRPC())
	c := b.Admin
	c.CreateWith("T", batchCQ)
	sendBatch(c, "T", batchID+"TAGS\x01x\x02", "a b c d")
	b.Settle()
	h := PopHeader("g", "T", 20_000)
	h.MaxMsgNums = 2
	list := c.ExpectPop(h, "a b c d")
	c.ExpectReply(0, wire.RequestAckMessage, &list[0].Ack, "")
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(list[2].Ack, 1), "")
	c.ExpectPop(h, "c'")

	h = PopHeader("tagged", "T", 20_000)
	h.ExpType, h.Exp = "TAG", "b||d"
	c.ExpectPop(h, "b d")
	b.Parts().Offsets.Commit(account.None, []byte("other"), []byte("T"), 0, 1)
	if got := b.DialGRPC("c").Receive(ReceiveOf("T", "other"), 3); string(got[0].Body) != "b" || got[2].SystemProperties.MessageId != "d" {
		t.Errorf("over gRPC: %v", got)
	}
}

// Reading the record exhausts the work of one pop, so the later ones must not read it again.
func TestLargeBatchIsReadOnce(t *testing.T) {
	t.Parallel()
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=8388608"))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	h := SendHeader("T", 0, batchID)
	h.Batch = true
	for _, letter := range []string{"a", "b"} { // a new topic does not inherit the record
		c.CreateWith("T", batchCQ)
		var body []byte
		for i := range message.BatchCountMax {
			body = message.AppendBatchElement(body, 0, fmt.Appendf(nil, "%s%0105d", letter, i), nil)
		}
		c.MustSend(h, body)
		b.Settle()
		pop, n := PopHeader("g", "T", 0), 0
		for range 4 {
			for _, p := range c.ParsePop(pop, c.Call(wire.RequestPopMessage, pop, nil)) {
				if want := fmt.Sprintf("%s%0105d", letter, n); p.Text != want {
					t.Fatalf("got %s, want %s", p.Text, want)
				}
				n++
			}
		}
		if n <= 3*int(pop.MaxMsgNums) {
			t.Errorf("four pops have got %d messages", n)
		}
		c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
	}
}

// The files that peregrine derives from Apache's log are Apache's.
func TestBatchQueueFilesAreRebuilt(t *testing.T) {
	dir := testutil.Unpack(t, "testdata/kinds/batchcq.tar.gz", t.TempDir())
	files, _ := filepath.Glob(filepath.Join(dir, "batchconsumequeue/*/*/*"))
	want := map[string][]byte{}
	for _, file := range files {
		want[file], _ = os.ReadFile(file)
	}
	if err := os.RemoveAll(filepath.Join(dir, "batchconsumequeue")); err != nil || len(files) != 4 {
		t.Fatal(files, err)
	}
	if len(verifyStore(t, dir, 200, 1000)) == 0 {
		t.Error("the missing queues are no fault")
	}
	Start(t, InDir(dir), With("mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000", "maxHashSlotNum=200",
		"maxIndexNum=1000", "mapperFileSizeBatchConsumeQueue=920")).Shutdown()
	for file, content := range want {
		if got, err := os.ReadFile(file); !bytes.Equal(got, content) {
			t.Errorf("%s differs (%v)", file, err)
		}
	}
}

// In Apache's files, a record also takes the offsets of lost ones before it.
func TestBatchTopicImportAfterLostRecord(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	b := Start(t, InDir(dir), With("mappedFileSizeCommitLog=262144"))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateWith("T", batchCQ)
	for _, bodies := range []string{"a b", "c d", "e f", "g"} {
		sendBatch(c, "T", batchID, bodies)
	}
	b.Settle()
	lost, _ := b.Store.Queue("T", 0).UnitAt(3)
	b.Shutdown()
	edit(t, sysio.OS{}, filepath.Join(dir, "commitlog/00000000000000000000"), int64(lost.Phy)+100, 1, func(b []byte) { b[0]++ })
	_ = os.RemoveAll(filepath.Join(dir, "batchconsumequeue"))
	for range 3 { // rebuilt, then imported
		_ = os.Remove(filepath.Join(dir, "peregrine.state"))
		b = Start(t, InDir(dir), With("mappedFileSizeCommitLog=262144"))
		c = Dial(t, b.Addr, wire.EncodingBinary)
		expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 7: 0+2 4+2 6+1")
		b.Shutdown()
	}
}
