package broker

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/light"
	"peregrine/wire"
)

var lightSettings = []string{"enableLmq=true", "enableMultiDispatch=true", "messageDelayLevel=1s"}

func toLight(names string) string { return "INNER_MULTI_DISPATCH\x01" + names + "\x02" }

const forgedOffsets = "INNER_MULTI_QUEUE_OFFSET\x017,7\x02"

func (c *testClient) sendLight(body, names string) {
	c.t.Helper()
	c.mustSend(sendHeader("T", 0, toLight(names)), []byte(body))
}

// expectLight pulls a light queue once everything is dispatched.
func (b *testBroker) expectLight(t *testing.T, c *testClient, name string, from int64, want string) {
	t.Helper()
	b.settle()
	expectPull(t, c.pull(pullHeader(name, 0, from, "*")), want)
}

func TestLightQueues(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b, c := Start(t, OnDisk(disk), WithLightQueues()).ConnectWithTopic()
	waiting := dial(t, b.addr, wire.EncodingBinary)
	woken := make(chan *wire.Command, 1)
	go func() { woken <- waiting.pull(heldPullHeader("%LMQ%b", 0, 0, "*")) }()
	testutil.Eventually(t, "the held pull", func() bool { return b.polls.Held() == 1 })
	runtime.GC() // the pull alone keeps the queue that wakes it

	c.sendLight("one", "%LMQ%a")
	c.mustSend(sendHeader("T", 0, toLight("%LMQ%a,%LMQ%b,%LMQ%a,")+forgedOffsets+"TAGS\x01x\x02"), []byte("two"))
	expectPull(t, <-woken, "code 0 next 1 two")
	b.expectLight(t, c, "%LMQ%a", 0, "code 0 next 2 one two")
	expectPull(t, c.pull(pullHeader("%LMQ%a", 0, 0, "x")), "code 0 next 2 two")
	if v := c.at("T", 0, 1); !strings.HasSuffix(string(v.Properties), toLight("%LMQ%a,%LMQ%b")+"INNER_MULTI_QUEUE_OFFSET\x011,0\x02") ||
		strings.Count(string(v.Properties), "INNER_MULTI") != 2 {
		t.Errorf("properties %q", v.Properties)
	}
	ask := func(code wire.RequestCode, header any, want string) {
		t.Helper()
		if got := field(c.expectReply(0, code, header, ""), "offset"); got != want {
			t.Errorf("request %d: offset %v, want %s", code, got, want)
		}
	}
	ask(wire.RequestGetMaxOffset, &wire.GetMaxOffsetRequestHeader{Topic: "%LMQ%a"}, "2")
	ask(wire.RequestGetMaxOffset, &wire.GetMaxOffsetRequestHeader{Topic: "%LMQ%unknown"}, "0")
	ask(wire.RequestSearchOffsetByTimestamp, &wire.SearchOffsetRequestHeader{Topic: "%LMQ%a", Timestamp: 1}, "0")
	ask(wire.RequestSearchOffsetByTimestamp, &wire.SearchOffsetRequestHeader{Topic: "%LMQ%a", Timestamp: 1 << 50}, "2")
	for _, name := range []string{"%LMQ%a", "%LMQ%b"} {
		c.expectReply(0, wire.RequestUpdateConsumerOffset,
			&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "%LMQ%g", Topic: name, CommitOffset: 1}, "")
	}
	c.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%b"}, "")
	c.sendLight("three", "%LMQ%b")
	topics, groups := b.topics.Count(), b.groups.Count()

	for _, lose := range []bool{false, true} {
		b.stop()
		if disk = disk.PowerCut(nil); lose {
			overwrite(t, disk, light.Dir("/data")+"/"+manifestOf(t, disk, light.Dir("/data")), []byte("garbage"))
		}
		b, c = Start(t, OnDisk(disk), WithLightQueues()).ConnectWithTopic()
		b.expectLight(t, c, "%LMQ%a", 0, "code 0 next 2 one two")
		b.expectLight(t, c, "%LMQ%b", 0, "code 0 next 1 three")
		ask(wire.RequestQueryConsumerOffset, &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "%LMQ%g", Topic: "%LMQ%a"}, "1")
		ask(wire.RequestQueryConsumerOffset, &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "%LMQ%g", Topic: "%LMQ%b"}, "0")
		if b.topics.Count() != topics || b.groups.Find("%LMQ%g") == nil || b.groups.Count() > groups+1 || b.light.Stats().Queues != 2 {
			t.Errorf("%d topics, %d groups, %+v", b.topics.Count(), b.groups.Count(), b.light.Stats())
		}
	}
}

