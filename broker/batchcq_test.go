package broker

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

const batchCQ = "+queue.type=BatchCQ"

func (c *testClient) createWith(topic, attributes string) {
	c.t.Helper()
	c.expectReply(0, wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: topic, DefaultTopic: "TBW102",
		ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6, TopicFilterType: "SINGLE_TAG", Attributes: &attributes}, "")
}

// sendBatch sends the words of bodies as one batch. Each is its own id, tag and key.
func (c *testClient) sendBatch(topic, properties, bodies string) *wire.Command {
	c.t.Helper()
	var body []byte
	for word := range strings.FieldsSeq(bodies) {
		body = message.AppendBatchElement(body, 0, []byte(word), encodeProperties(object{"UNIQ_KEY": word, "TAGS": word, "KEYS": word}))
	}
	h := sendHeader(topic, 0, properties)
	h.Batch = true
	return c.send(h, body)
}

// expectRecords pulls and compares the next offset and each record's offset and message count.
func (c *testClient) expectRecords(h *wire.PullMessageHeader, want string) {
	c.t.Helper()
	cmd := c.pull(h)
	got := fmt.Sprint(cmd.Code, " to ", field(cmd, "nextBeginOffset"), ":")
	for _, v := range records(c.t, cmd.Body) {
		got += fmt.Sprintf(" %d+%d", v.QueueOffset, v.Count())
	}
	if got != want {
		c.t.Errorf("pull of %s at %d: got %q, want %q", h.Subscription, h.QueueOffset, got, want)
	}
}

const batchID = "UNIQ_KEY\x01B\x02"

func TestBatchTopic(t *testing.T) {
	writeModes(t, func(t *testing.T, settings ...string) {
		dir := t.TempDir()
		settings = append(settings, "mappedFileSizeCommitLog=4194304", "mapperFileSizeBatchConsumeQueue=92", "enablePropertyFilter=true")
		b := Start(t, InDir(dir), With(settings...))
		c := dial(t, b.addr, wire.EncodingBinary)
		c.createWith("T", batchCQ)
		c.sendBatch("T", batchID, "a b c")
		c.sendBatch("T", "", "d e") // without an id, they are ordinary records
		c.sendBatch("T", batchID+"TAGS\x01x\x02", "f g")
		c.sendBatch("T", batchID, strings.Repeat("z ", message.BatchCountMax))
		expectRemark(t, c.sendBatch("T", batchID, strings.Repeat("z ", message.BatchCountMax+1)), wire.ResponseMessageIllegal, "32767")
		torn := sendHeader("T", 0, batchID)
		torn.Batch = true
		expectRemark(t, c.send(torn, []byte("no batch")), wire.ResponseMessageIllegal, "cannot be read")
		c.sendBatch("T", batchID, "h")
		for run := range 3 { // from memory, resumed and imported
			b.settle()
			c.expectRecords(pullHeader("T", 0, 1, "*"), "0 to 7: 0+3 3+1 4+1 5+2")
			c.expectRecords(pullHeader("T", 0, 0, "e"), "0 to 7: 0+3 4+1")
			c.expectRecords(pullHeader("T", 0, 8, "*"), "0 to 32774: 7+32767")
			c.expectRecords(pullHeader("T", 0, 32774, "h"), "0 to 32775: 32774+1")
			h := sqlPull(pullHeader("T", 0, 0, "TAGS IN ('b', 'c', 'g', 'z')"))
			h.MaxMsgNums = 4
			c.expectRecords(h, "0 to 7: 1+1 2+1 6+1")
			h.QueueOffset = 100
			c.expectRecords(h, "0 to 104: 100+1 101+1 102+1 103+1")
			b.stop()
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
			c = dial(t, b.addr, wire.EncodingBinary)
		}
		if got := b.topics.Find("T").Config().Attributes["queue.type"]; got != "BatchCQ" {
			t.Errorf("the restored topic has queue.type %q", got)
		}
		back := &wire.ConsumerSendMsgBackRequestHeader{Group: "g", Offset: b.offsetOf("T", 0, 0)}
		expectRemark(t, c.call(wire.RequestConsumerSendMsgBack, back, nil), wire.ResponseSystemError, "batch record")

		c.expectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
		c.createTopic("T", 1)
		c.sendBatch("T", batchID, "a b")
		b.settle()
		c.expectRecords(pullHeader("T", 0, 0, "*"), "0 to 2: 0+1 1+1")
		b.stop()
		if left, _ := filepath.Glob(filepath.Join(dir, "batchconsumequeue/*")); len(left) > 0 {
			t.Errorf("left after the deletion: %v", left)
		}
	})
}

