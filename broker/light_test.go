package broker_test

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/light"
	"peregrine/wire"
)

const forgedOffsets = "INNER_MULTI_QUEUE_OFFSET\x017,7\x02"

func TestLightQueues(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b, c := Start(t, OnDisk(disk), WithLightQueues()).ConnectWithTopic()
	waiting := Dial(t, b.Addr, wire.EncodingBinary)
	woken := make(chan *wire.Command, 1)
	go func() { woken <- waiting.Pull(HeldPullHeader("%LMQ%b", 0, 0, "*")) }()
	testutil.Eventually(t, "the held pull", func() bool { return b.Parts().Polls.Held() == 1 })
	runtime.GC() // the pull alone keeps the queue that wakes it

	c.SendLight("one", "%LMQ%a")
	c.MustSend(SendHeader("T", 0, ToLight("%LMQ%a,%LMQ%b,%LMQ%a,")+forgedOffsets+"TAGS\x01x\x02"), []byte("two"))
	ExpectPull(t, <-woken, "code 0 next 1 two")
	b.ExpectLight(t, c, "%LMQ%a", 0, "code 0 next 2 one two")
	ExpectPull(t, c.Pull(PullHeader("%LMQ%a", 0, 0, "x")), "code 0 next 2 two")
	if v := c.At("T", 0, 1); !strings.HasSuffix(string(v.Properties), ToLight("%LMQ%a,%LMQ%b")+"INNER_MULTI_QUEUE_OFFSET\x011,0\x02") ||
		strings.Count(string(v.Properties), "INNER_MULTI") != 2 {
		t.Errorf("properties %q", v.Properties)
	}
	ask := func(code wire.RequestCode, header any, want string) {
		t.Helper()
		if got := field(c.ExpectReply(0, code, header, ""), "offset"); got != want {
			t.Errorf("request %d: offset %v, want %s", code, got, want)
		}
	}
	ask(wire.RequestGetMaxOffset, &wire.GetMaxOffsetRequestHeader{Topic: "%LMQ%a"}, "2")
	ask(wire.RequestGetMaxOffset, &wire.GetMaxOffsetRequestHeader{Topic: "%LMQ%unknown"}, "0")
	ask(wire.RequestSearchOffsetByTimestamp, &wire.SearchOffsetRequestHeader{Topic: "%LMQ%a", Timestamp: 1}, "0")
	ask(wire.RequestSearchOffsetByTimestamp, &wire.SearchOffsetRequestHeader{Topic: "%LMQ%a", Timestamp: 1 << 50}, "2")
	for _, name := range []string{"%LMQ%a", "%LMQ%b"} {
		c.ExpectReply(0, wire.RequestUpdateConsumerOffset,
			&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "%LMQ%g", Topic: name, CommitOffset: 1}, "")
	}
	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%b"}, "")
	c.SendLight("three", "%LMQ%b")
	topics, groups := b.Parts().Topics.Count(), b.Parts().Groups.Count()

	for _, lose := range []bool{false, true} {
		b.Shutdown()
		if disk = disk.PowerCut(nil); lose {
			overwrite(t, disk, light.Dir("/data")+"/"+manifestOf(t, disk, light.Dir("/data")), []byte("garbage"))
		}
		b, c = Start(t, OnDisk(disk), WithLightQueues()).ConnectWithTopic()
		b.ExpectLight(t, c, "%LMQ%a", 0, "code 0 next 2 one two")
		b.ExpectLight(t, c, "%LMQ%b", 0, "code 0 next 1 three")
		ask(wire.RequestQueryConsumerOffset, &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "%LMQ%g", Topic: "%LMQ%a"}, "1")
		ask(wire.RequestQueryConsumerOffset, &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "%LMQ%g", Topic: "%LMQ%b"}, "0")
		if b.Parts().Topics.Count() != topics || b.Parts().Groups.Find("%LMQ%g") == nil || b.Parts().Groups.Count() > groups+1 ||
			b.Parts().Light.Stats().Queues != 2 {
			t.Errorf("%d topics, %d groups, %+v", b.Parts().Topics.Count(), b.Parts().Groups.Count(), b.Parts().Light.Stats())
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
	c.CreateWith("Batched", "+queue.type=BatchCQ")
	var many []string
	for i := range light.QueuesPerMessageMax + 1 {
		many = append(many, fmt.Sprint("%LMQ%", i))
	}
	for names, remark := range map[string]string{"%LMQ%a,b": "not a light", "%LMQ%": "not a light", "%LMQ%a/b": "not a light",
		"%LMQ%a@b": "not a light", "%LMQ%" + strings.Repeat("x", 251): "not a light", strings.Join(many, ","): "more than 1024"} {
		ExpectRemark(t, c.Send(SendHeader("T", 0, ToLight(names)), []byte("x")), wire.ResponseMessageIllegal, remark)
	}
	ExpectRemark(t, c.Send(SendHeader("T", 0, "__LITE_TOPIC\x01a\x02"), []byte("x")), wire.ResponseMessageIllegal, "lite topics")
	ExpectRemark(t, c.Send(SendHeader("rmq_sys_x", 0, ToLight("%LMQ%a")), []byte("x")), wire.ResponseMessageIllegal, "system topic")
	ExpectRemark(t, c.Send(SendHeader("%LMQ%a", 0, ""), []byte("x")), wire.ResponseNoPermission, "forbidden")
	ExpectRemark(t, c.Send(SendHeader(message.LightDeletionTopic, 0, ""), []byte("x")), wire.ResponseNoPermission, "forbidden")
	ExpectRemark(t, sendBatch(c, "T", ToLight("%LMQ%a"), "x y"), wire.ResponseMessageIllegal, "messages of a batch")
	packed := SendHeader("Batched", 0, "UNIQ_KEY\x01id\x02")
	packed.Batch = true
	ExpectRemark(t, c.Send(packed, message.AppendBatchElement(nil, 0, []byte("x"), []byte(ToLight("%LMQ%a")))),
		wire.ResponseMessageIllegal, "BatchCQ")
	for _, more := range []string{"", "DELAY\x011\x02"} {
		ExpectRemark(t, c.Send(SendHeader("T", 0, ToLight("%LMQ%a,%LMQ%b,%LMQ%c")+more), []byte("x")),
			wire.ResponseLMQQuotaExceeded, "maxLmqConsumeQueueNum")
	}
	if b.MessageBytes() != 0 || b.Parts().Light.Stats().Queues != 0 {
		t.Fatalf("rejected sends left %d bytes and %+v", b.MessageBytes(), b.Parts().Light.Stats())
	}
	c.SendLight("one", "%LMQ%a,%LMQ%b")
	c.SendLight("two", "%LMQ%b")
	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%a"}, "")
	c.SendLight("three", "%LMQ%c")
}

