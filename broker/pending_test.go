package broker_test

import (
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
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

func sendPending(c *Client) (p pendingMessages) {
	c.T.Helper()
	c.Put("T", "k=retried")
	c.ExpectReply(0, wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Group: "g", Offset: int64(c.At("T", 0, 0).PhyOffset), DelayLevel: 1}, "")
	c.MustSend(SendHeader("Delayed", 0, "DELAY\x011\x02"), []byte("delayed"))
	c.ExpectPop(PopHeader("p", "T", 3_600_000), "retried")
	p.open = Transactional{Client: c}.Begin("Tx", 0, "open", "")
	p.ended = Transactional{Client: c}.Begin("Tx", 0, "ended", "")
	if cmd := commitHalf((Transactional{Client: c}), p.ended); cmd.Code != 0 {
		c.T.Fatal(cmd.Remark)
	}
	return p
}

// forceDeletion shrinks the disk until the log before end is gone.
func forceDeletion(b *Broker, disk *faultfs.FS, end message.PhyOffset) {
	b.T.Helper()
	b.Persist()
	use, err := disk.DiskUsage("/data")
	if err != nil {
		b.T.Fatal(err)
	}
	disk.SetCapacity(100*use.Used, 87*use.Used)
	b.AwaitRetention(end)
	disk.SetCapacity(0, 0)
}

func TestForcedLossOfPendingMessagesIsCounted(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), With(pendingSettings...), With("cleanFileForciblyEnable=true"))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	sendPending(c)
	c.FillLog(b)
	forceDeletion(b, disk, 1)
	if r := b.Stats().Retention; r.LostDelayed != 2 || r.LostHalf != 1 || r.LostPopped != 1 {
		t.Errorf("%+v", r)
	}
	for _, kind := range []string{"delayed messages=2", "half messages=1", "popped messages=1"} {
		if !strings.Contains(b.Log.String(), "kind="+kind) {
			t.Errorf("no line says %s", kind)
		}
	}
	b.Shutdown()
	b = Start(t, OnDisk(disk), With(pendingSettings...))
	b.Admin = b.Connect()
	info := runtimeInfo(t, b)
	if got, want := info["peregrineLosses"], "has deleted pending messages [kind=delayed messages=2"; !strings.Contains(got, want) {
		t.Errorf("after a restart, health gets %q, want it to contain %q", got, want)
	}
	testutil.Equal(t, "fault", info["peregrineFault"], "")
	if err := disk.Remove(b.Store.Losses().Path); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the end of the report", func() bool { return runtimeInfo(t, b)["peregrineLosses"] == "" })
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
			c := Dial(t, b.Addr, wire.EncodingJSON)
			syncTier(b)
			p := sendPending(c)
			if event == "deleted topic" {
				c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "Tx"}, "")
			}
			for range 2 { // the second time, the op message leaves the log too
				end := b.Store.Wrote()
				c.FillLog(b)
				forceDeletion(b, disk, end)
			}
			if r := b.Stats().Retention; r.LostDelayed+r.LostHalf+r.LostPopped != 0 || b.Stats().Tier.Gaps != 0 {
				t.Errorf("%+v, %+v", r, b.Stats().Tier)
			}

			switch event {
			case "nothing":
				cfg := *b.Config
				cfg.Tier = ""
				off, err := tiered.OpenSwitchedOff(tiered.Options{FS: disk, Config: &cfg, Store: b.Store, Logger: b.Logger})
				if err == nil {
					err = off.CheckPending(message.ScheduleTopic)
				}
				if err == nil || !strings.Contains(err.Error(), "only in the tier") {
					t.Errorf("a start without the tier: %v", err)
				}
			case "deleted topic":
				syncTier(b)
				c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "Filler"}, "")
				ExpectRemark(t, commitHalf(Transactional{Client: c}, p.open), wire.ResponseTopicNotExist, "deleted")
				return
			case "restore":
				b.Shutdown()
				disk = faultfs.New()
				if _, err := tiered.Restore(t.Context(), tiered.Offline{FS: disk, Config: b.Config, Objects: objects}); err != nil {
					t.Fatal(err)
				}
			case "kill", "kill while the tier is down":
				disk = disk.Kill()
				objects.Set(tiertest.Down)
				b.Shutdown()
				if event == "kill" {
					objects.Set(tiertest.None)
				}
			}
			if event != "nothing" {
				b = Start(t, OnDisk(disk), WithObjects(objects), With(settings...), With("messageDelayLevel=0s"))
				c = Dial(t, b.Addr, wire.EncodingJSON)
				time.Sleep(10 * time.Millisecond)
				objects.Set(tiertest.None)
				c.ExpectAll("Delayed", "delayed")
				c.ExpectAll("%RETRY%g", "retried")
			}
			for _, half := range []*wire.EndTransactionRequestHeader{p.ended, p.open} {
				testutil.Eventually(t, "the commit", func() bool { return commitHalf(Transactional{Client: c}, half).Code == 0 })
			}
			c.ExpectAll("Tx", "ended open")
			if got := b.Store.Queue("Tx", 0).Next(); got != 2 {
				t.Errorf("%d messages are committed", got)
			}
		})
	}
}