func manifestOf(t *testing.T, disk sysio.FS, dir string) (name string) {
	entries, err := disk.ReadDir(dir)
	for _, e := range entries {
		if strings.HasPrefix(e.Name, "MANIFEST-") {
			name = e.Name
		}
	}
	if name == "" {
		t.Fatal("no manifest: ", err)
	}
	return name
}

func TestLightQueuesRejectBadSends(t *testing.T) {
	t.Parallel()
	b, c := Start(t, With("enableLmqQuota=true", "maxLmqConsumeQueueNum=2"), WithLightQueues()).ConnectWithTopic()
	c.createWith("Batched", "+queue.type=BatchCQ")
	var many []string
	for i := range light.QueuesPerMessageMax + 1 {
		many = append(many, fmt.Sprint("%LMQ%", i))
	}
	for names, remark := range map[string]string{"%LMQ%a,b": "not a light", "%LMQ%": "not a light", "%LMQ%a/b": "not a light",
		"%LMQ%a@b": "not a light", "%LMQ%" + strings.Repeat("x", 251): "not a light", strings.Join(many, ","): "more than 1024"} {
		expectRemark(t, c.send(sendHeader("T", 0, toLight(names)), []byte("x")), wire.ResponseMessageIllegal, remark)
	}
	expectRemark(t, c.send(sendHeader("T", 0, "__LITE_TOPIC\x01a\x02"), []byte("x")), wire.ResponseMessageIllegal, "lite topics")
	expectRemark(t, c.send(sendHeader("rmq_sys_x", 0, toLight("%LMQ%a")), []byte("x")), wire.ResponseMessageIllegal, "system topic")
	expectRemark(t, c.send(sendHeader("%LMQ%a", 0, ""), []byte("x")), wire.ResponseNoPermission, "forbidden")
	expectRemark(t, c.send(sendHeader(message.LightDeletionTopic, 0, ""), []byte("x")), wire.ResponseNoPermission, "forbidden")
	expectRemark(t, c.sendBatch("T", toLight("%LMQ%a"), "x y"), wire.ResponseMessageIllegal, "messages of a batch")
	packed := sendHeader("Batched", 0, "UNIQ_KEY\x01id\x02")
	packed.Batch = true
	expectRemark(t, c.send(packed, message.AppendBatchElement(nil, 0, []byte("x"), []byte(toLight("%LMQ%a")))),
		wire.ResponseMessageIllegal, "BatchCQ")
	for _, more := range []string{"", "DELAY\x011\x02"} {
		expectRemark(t, c.send(sendHeader("T", 0, toLight("%LMQ%a,%LMQ%b,%LMQ%c")+more), []byte("x")),
			wire.ResponseLMQQuotaExceeded, "maxLmqConsumeQueueNum")
	}
	if b.messageBytes() != 0 || b.light.Stats().Queues != 0 {
		t.Fatalf("rejected sends left %d bytes and %+v", b.messageBytes(), b.light.Stats())
	}
	c.sendLight("one", "%LMQ%a,%LMQ%b")
	c.sendLight("two", "%LMQ%b")
	c.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%a"}, "")
	c.sendLight("three", "%LMQ%c")
}