// A message enters its light queues once, when it enters its topic.
func TestLightQueuesWithOtherKindsOfMessage(t *testing.T) {
	t.Parallel()
	b, c := Start(t, WithLightQueues()).ConnectWithTopic()
	const queue = "%LMQ%a"
	properties := ToLight(queue) + forgedOffsets
	c.MustSend(SendHeader("T", 0, properties+"DELAY\x011\x02"), []byte("delayed"))
	committed := Transactional{Client: c}.Begin("T", 0, "commit", properties)
	Transactional{Client: c}.End(Transactional{Client: c}.Begin("T", 0, "rollback", properties), message.SysFlagTransactionRollback)
	c.Drain("T", 0, 0, 1)
	c.MustSend(SendHeader("T", 0, properties+"TIMER_DELAY_MS\x0150\x02"), []byte("timer"))
	c.Drain("T", 0, 1, 1)
	Transactional{Client: c}.End(committed, message.SysFlagTransactionCommit)
	c.Drain("T", 0, 2, 1)
	batch := SendHeader("T", 0, "")
	batch.Batch = true
	var body []byte
	for i, text := range []string{properties, forgedOffsets, ToLight("%LMQ%b," + queue)} {
		body = message.AppendBatchElement(body, 0, fmt.Append(nil, "batch", i), []byte(text))
	}
	c.MustSend(batch, body)
	c.MustSend(SendHeader("%RETRY%g", 0, properties), []byte("retry"))
	c.ExpectReply(0, wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Group: "g", Offset: int64(c.At("T", 0, 0).PhyOffset), DelayLevel: -1}, "")
	b.ExpectLight(t, c, queue, 0, "code 0 next 5 delayed timer commit batch0 batch2")
	if v := c.At("T", 0, 4); len(v.Properties) > 0 {
		t.Errorf("a forged offset is stored: %q", v.Properties)
	}

	h := PopHeader("%LMQ%g", queue, 10_000)
	h.InvisibleTime = 100
	for _, p := range c.ExpectPop(h, "batch0 batch2 commit delayed timer")[1:] {
		c.Call(wire.RequestAckMessage, &p.Ack, nil) // on a slow machine it is too late
	}
	if got := c.ParsePop(h, c.Call(wire.RequestPopMessage, h, nil)); len(got) == 0 || !strings.HasSuffix(got[0].Text, "'") {
		t.Errorf("popped %v again", got)
	}
	b.ExpectLight(t, c, queue, 5, "code 19 next 5")
}

