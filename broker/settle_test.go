package broker

import (
	"strings"
	"testing"
	"time"

	"peregrine/broker/pop"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

func TestSendBacksOverAQuotaAreStored(t *testing.T) {
	t.Parallel()
	const count = 3
	b := Start(t, WithACL())
	c := b.addUser("u", "Allow * Pub,Sub")
	b.admin.setQuota(rates{Subject: "User:u", ProduceBytes: perSecond(1)})
	at := offsetOf(t, c.mustSend(sendHeader("T", 0, ""), []byte("x"))) // uses the quota of minutes
	c.drain("T", 0, 0, 1)
	for range count {
		c.mustCall(wire.RequestConsumerSendMsgBack, sendBackOf("G", at, -1), "")
	}
	b.stored("%DLQ%G", count)
	expectBusy(t, c.pull(pullAs("G", "T")), "sends messages back faster")
}

func TestOverloadRefusesNoRequestThatEndsWork(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDiskAt(disk, "store"), With("peregrine.unflushedMaxBytes=1048576"))
	c := dial(t, b.addr, wire.EncodingJSON)
	at := offsetOf(t, c.mustSend(sendHeader("T", 0, ""), []byte("a")))
	c.mustSend(sendHeader("T", 0, ""), []byte("b"))
	c.mustSend(sendHeader("T", 0, ""), []byte("c"))
	half := offsetOf(t, c.mustSend(sendHeader("T", 0, "TRAN_MSG\x01true\x02PGROUP\x01p\x02"), []byte("half")))
	c.drain("T", 0, 0, 3)
	poll := pop.Poll{Request: pop.Request{Group: "G", Topic: "T", QueueID: pop.AnyQueue, Count: 3, Invisible: time.Minute, FromMin: true}}
	if _, err := b.pops.Search(&poll, store.Blocking); err != nil {
		t.Fatal(err)
	}
	var handles []pop.Handle
	for _, m := range poll.Result.Messages {
		handles = append(handles, m.Handle)
	}
	poll.Result.Release()

	disk.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Gate: newGate(t)})
	c.mustSend(sendHeader("Other", 0, ""), make([]byte, 2<<20))
	expectBusy(t, c.send(sendHeader("T", 0, ""), []byte("x")), "unflushedMaxBytes")

	c.mustCall(wire.RequestConsumerSendMsgBack, sendBackOf("G", at, 1), "")
	c.mustCall(wire.RequestEndTransaction, wire.EndTransactionRequestHeader{ProducerGroup: "p", CommitLogOffset: half,
		CommitOrRollback: message.SysFlagTransactionCommit}, "")
	_, changed := b.pops.ChangeInvisible("G", "T", handles[0], 0, false)
	acked := b.pops.Ack("G", "T", handles[1:2])
	if forwarded := b.pops.DeadLetter("G", "T", handles[2]); changed != nil || acked != nil || forwarded != nil {
		t.Errorf("change: %v, ack: %v, dead letter: %v", changed, acked, forwarded)
	}
}

// sendBackAsGo sends a message back as rocketmq-client-go does, and then makes a request that the
// same worker queue serves. It reports whether the send-back has got a response.
func (c *testClient) sendBackAsGo(group string, at int64) (answered bool) {
	const version = 317
	opaque := c.next()
	c.write(wire.AppendRequest(nil, c.Encoding, wire.RequestConsumerSendMsgBack, opaque, 0, wire.LanguageGo, version,
		sendBackOf(group, at, 1), nil))
	c.write(wire.AppendRequest(nil, c.Encoding, wire.RequestGetConsumerListByGroup, c.next(), 0, wire.LanguageGo, version, nil, nil))
	if c.receive().Opaque != opaque {
		return false
	}
	c.receive()
	return true
}