// A message enters its light queues once, when it enters its topic.
func TestLightQueuesWithOtherKindsOfMessage(t *testing.T) {
	t.Parallel()
	b, c := Start(t, WithLightQueues()).ConnectWithTopic()
	const queue = "%LMQ%a"
	properties := toLight(queue) + forgedOffsets
	c.mustSend(sendHeader("T", 0, properties+"DELAY\x011\x02"), []byte("delayed"))
	committed := transactional{c}.begin("T", 0, "commit", properties)
	transactional{c}.end(transactional{c}.begin("T", 0, "rollback", properties), message.SysFlagTransactionRollback)
	c.drain("T", 0, 0, 1)
	c.mustSend(sendHeader("T", 0, properties+"TIMER_DELAY_MS\x0150\x02"), []byte("timer"))
	c.drain("T", 0, 1, 1)
	transactional{c}.end(committed, message.SysFlagTransactionCommit)
	c.drain("T", 0, 2, 1)
	batch := sendHeader("T", 0, "")
	batch.Batch = true
	var body []byte
	for i, text := range []string{properties, forgedOffsets, toLight("%LMQ%b," + queue)} {
		body = message.AppendBatchElement(body, 0, fmt.Append(nil, "batch", i), []byte(text))
	}
	c.mustSend(batch, body)
	c.mustSend(sendHeader("%RETRY%g", 0, properties), []byte("retry"))
	c.expectReply(0, wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Group: "g", Offset: int64(c.at("T", 0, 0).PhyOffset), DelayLevel: -1}, "")
	b.expectLight(t, c, queue, 0, "code 0 next 5 delayed timer commit batch0 batch2")
	if v := c.at("T", 0, 4); len(v.Properties) > 0 {
		t.Errorf("a forged offset is stored: %q", v.Properties)
	}

	h := popHeader("%LMQ%g", queue, 10_000)
	h.InvisibleTime = 100
	for _, p := range c.expectPop(h, "batch0 batch2 commit delayed timer")[1:] {
		c.call(wire.RequestAckMessage, &p.ack, nil) // on a slow machine it is too late
	}
	if got := c.parsePop(h, c.call(wire.RequestPopMessage, h, nil)); len(got) == 0 || !strings.HasSuffix(got[0].text, "'") {
		t.Errorf("popped %v again", got)
	}
	b.expectLight(t, c, queue, 5, "code 19 next 5")
}

// After a crash, the copies of delayed and timer messages are recognized although their properties
// have changed.
func TestLightQueuesGetDelayedMessagesOnce(t *testing.T) {
	t.Parallel()
	for _, crc := range []string{"enabledAppendPropCRC=false", "enabledAppendPropCRC=true"} {
		disk := faultfs.New()
		b, c := Start(t, OnDisk(disk), With(crc), WithLightQueues()).ConnectWithTopic()
		c.mustSend(sendHeader("Plain", 0, "DELAY\x011\x02"), []byte("plain"))
		c.mustSend(sendHeader("T", 0, toLight("%LMQ%a,%LMQ%a")+"DELAY\x011\x02"), []byte("delayed"))
		c.drain("T", 0, 0, 1)
		c.mustSend(sendHeader("T", 0, toLight("%LMQ%a")+"TIMER_DELAY_MS\x0150\x02"), []byte("timer"))
		c.drain("T", 0, 1, 1)
		killed := disk.Kill()
		b.stop()

		b, c = Start(t, OnDisk(killed), With(crc), WithLightQueues()).ConnectWithTopic()
		c.mustSend(sendHeader("T", 0, toLight("%LMQ%a")+"DELAY\x011\x02"), []byte("last"))
		c.drain("T", 0, 2, 1)
		b.expectLight(t, c, "%LMQ%a", 0, "code 0 next 3 delayed timer last")
		expectPull(t, c.pull(pullHeader("Plain", 0, 0, "*")), "code 0 next 1 plain")
	}
}

// What is stored while the feature is off cannot enter a light queue later. Consumer offsets move
// between the two files.
func TestLightQueuesSwitchedOnAndOff(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	for run, enabled := range []bool{false, true, false, true} {
		b := Start(t, OnDisk(disk), With(fmt.Sprint("enableLmq=", enabled), fmt.Sprint("enableMultiDispatch=", enabled)))
		c := dial(t, b.addr, wire.EncodingJSON)
		c.mustSend(sendHeader("T", 0, toLight("%LMQ%a")+"INNER_MULTI_QUEUE_OFFSET\x010\x02"), fmt.Append(nil, run))
		if offset, _ := b.offsets.Query([]byte("g"), []byte("T"), 0); int(offset) != run {
			t.Errorf("run %d finds offset %d", run, offset)
		}
		b.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, message.QueueOffset(run+1))
		if run == 3 {
			b.expectLight(t, c, "%LMQ%a", 0, "code 0 next 2 1 3")
		}
		b.stop()
	}
}