func TestTierExpiresNoPendingMessage(t *testing.T) {
	t.Parallel()
	settings := append(slices.Clone(pendingSettings), "peregrine.tier=/tier", "fileReservedTime=0")
	o := broker.Options{Objects: objstore.NewDir(faultfs.New(), "/tier")}
	b := Start(t, WithClosedPorts(), WithOptions(o), With(settings...))
	b.Parts().Tier.Now = func() message.Millis { return Now() + 100*3600_000 } // every block is too old
	b.OpenPorts()
	c := Dial(t, b.Addr, wire.EncodingJSON)
	p := sendPending(c)
	b.Persist()
	offload(c, b)
	syncTier(b)
	for topic, kept := range map[string]bool{message.ScheduleTopic: true, topics.HalfTopic: true, "T": true, "Tx": false} {
		if q := b.Store.Queue(topic, 0); q.Min() == 0 || kept != (q.First() == 0) {
			t.Errorf("%s begins at %d, and in the log at %d", topic, q.First(), q.Min())
		}
	}
	if cmd := commitHalf((Transactional{Client: c}), p.open); cmd.Code != 0 {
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
		c.MustSend(SendHeader("T", 0, "DELAY\x011\x02"), []byte(body))
		offload(c, b)
	}
	disk = disk.Kill()
	objects.limit.Store(0)
	b.Shutdown()

	b = Start(t, OnDisk(disk), WithObjects(objects.Store), With(settings...))
	c = Dial(t, b.Addr, wire.EncodingJSON)
	c.MustSend(SendHeader("T", 0, "DELAY\x011\x02"), []byte("c"))
	c.ExpectAll("T", "a b c")
}

func TestDiskLimitDeletesAsSoonAsItsUploadIsDone(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	settings := append(slices.Clone(pendingSettings), "peregrine.tier=/tier", "peregrine.tierIntervalMs=3600000",
		"cleanResourceInterval=3600000")
	b := Start(t, OnDisk(disk), WithObjects(newLimitedTier()), With(settings...))
	c := b.Connect()
	syncTier(b)
	end := c.FillLog(b)
	if err := b.Parts().Produce.Durable(end); err != nil {
		t.Fatal(err)
	}
	disk.SetCapacity(1<<30, 880<<20)
	b.Store.DeleteExpiredLog()
	testutil.Eventually(t, "the deletion", func() bool { return b.Store.MinPhy() > 0 })
}

// After a restart, nothing in the log tells how these transactions have ended.
func TestCommitThatDeliversNothingIsRejected(t *testing.T) {
	t.Parallel()
	for _, outcome := range []string{"discarded", "rolled back"} {
		t.Run(outcome, func(t *testing.T) {
			t.Parallel()
			r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory(), append([]string{"transactionCheckMax=1"}, QuickChecks...)...)))
			c := Transactional{Client: r.Client}
			half := c.Begin("Tx", 0, "x", "")
			if outcome == "discarded" {
				c.Join()
				c.RespondToChecks(1, func(string) int32 { return 0 })
				testutil.Eventually(t, "the discard", func() bool { return r.b.Parts().Transactions.Stats().Discarded == 1 })
			} else {
				half.CommitOrRollback = message.SysFlagTransactionRollback
				r.ExpectReply(0, wire.RequestEndTransaction, half, "")
			}
			offload(r.Client, r.b)
			r.restart()
			ExpectRemark(t, commitHalf(Transactional{Client: r.Client}, half), wire.ResponseIllegalOperation, "no committed message")
		})
	}
}

