package broker_test

import (
	"strings"
	"testing"
	"time"

	"peregrine/broker"
	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/pop"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

func TestOverloadRefusesNoRequestThatEndsWork(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDiskAt(disk, "store"), With(AsyncFlush, LargeFiles, "peregrine.unflushedMaxBytes=1048576"))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	at := OffsetOf(t, c.MustSend(SendHeader("T", 0, ""), []byte("a")))
	c.MustSend(SendHeader("T", 0, ""), []byte("b"))
	c.MustSend(SendHeader("T", 0, ""), []byte("c"))
	half := OffsetOf(t, c.MustSend(SendHeader("T", 0, "TRAN_MSG\x01true\x02PGROUP\x01p\x02"), []byte("half")))
	c.Drain("T", 0, 0, 3)
	poll := pop.Poll{Request: pop.Request{Group: "G", Topic: "T", QueueID: pop.AnyQueue, Count: 3, Invisible: time.Minute, FromMin: true}}
	if _, err := b.Parts().Pops.Search(&poll, store.Blocking); err != nil {
		t.Fatal(err)
	}
	var handles []pop.Handle
	for _, m := range poll.Result.Messages {
		handles = append(handles, m.Handle)
	}
	poll.Result.Release()

	disk.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: NewGate(t)})
	c.MustSend(SendHeader("Other", 0, ""), make([]byte, 2<<20))
	ExpectBusy(t, c.Send(SendHeader("T", 0, ""), []byte("x")), "unflushedMaxBytes")

	c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, 1), "")
	c.MustCall(wire.RequestEndTransaction, wire.EndTransactionRequestHeader{ProducerGroup: "p", CommitLogOffset: half,
		CommitOrRollback: message.SysFlagTransactionCommit}, "")
	_, changed := b.Parts().Pops.ChangeInvisible(account.None, "G", "T", handles[0], 0, false)
	acked := b.Parts().Pops.Ack("G", "T", handles[1:2])
	if forwarded := b.Parts().Pops.DeadLetter("G", "T", handles[2]); changed != nil || acked != nil || forwarded != nil {
		t.Errorf("change: %v, ack: %v, dead letter: %v", changed, acked, forwarded)
	}
}

func TestGoClientGetsNoResponseToASendBackThatIsNotStored(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica()).Pair()
	at := OffsetOf(t, master.Admin.MustSend(SendHeader("T", 0, ""), []byte("x")))
	for name, node := range map[string]*Broker{"master": master, "slave": slave} {
		c := Dial(t, node.Addr, wire.EncodingJSON)
		master.Parts().Produce.RejectInternal(broker.YieldingRejection)
		c.SendBackAsGo("G", at)
		if !c.IsResponseWithheld() {
			t.Errorf("the %s passes on a rejection", name)
		}
		if cmd := c.Call(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, 1), nil); cmd.Code == 0 {
			t.Errorf("the %s does not tell another client", name)
		}
		master.Parts().Produce.RejectInternal(nil)
		c.SendBackAsGo("G", at)
		c.ExpectCode(wire.ResponseSuccess)
		c.SendBackAsGo("G", at+1)
		if c.Receive().Code == 0 {
			t.Errorf("the %s accepts a message that does not exist", name)
		}
	}
}

func TestHeldPullOfTheGoClientIsAnsweredAtShutdown(t *testing.T) {
	t.Parallel()
	b, c := Start(t).ConnectWithTopic()
	const goClientVersion = 317
	fields := struct {
		Group   string `wire:"consumerGroup"`
		Topic   string `wire:"topic"`
		Queue   int32  `wire:"queueId"`
		Offset  int64  `wire:"queueOffset"`
		Count   int32  `wire:"maxMsgNums"`
		Flags   int32  `wire:"sysFlag"`
		Commit  int64  `wire:"commitOffset"`
		Suspend int64  `wire:"suspendTimeoutMillis"`
		Version int64  `wire:"subVersion"`
	}{Group: "G", Topic: "T", Count: 32, Flags: wire.PullSysFlagSuspend, Suspend: 20_000}
	c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestPullMessage, c.Next(), 0, wire.LanguageGo, goClientVersion, fields, nil))
	testutil.Eventually(t, "the pull is held", func() bool { return b.Parts().Polls.Held() == 1 })
	b.Shutdown()
	c.ExpectCode(wire.ResponseServiceNotAvailable)
}

// Apache RocketMQ accepts such a message.
func TestSendBackWithoutRoomForItsPropertiesIsADeadLetter(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	properties := "k\x01" + strings.Repeat("v", message.PropertiesBytesMax-10) + "\x02"
	m := store.Message{Record: message.Record{Topic: []byte("T"), Body: []byte("x"), BodyCRC: message.BodyCRC([]byte("x")),
		Properties: []byte(properties), BornHost: brokertest.Host}}
	if err := b.Parts().Produce.Send(&m, false); err != nil {
		t.Fatal(err)
	}
	c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", int64(m.PhyOffset), 1), "")
	testutil.Eventually(t, "the dead letter", func() bool { return b.Store.Queue("%DLQ%G", 0).Max() == 1 })
}

// A commit reaches the log only within a second, so the file can be the first to have it.
func TestSavedOffsetsPassNoUnsyncedSendBack(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDiskAt(disk, "store"), With(AsyncFlush, "flushIntervalCommitLog=60000"))
	b.Parts().State.PauseBatches(true)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	at := OffsetOf(t, c.MustSend(SendHeader("T", 0, ""), []byte("x")))

	// Only the first round has a state record, that of the retry topic, whose sync would do.
	const rounds = 2
	for offset := range message.QueueOffset(rounds) {
		c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, 10), "")
		b.Parts().Offsets.Set("G", "T", 0, offset)
		if err := b.Parts().Offsets.Persist(); err != nil {
			t.Fatal(err)
		}
	}
	afterCut := disk.PowerCut(nil)
	b.Shutdown()
	b = Start(t, OnDiskAt(afterCut, "store"))
	if retries := b.Store.Queue(message.ScheduleTopic, 9).Next(); retries != rounds {
		t.Errorf("%d retries after the power cut, want %d", retries, rounds)
	}
}