func TestLightQueuesNeedPermission(t *testing.T) {
	t.Parallel()
	b := Start(t, WithLightQueues(), WithACL())
	c := b.addUser("u", "Allow Topic:T Pub", "Allow Topic:New Pub", "Allow Topic:%LMQ%own* Pub")
	c.sendLight("x", "%LMQ%own1")
	before := b.fingerprint()
	for _, topic := range []string{"T", "New"} {
		for _, more := range []string{"", "DELAY\x011\x02"} {
			expectDenied(t, c.send(sendHeader(topic, 0, toLight("%LMQ%own1,%LMQ%other")+more), []byte("x")), "%LMQ%other")
		}
	}
	batch := sendHeader("T", 0, "")
	batch.Batch = true
	expectDenied(t, c.send(batch, message.AppendBatchElement(nil, 0, []byte("x"), []byte(toLight("%LMQ%other")))), "%LMQ%other")
	m := newMessage("T", "x")
	m.UserProperties = map[string]string{"INNER_MULTI_DISPATCH": "%LMQ%other"}
	g := b.grpcAs("id", "u", "u-secret")
	if response, err := g.SendMessage(g.ctx, sendOf(m)); err != nil || !strings.Contains(response.Status.Message, "%LMQ%other") {
		t.Errorf("gRPC: %v, %v", response, err)
	}
	if b.fingerprint() != before {
		t.Error("a denied send has changed the broker")
	}
}

func TestLightQueuesOnAPromotedSlave(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With("slaveReadEnable=true"), WithLightQueues()).Pair()
	old.admin.sendLight("one", "%LMQ%a,%LMQ%b")
	old.admin.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%b"}, "")
	old.admin.expectReply(0, wire.RequestUpdateConsumerOffset,
		&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "%LMQ%g", Topic: "%LMQ%a", CommitOffset: 1}, "")
	next.settle() // or the slave would answer that offset 1 is out of range
	old.admin.sendLight("two", "%LMQ%a")
	expectPull(t, next.admin.pull(heldPullHeader("%LMQ%a", 0, 1, "*")), "code 0 next 2 two")
	next.awaitSync()
	if next.produce.DeleteLightQueue("%LMQ%a") == nil {
		t.Error("a slave has deleted a queue")
	}
	next.promote(2, 2)
	next.admin.sendLight("three", "%LMQ%a,%LMQ%b")
	next.expectLight(t, next.admin, "%LMQ%a", 0, "code 0 next 3 one two three")
	next.expectLight(t, next.admin, "%LMQ%b", 0, "code 0 next 1 three")
	if offset, _ := next.offsets.Query([]byte("%LMQ%g"), []byte("%LMQ%a"), 0); offset != 1 {
		t.Errorf("the group is at %d", offset)
	}
}

// Light offsets that exceed a frame do not keep a slave from copying them or the others.
func TestSlaveCopiesManyLightOffsets(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), WithLightQueues()).Pair()
	prefix := "%LMQ%" + strings.Repeat("x", 240)
	for i := range wire.MaxFrameSize / len(prefix) / testutil.Scale(16, 4) {
		old.offsets.Set(fmt.Sprint(prefix, i), fmt.Sprint(prefix, i), 0, 1)
	}
	old.offsets.Set("g", "T", 0, 1)
	next.awaitSync()
	if got, want := next.offsets.Snapshot(), old.offsets.Snapshot(); !maps.Equal(got, want) {
		t.Errorf("the slave has %d of %d offsets", len(got), len(want))
	}
}

// expire sends until the log has a new file, and deletes the earlier ones.
func (b *testBroker) expire(t *testing.T, c *testClient) {
	for end := b.store.Wrote(); b.store.MinPhy() < end; time.Sleep(10 * time.Millisecond) {
		if b.store.Wrote() < end+2*message.PhyOffset(b.store.SegmentBytes()) {
			c.mustSend(sendHeader("Filler", 0, ""), make([]byte, b.store.SegmentBytes()/2))
		}
		if b.store.DeleteExpiredLog(); time.Since(b.began) > time.Minute {
			t.Fatal("the log does not expire")
		}
	}
}

var expiring = []string{"mappedFileSizeCommitLog=65536", "fileReservedTime=0", "deleteCommitLogFilesInterval=0",
	"deleteConsumeQueueFilesInterval=0", "flushCommitLogLeastPages=0", "flushIntervalCommitLog=10"}