func TestFullTombstoneListKeepsWhatPendingMessagesNeed(t *testing.T) {
	t.Parallel()
	codes := map[string]wire.ResponseCode{"TIMER_DELAY_SEC\x013600\x02": 0, "DELAY\x011\x02": wire.ResponseSystemError}
	for properties, want := range codes {
		r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory(), pendingSettings...)))
		r.MustSend(SendHeader("T", 0, properties), []byte("x"))
		r.DeleteTopic("T")
		tombstones := map[string]datadir.Tombstone{"T": {At: r.b.Store.DeletedTopics()["T"]}}
		testutil.Eventually(t, "the timer", func() bool { r.b.Settle(); return r.b.Parts().Timers.Stats().Uncopied == 0 })
		r.restart(pendingSettings...) // saves it, for which retention would wait
		offload(r.Client, r.b)
		r.b.Shutdown()
		for i := 1; i < datadir.TombstonesMax; i++ {
			tombstones[strconv.Itoa(i)] = datadir.Tombstone{At: 1}
		}
		if err := datadir.WriteTombstones(r.disk, "/data", tombstones); err != nil {
			t.Fatal(err)
		}

		r.restart(pendingSettings...)
		r.ExpectReply(want, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Filler"}, "")
		if !r.b.Store.TopicDeletedAfter("T", 0) {
			t.Errorf("%q: the tombstone is gone", properties)
		}
	}
}

func TestTimersKeepOnlyTheTombstonesOfTheirTopics(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), With(ExpiringCompaction...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	restart := func() {
		b = Start(t, OnDisk(disk), With(ExpiringCompaction...))
		c = Dial(t, b.Addr, wire.EncodingJSON)
	}
	deleteTopic := func(name string) {
		c.MustCall(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: name}, "")
	}
	c.MustSend(SendHeader("Timed", 0, InAnHour), []byte("x"))
	c.MustSend(SendHeader("Plain", 0, ""), []byte("x"))
	deleteTopic("Timed")
	deleteTopic("Plain")
	testutil.Eventually(t, "the timer", func() bool { b.Settle(); return b.Parts().Timers.Stats().Uncopied == 0 })
	b.Shutdown() // saves it, for which retention would wait
	restart()
	end := b.Store.Wrote()
	c.FillLog(b)
	b.AwaitRetention(end)
	deleteTopic("Filler")
	if kept := b.Store.DeletedTopics(); kept["Timed"] == 0 || kept["Plain"] != 0 {
		t.Errorf("tombstones: %v", kept)
	}

	// Without its state file, the broker does not know the topics of its timers.
	b.Shutdown()
	overwrite(t, disk, "/data/peregrine.timers/state.json", nil)
	restart()
	b.Shutdown()
	restart()
	if deleteTopic("Other"); b.Store.DeletedTopics()["Timed"] == 0 {
		t.Error("the tombstone is gone after the loss of the state file")
	}
}

