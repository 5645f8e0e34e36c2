package broker

import (
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/tiered"
	"peregrine/store/tiered/objstore"
	"peregrine/store/tiered/tiertest"
	"peregrine/wire"
)

// pendingSettings have a delay level that outlasts a test.
var pendingSettings = []string{"mappedFileSizeCommitLog=262144", "mappedFileSizeConsumeQueue=6000", "deleteCommitLogFilesInterval=0",
	"deleteConsumeQueueFilesInterval=0", "flushIntervalCommitLog=5", "flushCommitLogLeastPages=0", "messageDelayLevel=1h"}

// pendingMessages is one pending message of each kind, and a transaction that has ended.
type pendingMessages struct {
	open, ended *wire.EndTransactionRequestHeader
}

func (c *testClient) sendPending() (p pendingMessages) {
	c.t.Helper()
	c.put("T", "k=retried")
	c.expectReply(0, wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Group: "g", Offset: int64(c.at("T", 0, 0).PhyOffset), DelayLevel: 1}, "")
	c.mustSend(sendHeader("Delayed", 0, "DELAY\x011\x02"), []byte("delayed"))
	c.expectPop(popHeader("p", "T", 3_600_000), "retried")
	p.open = transactional{c}.begin("Tx", 0, "open", "")
	p.ended = transactional{c}.begin("Tx", 0, "ended", "")
	if cmd := (transactional{c}).commit(p.ended); cmd.Code != 0 {
		c.t.Fatal(cmd.Remark)
	}
	return p
}

// forceDeletion shrinks the disk until the log before end is gone.
func (b *testBroker) forceDeletion(disk *faultfs.FS, end message.PhyOffset) {
	b.t.Helper()
	b.persist()
	use, err := disk.DiskUsage("/data")
	if err != nil {
		b.t.Fatal(err)
	}
	disk.SetCapacity(100*use.Used, 87*use.Used)
	b.awaitRetention(end)
	disk.SetCapacity(0, 0)
}

func TestAgeTakesNoPendingMessage(t *testing.T) {
	t.Parallel()
	for name, send := range map[string]func(c *testClient) (finish func()){
		"delayed": func(c *testClient) func() {
			c.mustSend(sendHeader("T", 0, "DELAY\x011\x02"), []byte("x"))
			return nil
		},
		"half": func(c *testClient) func() {
			half := transactional{c}.begin("T", 0, "x", "")
			return func() { transactional{c}.commit(half) }
		},
		"popped": func(c *testClient) func() {
			c.put("T", "k=x")
			popped := c.expectPop(popHeader("p", "T", 3_600_000), "x")
			return func() { c.expectReply(0, wire.RequestAckMessage, &popped[0].ack, "") }
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := Start(t, With(pendingSettings...), With("fileReservedTime=0"))
			c := dial(t, b.addr, wire.EncodingJSON)
			finish := send(c)
			c.fillLog(b)
			c.fillLog(b)
			b.persist()
			for range 3 {
				b.awaitRetention(0)
			}
			if b.store.MinPhy() != 0 {
				t.Fatal("the file has expired")
			}
			if finish != nil {
				finish()
				b.persist()
				b.awaitRetention(1)
			}
		})
	}
}

func TestForcedLossOfPendingMessagesIsCounted(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), With(pendingSettings...))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.sendPending()
	c.fillLog(b)
	b.forceDeletion(disk, 1)
	if r := b.Stats().Retention; r.LostDelayed != 2 || r.LostHalf != 1 || r.LostPopped != 1 {
		t.Errorf("%+v", r)
	}
	for _, kind := range []string{"delayed messages=2", "half messages=1", "popped messages=1"} {
		if !strings.Contains(b.lines.String(), "kind="+kind) {
			t.Errorf("no line says %s", kind)
		}
	}
}