func TestLightQueuesExpire(t *testing.T) {
	t.Parallel()
	b, c := Start(t, With(expiring...), WithLightQueues()).ConnectWithTopic()
	for range 100 {
		c.sendLight("old", "%LMQ%a,%LMQ%b,%LMQ%pinned")
	}
	b.expire(t, c)
	c.sendLight("new", "%LMQ%a")
	testutil.Eventually(t, "the trimming", func() bool { return b.store.LookupQueue([]byte("%LMQ%b"), 0).Min() == 100 })
	b.expectLight(t, c, "%LMQ%a", 0, "code 21 next 100")
	b.offsets.Set("%LMQ%g", "%LMQ%a", 0, 100)
	b.offsets.Set("%LMQ%g", "%LMQ%b", 0, 100)
	var pins light.Pins // of a send that is about to be appended
	b.light.Pin(&pins, [][]byte{[]byte("%LMQ%pinned")})
	c.expectReply(0, wire.RequestCleanExpiredConsumeQueue, nil, "")
	b.light.Unpin(&pins, 0)
	b.expectLight(t, c, "%LMQ%pinned", 100, "code 19 next 100")
	if topics := b.offsets.TopicsOf("%LMQ%g"); fmt.Sprint(topics) != "[%LMQ%a]" {
		t.Errorf("the group has offsets for %v", topics)
	}
	c.sendLight("last", "%LMQ%a,%LMQ%b")
	b.expectLight(t, c, "%LMQ%a", 100, "code 0 next 102 new last")
	b.expectLight(t, c, "%LMQ%b", 0, "code 0 next 1 last")
}

// Apache's files are needed only for the messages that have expired, and are kept as they are.
func TestLightQueuesOfApacheKeepTheirOffsets(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	settings := append(append([]string{"mappedFileSizeConsumeQueue=4000"}, expiring...), lightSettings...)
	b := Start(t, InDir(dir), With(settings...))
	c := dial(t, b.addr, wire.EncodingJSON)
	b.expire(t, c)
	c.sendLight("x", "%LMQ%other")
	b.expire(t, c)
	b.stop()
	const name = "%LMQ%a/0/00000000000000000000"
	units, _ := os.ReadFile(filepath.Join(testutil.Unpack(t, "testdata/kinds/lmq.tar.gz", t.TempDir()), "consumequeue", name))
	path := filepath.Join(dir, "consumequeue", name)
	for _, err := range []error{os.RemoveAll(light.Dir(dir)), os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, units, 0o644),
		os.WriteFile(filepath.Join(dir, "lock"), []byte("lock"), 0o644)} {
		if err != nil {
			t.Fatal(err)
		}
	}
	b = Start(t, InDir(dir), With(settings...))
	c = dial(t, b.addr, wire.EncodingJSON)
	c.sendLight("new", "%LMQ%a")
	b.expectLight(t, c, "%LMQ%a", 20, "code 0 next 21 new")
	if kept, err := os.ReadFile(filepath.Join(dir, "taken-over/lmq", name)); err != nil || string(kept) != string(units) {
		t.Errorf("Apache's file has changed: %v", err)
	}

	// A rebuild reads that file again, after the queue's deletion has left the log.
	c.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%a"}, "")
	c.sendLight("expired", "%LMQ%a")
	b.expire(t, c)
	c.sendLight("live", "%LMQ%a")
	b.stop()
	if err := os.RemoveAll(light.Dir(dir)); err != nil {
		t.Fatal(err)
	}
	b = Start(t, InDir(dir), With(settings...))
	b.expectLight(t, dial(t, b.addr, wire.EncodingJSON), "%LMQ%a", 1, "code 0 next 2 live")
}