// Each message of a batch is popped, filtered, acknowledged and retried by itself.
func TestBatchTopicPop(t *testing.T) {
	b := Start(t, WithGRPC())
	c := b.admin
	c.createWith("T", batchCQ)
	c.sendBatch("T", batchID+"TAGS\x01x\x02", "a b c d")
	b.settle()
	h := popHeader("g", "T", 20_000)
	h.MaxMsgNums = 2
	list := c.expectPop(h, "a b c d")
	c.expectReply(0, wire.RequestAckMessage, &list[0].ack, "")
	c.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(list[2].ack, 1), "")
	c.expectPop(h, "c'")

	h = popHeader("tagged", "T", 20_000)
	h.ExpType, h.Exp = "TAG", "b||d"
	c.expectPop(h, "b d")
	b.offsets.Commit(account.None, []byte("other"), []byte("T"), 0, 1)
	if got := b.dialGRPC("c").receive(receiveOf("T", "other"), 3); string(got[0].Body) != "b" || got[2].SystemProperties.MessageId != "d" {
		t.Errorf("over gRPC: %v", got)
	}
}

// Reading the record exhausts the work of one pop, so the later ones must not read it again.
func TestLargeBatchIsReadOnce(t *testing.T) {
	t.Parallel()
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=8388608"))
	c := dial(t, b.addr, wire.EncodingJSON)
	h := sendHeader("T", 0, batchID)
	h.Batch = true
	for _, letter := range []string{"a", "b"} { // a new topic does not inherit the record
		c.createWith("T", batchCQ)
		var body []byte
		for i := range message.BatchCountMax {
			body = message.AppendBatchElement(body, 0, fmt.Appendf(nil, "%s%0105d", letter, i), nil)
		}
		c.mustSend(h, body)
		b.settle()
		pop, n := popHeader("g", "T", 0), 0
		for range 4 {
			for _, p := range c.parsePop(pop, c.call(wire.RequestPopMessage, pop, nil)) {
				if want := fmt.Sprintf("%s%0105d", letter, n); p.text != want {
					t.Fatalf("got %s, want %s", p.text, want)
				}
				n++
			}
		}
		if n <= 3*int(pop.MaxMsgNums) {
			t.Errorf("four pops have got %d messages", n)
		}
		c.expectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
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
		"maxIndexNum=1000", "mapperFileSizeBatchConsumeQueue=920")).stop()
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
	c := dial(t, b.addr, wire.EncodingBinary)
	c.createWith("T", batchCQ)
	for _, bodies := range []string{"a b", "c d", "e f", "g"} {
		c.sendBatch("T", batchID, bodies)
	}
	b.settle()
	lost, _ := b.store.Queue("T", 0).UnitAt(3)
	b.stop()
	edit(t, sysio.OS{}, filepath.Join(dir, "commitlog/00000000000000000000"), int64(lost.Phy)+100, 1, func(b []byte) { b[0]++ })
	_ = os.RemoveAll(filepath.Join(dir, "batchconsumequeue"))
	for range 3 { // rebuilt, then imported
		_ = os.Remove(filepath.Join(dir, "peregrine.state"))
		b = Start(t, InDir(dir), With("mappedFileSizeCommitLog=262144"))
		c = dial(t, b.addr, wire.EncodingBinary)
		c.expectRecords(pullHeader("T", 0, 0, "*"), "0 to 7: 0+2 4+2 6+1")
		b.stop()
	}
}