// The disk limit deletes the pending messages long before the next periodic upload.
func TestPendingMessagesWaitInTheTier(t *testing.T) {
	t.Parallel()
	for _, event := range []string{"nothing", "kill", "kill while the tier is down", "restore", "deleted topic"} {
		t.Run(event, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			objects := &tiertest.Store{Store: objstore.NewDir(faultfs.New(), "/tier")}
			settings := append(slices.Clone(pendingSettings), "peregrine.tier=/tier", "peregrine.tierIntervalMs=3600000")
			b := Start(t, OnDisk(disk), WithObjects(objects), With(settings...))
			c := dial(t, b.addr, wire.EncodingJSON)
			b.syncTier()
			p := c.sendPending()
			if event == "deleted topic" {
				c.expectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "Tx"}, "")
			}
			for range 2 { // the second time, the op message leaves the log too
				end := b.store.Wrote()
				c.fillLog(b)
				b.forceDeletion(disk, end)
			}
			if r := b.Stats().Retention; r.LostDelayed+r.LostHalf+r.LostPopped != 0 || b.Stats().Tier.Gaps != 0 {
				t.Errorf("%+v, %+v", r, b.Stats().Tier)
			}

			switch event {
			case "nothing":
				cfg := *b.Config
				cfg.Tier = ""
				off, err := tiered.OpenSwitchedOff(tiered.Options{FS: disk, Config: &cfg, Store: b.store, Logger: b.Logger})
				if err == nil {
					err = off.CheckPending(message.ScheduleTopic)
				}
				if err == nil || !strings.Contains(err.Error(), "only in the tier") {
					t.Errorf("a start without the tier: %v", err)
				}
			case "deleted topic":
				b.syncTier()
				c.expectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "Filler"}, "")
				expectRemark(t, transactional{c}.commit(p.open), wire.ResponseTopicNotExist, "deleted")
				return
			case "restore":
				b.stop()
				disk = faultfs.New()
				if _, err := tiered.Restore(t.Context(), tiered.Offline{FS: disk, Config: b.Config, Objects: objects}); err != nil {
					t.Fatal(err)
				}
			case "kill", "kill while the tier is down":
				disk = disk.Kill()
				objects.Set(tiertest.Down)
				b.stop()
				if event == "kill" {
					objects.Set(tiertest.None)
				}
			}
			if event != "nothing" {
				b = Start(t, OnDisk(disk), WithObjects(objects), With(settings...), With("messageDelayLevel=0s"))
				c = dial(t, b.addr, wire.EncodingJSON)
				time.Sleep(10 * time.Millisecond)
				objects.Set(tiertest.None)
				c.expectAll("Delayed", "delayed")
				c.expectAll("%RETRY%g", "retried")
			}
			for _, half := range []*wire.EndTransactionRequestHeader{p.ended, p.open} {
				testutil.Eventually(t, "the commit", func() bool { return transactional{c}.commit(half).Code == 0 })
			}
			c.expectAll("Tx", "ended open")
			if got := b.store.Queue("Tx", 0).Next(); got != 2 {
				t.Errorf("%d messages are committed", got)
			}
		})
	}
}

func TestTierExpiresNoPendingMessage(t *testing.T) {
	t.Parallel()
	settings := append(slices.Clone(pendingSettings), "peregrine.tier=/tier", "fileReservedTime=0")
	o := Options{Objects: objstore.NewDir(faultfs.New(), "/tier")}
	b := Start(t, WithClosedPorts(), WithOptions(o), With(settings...))
	b.tier.Now = func() message.Millis { return now() + 100*3600_000 } // every block is too old
	b.OpenPorts()
	c := dial(t, b.addr, wire.EncodingJSON)
	p := c.sendPending()
	b.persist()
	c.offload(b)
	b.syncTier()
	for topic, kept := range map[string]bool{message.ScheduleTopic: true, topics.HalfTopic: true, "T": true, "Tx": false} {
		if q := b.store.Queue(topic, 0); q.Min() == 0 || kept != (q.First() == 0) {
			t.Errorf("%s begins at %d, and in the log at %d", topic, q.First(), q.Min())
		}
	}
	if cmd := (transactional{c}).commit(p.open); cmd.Code != 0 {
		t.Error(cmd.Remark)
	}
}

// The source stays in the tier, so only the saved offset can prevent a second delivery.
func TestDelayedMessageIsNotRepeatedAfterItsCopyHasLeftTheLog(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	settings := tierSettings("/tier", "messageDelayLevel=0s", "flushDelayOffsetInterval=3600000")
	objects := newLimitedTier()
	b := Start(t, OnDisk(disk), WithObjects(objects), With(settings...))
	c := b.Connect()
	for _, body := range []string{"a", "b"} { // the first save follows the start, and may count a
		c.mustSend(sendHeader("T", 0, "DELAY\x011\x02"), []byte(body))
		c.offload(b)
	}
	disk = disk.Kill()
	objects.limit.Store(0)
	b.stop()

	b = Start(t, OnDisk(disk), WithObjects(objects.Store), With(settings...))
	c = dial(t, b.addr, wire.EncodingJSON)
	c.mustSend(sendHeader("T", 0, "DELAY\x011\x02"), []byte("c"))
	c.expectAll("T", "a b c")
}

func TestDiskLimitDeletesAsSoonAsItsUploadIsDone(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	settings := append(slices.Clone(pendingSettings), "peregrine.tier=/tier", "peregrine.tierIntervalMs=3600000",
		"cleanResourceInterval=3600000")
	b := Start(t, OnDisk(disk), WithObjects(newLimitedTier()), With(settings...))
	c := b.Connect()
	b.syncTier()
	end := c.fillLog(b)
	if err := b.produce.Durable(end); err != nil {
		t.Fatal(err)
	}
	disk.SetCapacity(1<<30, 880<<20)
	b.store.DeleteExpiredLog()
	testutil.Eventually(t, "the deletion", func() bool { return b.store.MinPhy() > 0 })
}