// While a key-value store cannot write, pulls go on, and sends that need it are rejected.
func TestKVStoresOutlastAFullDisk(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b, c := Start(t, OnDisk(disk), With("storeType=defaultRocksDB"), With(expiring...), WithLightQueues()).ConnectWithTopic()
	c.sendLight("one", "%LMQ%a")
	b.settle()
	free := disk.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/data/consumequeue_kv/*/*", Err: syscall.ENOSPC})
	for range 3 {
		c.mustSend(sendHeader("T", 0, ""), make([]byte, 40_000))
	}
	testutil.Eventually(t, "the failures", func() bool {
		b.store.DeleteExpiredLog() // which flushes
		s := b.Stats()
		return !s.KVQueues.Healthy && !s.Light.Store.Healthy
	})
	expectRemark(t, c.send(sendHeader("T", 0, toLight("%LMQ%a")), []byte("x")), wire.ResponseServiceNotAvailable, "no space")
	// expectLight would wait for the follower, which cannot write now if it is still behind.
	expectPull(t, c.pull(pullHeader("%LMQ%a", 0, 0, "*")), "code 0 next 1 one")
	free()
	testutil.Eventually(t, "the retries", func() bool { return b.Stats().KVQueues.Healthy && b.light.Err() == nil })
	b.expire(t, c)
	c.sendLight("two", "%LMQ%a")
	b.expectLight(t, c, "%LMQ%a", 1, "code 0 next 2 two")
	if !b.stop() {
		t.Error("the shutdown is not clean")
	}
}

// A change of storeType keeps messages and offsets, also those of a queue that has expired, and
// needs no scan of the log.
func TestStoreTypeChanges(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	for run, kind := range []string{"default", "defaultRocksDB", "defaultRocksDB", "default", "defaultRocksDB", "defaultRocksDB"} {
		if run == 5 {
			overwrite(t, disk, "/data/consumequeue_kv/queues/"+manifestOf(t, disk, "/data/consumequeue_kv/queues"), []byte("garbage"))
		}
		b := Start(t, OnDisk(disk), With("storeType="+kind), With(expiring...))
		c := dial(t, b.addr, wire.EncodingJSON)
		if run == 0 {
			c.createWith("Batched", "+queue.type=BatchCQ")
			c.mustSend(sendHeader("Expired", 0, ""), []byte("x"))
			b.expire(t, c)
		}
		c.mustSend(sendHeader("T", 0, ""), []byte("x"))
		c.sendBatch("Batched", "UNIQ_KEY\x01id\x02", "a b")
		c.drain("T", 0, 0, run+1)
		b.settle()
		expired, batched := b.store.Queue("Expired", 0), b.store.Queue("Batched", 0)
		if run < 5 && expired.Max() != 1 || int(batched.Max()) != 2*run+2 || run > 0 && b.store.Recovery().FullScan != (run == 5) {
			t.Errorf("run %d: the queues end at %d and %d; %+v", run, expired.Max(), batched.Max(), b.store.Recovery())
		}
		b.stop()
		files, _ := disk.ReadDir("/data/consumequeue")
		_, err := disk.Stat("/data/consumequeue_kv/queues")
		if (len(files) > 0) != (kind == "default") || (err == nil) == (kind == "default") {
			t.Errorf("run %d leaves %d topic directories; the database: %v", run, len(files), err)
		}
		disk = disk.PowerCut(nil)
	}
}

// A broker that starts on a full disk must be able to make room.
func TestLogExpiresWhileLightQueuesCannotFlush(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b, c := Start(t, OnDisk(disk), With(expiring[0]), WithLightQueues()).ConnectWithTopic()
	for range 4 {
		c.sendLight(strings.Repeat("x", 40_000), "%LMQ%a")
	}
	b.stop()
	disk = disk.PowerCut(nil)
	disk.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/data/consumequeue_kv/light/*.sst", Err: syscall.ENOSPC})
	b, c = Start(t, OnDisk(disk), With(expiring...), WithLightQueues()).ConnectWithTopic()
	c.sendLight("new", "%LMQ%a")
	b.expectLight(t, c, "%LMQ%a", 4, "code 0 next 5 new")
	testutil.Eventually(t, "the deletion", func() bool {
		b.store.DeleteExpiredLog()
		return b.store.MinPhy() > 0
	})
}

// After a crash, an old offset would skip the messages of the new queue.
func TestDeletionSavesTheOffsets(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"%LMQ%a", "T"} {
		disk := faultfs.New()
		b, c := Start(t, OnDisk(disk), With("flushConsumerOffsetInterval=3600000"), WithLightQueues()).ConnectWithTopic()
		c.sendLight("old", "%LMQ%a")
		b.settle()
		b.offsets.Commit(account.None, []byte("g"), []byte(name), 0, 1)
		b.persist()
		c.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: name}, "")
		c.sendLight("new", "%LMQ%a")
		b, _ = Start(t, OnDisk(disk.Kill()), WithLightQueues()).ConnectWithTopic()
		if offset, ok := b.offsets.Query([]byte("g"), []byte(name), 0); ok {
			t.Errorf("%s: the group is at %d", name, offset)
		}
	}
}