// After a crash, the copies of delayed and timer messages are recognized although their properties
// have changed.
func TestLightQueuesGetDelayedMessagesOnce(t *testing.T) {
	t.Parallel()
	for _, crc := range []string{"enabledAppendPropCRC=false", "enabledAppendPropCRC=true"} {
		disk := faultfs.New()
		b, c := Start(t, OnDisk(disk), With(crc), WithLightQueues()).ConnectWithTopic()
		c.MustSend(SendHeader("Plain", 0, "DELAY\x011\x02"), []byte("plain"))
		c.MustSend(SendHeader("T", 0, ToLight("%LMQ%a,%LMQ%a")+"DELAY\x011\x02"), []byte("delayed"))
		c.Drain("T", 0, 0, 1)
		c.MustSend(SendHeader("T", 0, ToLight("%LMQ%a")+"TIMER_DELAY_MS\x0150\x02"), []byte("timer"))
		c.Drain("T", 0, 1, 1)
		killed := disk.Kill()
		b.Shutdown()

		b, c = Start(t, OnDisk(killed), With(crc), WithLightQueues()).ConnectWithTopic()
		c.MustSend(SendHeader("T", 0, ToLight("%LMQ%a")+"DELAY\x011\x02"), []byte("last"))
		c.Drain("T", 0, 2, 1)
		b.ExpectLight(t, c, "%LMQ%a", 0, "code 0 next 3 delayed timer last")
		ExpectPull(t, c.Pull(PullHeader("Plain", 0, 0, "*")), "code 0 next 1 plain")
	}
}

// What is stored while the feature is off cannot enter a light queue later. Consumer offsets move
// between the two files.
func TestLightQueuesSwitchedOnAndOff(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	for run, enabled := range []bool{false, true, false, true} {
		b := Start(t, OnDisk(disk), With(fmt.Sprint("enableLmq=", enabled), fmt.Sprint("enableMultiDispatch=", enabled)))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		c.MustSend(SendHeader("T", 0, ToLight("%LMQ%a")+"INNER_MULTI_QUEUE_OFFSET\x010\x02"), fmt.Append(nil, run))
		if offset, _ := b.Parts().Offsets.Query([]byte("g"), []byte("T"), 0); int(offset) != run {
			t.Errorf("run %d finds offset %d", run, offset)
		}
		b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, message.QueueOffset(run+1))
		if run == 3 {
			b.ExpectLight(t, c, "%LMQ%a", 0, "code 0 next 2 1 3")
		}
		b.Shutdown()
	}
}

func TestLightQueuesReportARecordThatTheyLeaveOut(t *testing.T) {
	t.Parallel()
	for name, second := range map[string]struct{ queues, offsets, loss string }{
		"repeated name":   {"%LMQ%a,%LMQ%a", "6,6", ""},
		"offset reused":   {"%LMQ%a", "5", "queue=%LMQ%a offset=5 "},
		"offset too high": {"%LMQ%a", "900000000", "queue=%LMQ%a offset=900000000 "},
	} {
		t.Run(name, func(t *testing.T) {
			disk := faultfs.New()
			s := OpenPastStore(t, disk)
			s.Put(0, "T", "first", ToLight("%LMQ%a")+"INNER_MULTI_QUEUE_OFFSET\x015\x02")
			s.Put(0, "T", "second", ToLight(second.queues)+"INNER_MULTI_QUEUE_OFFSET\x01"+second.offsets+"\x02")
			s.Shutdown()

			// The second start must neither forget the loss nor add another.
			for range 2 {
				b := Start(t, OnDisk(disk), WithLightQueues())
				losses := b.Store.Losses().List()
				if second.loss == "" {
					testutil.Equal(t, "losses", strings.Join(losses, "\n"), "")
				} else if len(losses) != 1 || !strings.Contains(losses[0], second.loss) {
					t.Errorf("the losses are %q, want one with %q", losses, second.loss)
				}
				b.Shutdown()
				disk = disk.PowerCut(nil)
			}
		})
	}
}