// After a restart, nothing in the log tells how these transactions have ended.
func TestCommitThatDeliversNothingIsRejected(t *testing.T) {
	t.Parallel()
	for _, outcome := range []string{"discarded", "rolled back"} {
		t.Run(outcome, func(t *testing.T) {
			t.Parallel()
			r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory(), append([]string{"transactionCheckMax=1"}, quickChecks...)...)))
			c := transactional{r.testClient}
			half := c.begin("Tx", 0, "x", "")
			if outcome == "discarded" {
				c.join()
				c.respondToChecks(1, func(string) int32 { return 0 })
				testutil.Eventually(t, "the discard", func() bool { return r.b.transactions.Stats().Discarded == 1 })
			} else {
				half.CommitOrRollback = message.SysFlagTransactionRollback
				r.expectReply(0, wire.RequestEndTransaction, half, "")
			}
			r.offload(r.b)
			r.restart()
			expectRemark(t, transactional{r.testClient}.commit(half), wire.ResponseIllegalOperation, "no committed message")
		})
	}
}

func TestFullTombstoneListKeepsWhatPendingMessagesNeed(t *testing.T) {
	t.Parallel()
	codes := map[string]wire.ResponseCode{"TIMER_DELAY_SEC\x013600\x02": 0, "DELAY\x011\x02": wire.ResponseSystemError}
	for properties, want := range codes {
		r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory(), pendingSettings...)))
		r.mustSend(sendHeader("T", 0, properties), []byte("x"))
		r.deleteTopic("T")
		tombstones := map[string]datadir.Tombstone{"T": {At: r.b.store.DeletedTopics()["T"]}}
		testutil.Eventually(t, "the timer", func() bool { r.b.settle(); return r.b.timers.Stats().Uncopied == 0 })
		r.restart(pendingSettings...) // saves it, for which retention would wait
		r.offload(r.b)
		r.b.stop()
		for i := 1; i < datadir.TombstonesMax; i++ {
			tombstones[strconv.Itoa(i)] = datadir.Tombstone{At: 1}
		}
		if err := datadir.WriteTombstones(r.disk, "/data", tombstones); err != nil {
			t.Fatal(err)
		}

		r.restart(pendingSettings...)
		r.expectReply(want, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Filler"}, "")
		if !r.b.store.TopicDeletedAfter("T", 0) {
			t.Errorf("%q: the tombstone is gone", properties)
		}
	}
}

func TestTimersKeepOnlyTheTombstonesOfTheirTopics(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), With(expiringCompaction...))
	c := dial(t, b.addr, wire.EncodingJSON)
	restart := func() {
		b = Start(t, OnDisk(disk), With(expiringCompaction...))
		c = dial(t, b.addr, wire.EncodingJSON)
	}
	deleteTopic := func(name string) {
		c.mustCall(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: name}, "")
	}
	c.mustSend(sendHeader("Timed", 0, inAnHour), []byte("x"))
	c.mustSend(sendHeader("Plain", 0, ""), []byte("x"))
	deleteTopic("Timed")
	deleteTopic("Plain")
	testutil.Eventually(t, "the timer", func() bool { b.settle(); return b.timers.Stats().Uncopied == 0 })
	b.stop() // saves it, for which retention would wait
	restart()
	end := b.store.Wrote()
	c.fillLog(b)
	b.awaitRetention(end)
	deleteTopic("Filler")
	if kept := b.store.DeletedTopics(); kept["Timed"] == 0 || kept["Plain"] != 0 {
		t.Errorf("tombstones: %v", kept)
	}

	// Without its state file, the broker does not know the topics of its timers.
	b.stop()
	overwrite(t, disk, "/data/peregrine.timers/state.json", nil)
	restart()
	b.stop()
	restart()
	if deleteTopic("Other"); b.store.DeletedTopics()["Timed"] == 0 {
		t.Error("the tombstone is gone after the loss of the state file")
	}
}

// After a restart, only the committed message tells how the transaction has ended.
func TestRepeatedCommitWaitsForTheTier(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	settings := append(slices.Clone(pendingSettings), "peregrine.tier=/tier", "fileReservedTime=0")
	o := Options{Objects: objstore.NewDir(faultfs.New(), "/tier")}
	b := Start(t, OnDisk(disk), WithOptions(o), With(settings...))
	c := dial(t, b.addr, wire.EncodingJSON)
	half := transactional{c}.begin("Tx", 0, "x", "")
	transactional{c}.commit(half)
	c.offload(b)
	b.stop()

	b = Start(t, OnDisk(disk), WithOptions(o), With(settings...))
	c = dial(t, b.addr, wire.EncodingJSON)
	if cmd := (transactional{c}).commit(half); cmd.Code != 0 {
		t.Errorf("code %d: %s", cmd.Code, cmd.Remark)
	}
}