// After a restart, only the committed message tells how the transaction has ended.
func TestRepeatedCommitWaitsForTheTier(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	settings := append(slices.Clone(pendingSettings), "peregrine.tier=/tier", "fileReservedTime=0")
	o := broker.Options{Objects: objstore.NewDir(faultfs.New(), "/tier")}
	b := Start(t, OnDisk(disk), WithOptions(o), With(settings...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	half := Transactional{Client: c}.Begin("Tx", 0, "x", "")
	commitHalf(Transactional{Client: c}, half)
	offload(c, b)
	b.Shutdown()

	b = Start(t, OnDisk(disk), WithOptions(o), With(settings...))
	c = Dial(t, b.Addr, wire.EncodingJSON)
	if cmd := commitHalf((Transactional{Client: c}), half); cmd.Code != 0 {
		t.Errorf("code %d: %s", cmd.Code, cmd.Remark)
	}
}

func TestAPoppedMessageKeepsNoExpiredFileOnAFullDisk(t *testing.T) {
	t.Parallel()
	for _, filler := range []string{"other", "u", "root"} { // root has no share, and fills it completely
		t.Run(filler, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			disk.SetCapacity(24<<20, 0)
			b := Start(t, OnDisk(disk), With(pendingSettings...), WithACL())
			b.AddUser("other", "Allow * Pub")
			c := b.AddUser("u", "Allow * Pub,Sub")
			c.Put("T", "k=x")
			popped := c.ExpectPop(PopHeader("p", "T", 60_000), "x")
			producer := b.As(filler)
			sends := func() bool { return producer.Send(SendHeader("Other", 0, ""), make([]byte, 50_000)).Code == 0 }
			for sends() {
			}
			b.Persist()
			b.Admin.MustCall(wire.RequestUpdateBrokerConfig, nil, "fileReservedTime=0")
			b.AwaitRetention(b.Store.Wrote() / 2)
			if n := b.Stats().Retention.LostPopped; n > 0 {
				t.Errorf("%d popped messages are lost", n)
			}
			b.Admin.MustCall(wire.RequestUpdateBrokerConfig, nil, "fileReservedTime=72")
			disk.SetCapacity(1<<30, 0) // a deleted file is freed only a minute later
			c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(popped[0].Ack, 0), "")
			c.ExpectPop(PopHeader("p", "T", 60_000), "x'")
		})
	}
}

func TestASlaveKnowsTheCopyOfAPoppedMessage(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica(), With(pendingSettings...), With("fileReservedTime=0")).Pair()
	a.Admin.Put("T", "k=x")
	popped := a.Admin.ExpectPop(PopHeader("p", "T", 60_000), "x")
	a.Admin.FillLog(a)
	a.Store.SetShortOfSpace(true)
	for _, replica := range []*Broker{a, b} {
		replica.Persist()
		replica.AwaitRetention(1)
	}
	a.HandOver(1, b, 2)
	b.Admin.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(popped[0].Ack, 0), "")
	b.Admin.ExpectPop(PopHeader("p", "T", 60_000), "x'")
}

// The oldest file of the slave looks a month older than the same file of the master.
func TestASlaveKeepsPoppedMessagesForAFailover(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica(), With(pendingSettings...)).Pair()
	a.Admin.Put("T", "k=x")
	popped := a.Admin.ExpectPop(PopHeader("p", "T", 600_000), "x")
	a.Admin.FillLog(a)
	testutil.Eventually(t, "the slave's log", func() bool { return b.Store.Flushed() >= a.Store.Wrote() })
	backdate(t, b.Disk.(*faultfs.FS), b.Store.CommitLog().Segments()[0].Path, 30*24*time.Hour)
	expectMoved(b)

	a.HandOver(1, b, 2)
	b.Admin.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(popped[0].Ack, 0), "")
	b.Admin.ExpectPop(PopHeader("p", "T", 60_000), "x'")
}

func TestPoppedMessageThatASlaveHadToDeleteIsALossOnceItIsElected(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica(), With(pendingSettings...), With("cleanFileForciblyEnable=true")).Pair()
	a.Admin.Put("T", "k=x")
	popped := a.Admin.ExpectPop(PopHeader("p", "T", 600_000), "x")
	a.Admin.FillLog(a)
	testutil.Eventually(t, "the slave's log", func() bool { return b.Store.Flushed() >= a.Store.Wrote() })
	forceDeletion(b, b.Disk.(*faultfs.FS), 1)
	testutil.Equal(t, "losses of the slave", runtimeInfo(t, b)["peregrineLosses"], "")
	a.HandOver(1, b, 2)
	b.Admin.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(popped[0].Ack, 0), "")
	testutil.Eventually(t, "the loss", func() bool {
		return strings.Contains(runtimeInfo(t, b)["peregrineLosses"], "group=p topic=T queue=0 offset=0")
	})
}

// backdate makes a file look as if it was last written that long ago.
func backdate(t *testing.T, disk *faultfs.FS, path string, age time.Duration) {
	t.Helper()
	file, err := disk.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	disk.SetClock(func() time.Time { return time.Now().Add(-age) })
	defer disk.SetClock(time.Now)
	if _, err := file.WriteAt([]byte{0}, 0); err != nil { // the high byte of a record's size
		t.Fatal(err)
	}
}