func TestLightQueuesNeedPermission(t *testing.T) {
	t.Parallel()
	b := Start(t, WithLightQueues(), WithACL())
	c := b.AddUser("u", "Allow Topic:T Pub", "Allow Topic:New Pub", "Allow Topic:%LMQ%own* Pub")
	c.SendLight("x", "%LMQ%own1")
	before := fingerprint(b)
	for _, topic := range []string{"T", "New"} {
		for _, more := range []string{"", "DELAY\x011\x02"} {
			ExpectDenied(t, c.Send(SendHeader(topic, 0, ToLight("%LMQ%own1,%LMQ%other")+more), []byte("x")), "%LMQ%other")
		}
	}
	batch := SendHeader("T", 0, "")
	batch.Batch = true
	ExpectDenied(t, c.Send(batch, message.AppendBatchElement(nil, 0, []byte("x"), []byte(ToLight("%LMQ%other")))), "%LMQ%other")
	m := NewMessage("T", "x")
	m.UserProperties = map[string]string{"INNER_MULTI_DISPATCH": "%LMQ%other"}
	g := b.GRPCAs("id", "u", "u-secret")
	if response, err := g.SendMessage(g.Ctx, SendOf(m)); err != nil || !strings.Contains(response.Status.Message, "%LMQ%other") {
		t.Errorf("gRPC: %v, %v", response, err)
	}
	if fingerprint(b) != before {
		t.Error("a denied send has changed the broker")
	}
}

func TestLightQueuesOnAPromotedSlave(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With("slaveReadEnable=true"), WithLightQueues()).Pair()
	old.Admin.SendLight("one", "%LMQ%a,%LMQ%b")
	old.Admin.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%b"}, "")
	old.Admin.ExpectReply(0, wire.RequestUpdateConsumerOffset,
		&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "%LMQ%g", Topic: "%LMQ%a", CommitOffset: 1}, "")
	next.Settle() // or the slave would answer that offset 1 is out of range
	old.Admin.SendLight("two", "%LMQ%a")
	ExpectPull(t, next.Admin.Pull(HeldPullHeader("%LMQ%a", 0, 1, "*")), "code 0 next 2 two")
	awaitSync(next)
	if next.Parts().Produce.DeleteLightQueue("%LMQ%a") == nil {
		t.Error("a slave has deleted a queue")
	}
	next.Promote(2, 2)
	next.Admin.SendLight("three", "%LMQ%a,%LMQ%b")
	next.ExpectLight(t, next.Admin, "%LMQ%a", 0, "code 0 next 3 one two three")
	next.ExpectLight(t, next.Admin, "%LMQ%b", 0, "code 0 next 1 three")
	if offset, _ := next.Parts().Offsets.Query([]byte("%LMQ%g"), []byte("%LMQ%a"), 0); offset != 1 {
		t.Errorf("the group is at %d", offset)
	}
}

// Light offsets that exceed a frame do not keep a slave from copying them or the others.
func TestSlaveCopiesManyLightOffsets(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), WithLightQueues()).Pair()
	prefix := "%LMQ%" + strings.Repeat("x", 240)
	for i := range wire.MaxFrameSize / len(prefix) / testutil.Scale(16, 4) {
		old.Parts().Offsets.Set(fmt.Sprint(prefix, i), fmt.Sprint(prefix, i), 0, 1)
	}
	old.Parts().Offsets.Set("g", "T", 0, 1)
	awaitSync(next)
	if got, want := next.Parts().Offsets.Snapshot(), old.Parts().Offsets.Snapshot(); !maps.Equal(got, want) {
		t.Errorf("the slave has %d of %d offsets", len(got), len(want))
	}
}