func TestGoClientGetsNoResponseToASendBackThatIsNotStored(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica()).Pair()
	at := offsetOf(t, master.admin.mustSend(sendHeader("T", 0, ""), []byte("x")))
	for name, node := range map[string]*testBroker{"master": master, "slave": slave} {
		c := dial(t, node.addr, wire.EncodingJSON)
		master.produce.RejectInternal(errYielding)
		if c.sendBackAsGo("G", at) {
			t.Errorf("the %s passes on a rejection", name)
		}
		if cmd := c.call(wire.RequestConsumerSendMsgBack, sendBackOf("G", at, 1), nil); cmd.Code == 0 {
			t.Errorf("the %s does not tell another client", name)
		}
		master.produce.RejectInternal(nil)
		if !c.sendBackAsGo("G", at) || !c.sendBackAsGo("G", at+1) {
			t.Errorf("the %s withholds a success, or the response for a message that does not exist", name)
		}
	}
}

func TestReadOnlyBrokerStoresTheSendBacksOfTheGoClient(t *testing.T) {
	t.Parallel()
	b := Start(t, With("brokerPermission=4"))
	c := dial(t, b.addr, wire.EncodingJSON)
	at := offsetOf(t, c.mustSend(sendHeader("T", 0, ""), []byte("x")))
	if !c.sendBackAsGo("G", at) || b.store.Queue(message.ScheduleTopic, 0).Next() != 1 {
		t.Error("the retry is not stored")
	}
}

// Apache RocketMQ accepts such a message.
func TestSendBackWithoutRoomForItsPropertiesIsADeadLetter(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 1)
	properties := "k\x01" + strings.Repeat("v", message.PropertiesBytesMax-10) + "\x02"
	m := store.Message{Record: message.Record{Topic: []byte("T"), Body: []byte("x"), BodyCRC: message.BodyCRC([]byte("x")),
		Properties: []byte(properties), BornHost: b.storeHost}}
	if err := b.produce.Send(&m, false); err != nil {
		t.Fatal(err)
	}
	c.mustCall(wire.RequestConsumerSendMsgBack, sendBackOf("G", int64(m.PhyOffset), 1), "")
	testutil.Eventually(t, "the dead letter", func() bool { return b.store.Queue("%DLQ%G", 0).Max() == 1 })
}

// A consumer that lives through the power cut commits past the message afterwards.
func TestSyncFlushSyncsASendBackBeforeItsResponse(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDiskAt(disk, "store"), With("flushDiskType=SYNC_FLUSH"))
	c := dial(t, b.addr, wire.EncodingJSON)
	at := offsetOf(t, c.mustSend(sendHeader("T", 0, ""), []byte("x")))
	disk.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Wait: func() { time.Sleep(200 * time.Millisecond) }})
	c.mustCall(wire.RequestConsumerSendMsgBack, sendBackOf("G", at, 10), "")
	afterCut := disk.PowerCut(nil)
	b.stop()
	b = Start(t, OnDiskAt(afterCut, "store"))
	if retries := b.store.Queue(message.ScheduleTopic, 9).Next(); retries != 1 {
		t.Errorf("%d retries after the power cut", retries)
	}
}

// A commit reaches the log only within a second, so the file can be the first to have it.
func TestSavedOffsetsPassNoUnsyncedSendBack(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDiskAt(disk, "store"), With("flushIntervalCommitLog=60000"))
	b.state.PauseBatches(true)
	c := dial(t, b.addr, wire.EncodingJSON)
	at := offsetOf(t, c.mustSend(sendHeader("T", 0, ""), []byte("x")))

	// Only the first round has a state record, that of the retry topic, whose sync would do.
	const rounds = 2
	for offset := range message.QueueOffset(rounds) {
		c.mustCall(wire.RequestConsumerSendMsgBack, sendBackOf("G", at, 10), "")
		b.offsets.Set("G", "T", 0, offset)
		if err := b.offsets.Persist(); err != nil {
			t.Fatal(err)
		}
	}
	afterCut := disk.PowerCut(nil)
	b.stop()
	b = Start(t, OnDiskAt(afterCut, "store"))
	if retries := b.store.Queue(message.ScheduleTopic, 9).Next(); retries != rounds {
		t.Errorf("%d retries after the power cut, want %d", retries, rounds)
	}
}