func TestLightQueuesExpire(t *testing.T) {
	t.Parallel()
	b, c := Start(t, With(Expiring...), WithLightQueues()).ConnectWithTopic()
	for range 100 {
		c.SendLight("old", "%LMQ%a,%LMQ%b,%LMQ%pinned")
	}
	b.Expire(t, c)
	c.SendLight("new", "%LMQ%a")
	testutil.Eventually(t, "the trimming", func() bool { return b.Store.LookupQueue([]byte("%LMQ%b"), 0).Min() == 100 })
	b.ExpectLight(t, c, "%LMQ%a", 0, "code 21 next 100")
	b.Parts().Offsets.Set("%LMQ%g", "%LMQ%a", 0, 100)
	b.Parts().Offsets.Set("%LMQ%g", "%LMQ%b", 0, 100)
	var pins light.Pins // of a send that is about to be appended
	b.Parts().Light.Pin(&pins, [][]byte{[]byte("%LMQ%pinned")})
	c.ExpectReply(0, wire.RequestCleanExpiredConsumeQueue, nil, "")
	b.Parts().Light.Unpin(&pins, 0)
	b.ExpectLight(t, c, "%LMQ%pinned", 100, "code 19 next 100")
	if topics := b.Parts().Offsets.TopicsOf("%LMQ%g"); fmt.Sprint(topics) != "[%LMQ%a]" {
		t.Errorf("the group has offsets for %v", topics)
	}
	c.SendLight("last", "%LMQ%a,%LMQ%b")
	b.ExpectLight(t, c, "%LMQ%a", 100, "code 0 next 102 new last")
	b.ExpectLight(t, c, "%LMQ%b", 0, "code 0 next 1 last")
}

// Apache's files are needed only for the messages that have expired, and are kept as they are.
func TestLightQueuesOfApacheKeepTheirOffsets(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	settings := append(append([]string{"mappedFileSizeConsumeQueue=4000"}, Expiring...), LightSettings...)
	b := Start(t, InDir(dir), With(settings...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	b.Expire(t, c)
	c.SendLight("x", "%LMQ%other")
	b.Expire(t, c)
	b.Shutdown()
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
	c = Dial(t, b.Addr, wire.EncodingJSON)
	c.SendLight("new", "%LMQ%a")
	b.ExpectLight(t, c, "%LMQ%a", 20, "code 0 next 21 new")
	if kept, err := os.ReadFile(filepath.Join(dir, "taken-over/lmq", name)); err != nil || string(kept) != string(units) {
		t.Errorf("Apache's file has changed: %v", err)
	}

	// A rebuild reads that file again, after the queue's deletion has left the log.
	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%a"}, "")
	c.SendLight("expired", "%LMQ%a")
	b.Expire(t, c)
	c.SendLight("live", "%LMQ%a")
	b.Shutdown()
	if err := os.RemoveAll(light.Dir(dir)); err != nil {
		t.Fatal(err)
	}
	b = Start(t, InDir(dir), With(settings...))
	b.ExpectLight(t, Dial(t, b.Addr, wire.EncodingJSON), "%LMQ%a", 1, "code 0 next 2 live")
}

// While a key-value store cannot write, pulls go on, and sends that need it are rejected.
func TestKVStoresOutlastAFullDisk(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b, c := Start(t, OnDisk(disk), With("storeType=defaultRocksDB"), With(Expiring...), WithLightQueues()).ConnectWithTopic()
	c.SendLight("one", "%LMQ%a")
	b.Settle()
	free := disk.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/data/consumequeue_kv/*/*", Err: syscall.ENOSPC})
	for range 3 {
		c.MustSend(SendHeader("T", 0, ""), make([]byte, 40_000))
	}
	testutil.Eventually(t, "the failures", func() bool {
		b.Store.DeleteExpiredLog() // which flushes
		s := b.Stats()
		return !s.KVQueues.Healthy && !s.Light.Store.Healthy
	})
	ExpectRemark(t, c.Send(SendHeader("T", 0, ToLight("%LMQ%a")), []byte("x")), wire.ResponseServiceNotAvailable, "no space")
	// ExpectLight would wait for the follower, which cannot write now if it is still behind.
	ExpectPull(t, c.Pull(PullHeader("%LMQ%a", 0, 0, "*")), "code 0 next 1 one")
	free()
	testutil.Eventually(t, "the retries", func() bool { return b.Stats().KVQueues.Healthy && b.Parts().Light.Err() == nil })
	b.Expire(t, c)
	c.SendLight("two", "%LMQ%a")
	b.ExpectLight(t, c, "%LMQ%a", 1, "code 0 next 2 two")
	if !b.Shutdown() {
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
		b := Start(t, OnDisk(disk), With("storeType="+kind), With(Expiring...))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		if run == 0 {
			c.CreateWith("Batched", "+queue.type=BatchCQ")
			c.MustSend(SendHeader("Expired", 0, ""), []byte("x"))
			b.Expire(t, c)
		}
		c.MustSend(SendHeader("T", 0, ""), []byte("x"))
		sendBatch(c, "Batched", "UNIQ_KEY\x01id\x02", "a b")
		c.Drain("T", 0, 0, run+1)
		b.Settle()
		expired, batched := b.Store.Queue("Expired", 0), b.Store.Queue("Batched", 0)
		what := fmt.Sprint("run ", run)
		testutil.Equal(t, what+": end of Batched", int(batched.Max()), 2*run+2)
		if run < 5 {
			testutil.Equal(t, what+": end of Expired", expired.Max(), 1)
		}
		if run > 0 {
			testutil.Equal(t, what+": full scan", b.Store.Recovery().FullScan, run == 5)
		}
		b.Shutdown()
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
	b, c := Start(t, OnDisk(disk), With(Expiring[0]), WithLightQueues()).ConnectWithTopic()
	for range 4 {
		c.SendLight(strings.Repeat("x", 40_000), "%LMQ%a")
	}
	b.Shutdown()
	disk = disk.PowerCut(nil)
	disk.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/data/consumequeue_kv/light/*.sst", Err: syscall.ENOSPC})
	b, c = Start(t, OnDisk(disk), With(Expiring...), WithLightQueues()).ConnectWithTopic()
	c.SendLight("new", "%LMQ%a")
	b.ExpectLight(t, c, "%LMQ%a", 4, "code 0 next 5 new")
	testutil.Eventually(t, "the deletion", func() bool {
		b.Store.DeleteExpiredLog()
		return b.Store.MinPhy() > 0
	})
}

// After a crash, an old offset would skip the messages of the new queue.
func TestDeletionSavesTheOffsets(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"%LMQ%a", "T"} {
		disk := faultfs.New()
		b, c := Start(t, OnDisk(disk), With("flushConsumerOffsetInterval=3600000"), WithLightQueues()).ConnectWithTopic()
		c.SendLight("old", "%LMQ%a")
		b.Settle()
		b.Parts().Offsets.Commit(account.None, []byte("g"), []byte(name), 0, 1)
		b.Persist()
		c.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: name}, "")
		c.SendLight("new", "%LMQ%a")
		b, _ = Start(t, OnDisk(disk.Kill()), WithLightQueues()).ConnectWithTopic()
		if offset, ok := b.Parts().Offsets.Query([]byte("g"), []byte(name), 0); ok {
			t.Errorf("%s: the group is at %d", name, offset)
		}
	}
}

func TestCleaningKeepsALightQueueWhosePoppedMessageWasCopied(t *testing.T) {
	t.Parallel()
	b, c := Start(t, OnDisk(faultfs.New()), With(Expiring...), WithLightQueues()).ConnectWithTopic()
	c.SendLight("one", "%LMQ%a")
	h := PopHeader("%LMQ%g", "%LMQ%a", 3_600_000)
	popped := c.ExpectPop(h, "one")[0]
	b.Store.SetShortOfSpace(true)
	b.Expire(t, c)
	c.MustCall(wire.RequestCleanExpiredConsumeQueue, nil, "")
	b.Restart(b.Disk)

	c = Dial(t, b.Addr, wire.EncodingJSON)
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(popped.Ack, 0), "")
	c.ExpectPop(h, "one'")
}

// A script may create each queue and group that it uses.
func TestCreatingALightQueueOrGroupSucceedsAndStoresNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, WithLightQueues())
	c := b.Connect()
	before := b.Store.Wrote()
	c.CreateTopic("%LMQ%a", 1)
	c.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"%LMQ%g"}`)
	testutil.Equal(t, "the end of the log", b.Store.Wrote(), before)
}
