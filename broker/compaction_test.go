package broker_test

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/compaction"
	"peregrine/store/inspect"
	"peregrine/store/repair"
	"peregrine/wire"
)

const compacted = "+cleanup.policy=COMPACTION"

// awaitCompaction waits until everything is copied and n messages are left.
func awaitCompaction(b *Broker, n int64) {
	b.T.Helper()
	b.Settle()
	testutil.Eventually(b.T, fmt.Sprint(n, " compacted messages"), func() bool {
		stats := b.Parts().Compactor.Stats()
		return stats.Behind == 0 && stats.Messages == n
	})
}

func TestCompactionTopic(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	b := Start(t, InDir(dir), With(ExpiringCompaction...), With(AsyncFlush))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateWith("T", compacted)
	ExpectRemark(t, c.Send(SendHeader("T", 0, "KEYS\x01 \x02"), []byte("x")), wire.ResponseMessageIllegal, "key is missing")
	ExpectRemark(t, c.Send(SendHeader("T", 0, "KEYS\x01k\x02"), make([]byte, 110_000)), wire.ResponseMessageIllegal,
		"compactionMappedFileSize")
	keyless := SendHeader("T", 0, "KEYS\x01k\x02")
	keyless.Batch = true
	ExpectRemark(t, c.Send(keyless, message.AppendBatchElement(nil, 0, []byte("x"), nil)), wire.ResponseMessageIllegal, "key is missing")
	c.Put("T", "a=old b=b1 gone=g1 "+strings.Repeat("a=old ", 1000)+"a=a1 gone=") // the gap is longer than a scan
	awaitCompaction(b, 3)
	b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 0)
	for range 12 {
		c.MustSend(SendHeader("Other", 0, ""), make([]byte, 50_000))
	}
	testutil.Eventually(t, "retention", func() bool { b.Store.DeleteExpiredLog(); return b.Store.Queue("T", 0).Min() == 1005 })
	c.ExpectReply(0, wire.RequestCleanExpiredConsumeQueue, nil, "")
	if lost := b.Stats().Lost; lost != 0 {
		t.Errorf("%d messages count as lost", lost)
	}
	for run := range 3 { // running, restarted, and without the ordinary queue
		expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 1005: 1+1 1003+1 1004+1")
		expectRecords(c, PullHeader("T", 0, 2, "a1"), "0 to 1005: 1003+1")
		c.ExpectPop(PopHeader(fmt.Sprint("p", run), "T", 1), " a1 b1")
		b.Shutdown()
		if run == 1 {
			_ = os.RemoveAll(filepath.Join(dir, "consumequeue/T"))
		}
		b = Start(t, InDir(dir), With(ExpiringCompaction...))
		c = Dial(t, b.Addr, wire.EncodingJSON)
	}
	c.Put("T", "b=b2")
	awaitCompaction(b, 3)
	expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 1006: 1003+1 1004+1 1005+1")
	back := &wire.ConsumerSendMsgBackRequestHeader{Group: "g", OriginTopic: "T", OriginMsgID: "a1",
		Offset: int64(Records(t, c.Pull(PullHeader("T", 0, 1005, "*")).Body)[0].PhyOffset)}
	ExpectRemark(t, c.Call(wire.RequestConsumerSendMsgBack, back, nil), wire.ResponseSystemError, "another message")
	back.OriginMsgID = "b2"
	c.ExpectReply(0, wire.RequestConsumerSendMsgBack, back, "")

	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
	if left, _ := filepath.Glob(filepath.Join(dir, "compaction/*/*")); len(left) > 0 {
		t.Errorf("left after the deletion: %v", left)
	}
	c.CreateWith("T", compacted)
	c.Put("T", "n=n1")
	awaitCompaction(b, 1)
	expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 1: 0+1")
}

// A message with an empty body deletes its key. It stays for a day, so that consumers see it.
func TestDeleteMarkersExpire(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	b := Start(t, InDir(dir), With(QuickCompaction...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateWith("T", compacted)
	c.Put("T", "gone=1 a=1 gone= last=1 last=")
	awaitCompaction(b, 3)
	b.Shutdown()

	logger := slog.New(slog.DiscardHandler)
	st, err := store.Open(store.Options{FS: sysio.OS{}, Config: b.Config, Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	s, err := compaction.Open(compaction.Options{FS: sysio.OS{}, Config: b.Config, Store: st, Logger: logger,
		Now: func() message.Millis { return Now() + 25*3600_000 }})
	if err != nil {
		t.Fatal(err)
	}
	s.Set("T", true)
	if err := s.Recover(true); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "a pass", func() bool { return s.Stats().Messages < 3 })
	if err := errors.Join(s.Close(), st.Close(true)); err != nil {
		t.Fatal(err)
	}

	// The last message of a queue always stays.
	b = Start(t, InDir(dir), With(QuickCompaction...))
	expectRecords(Dial(t, b.Addr, wire.EncodingJSON), PullHeader("T", 0, 0, "*"), "0 to 5: 1+1 4+1")
}

// Apache's copy may be corrupt, repeat records, or belong to a topic that it has deleted.
func TestCompactionFilesOfApache(t *testing.T) {
	const units, log = "compaction/compactionCq/KCompact/0/00000000000000101200", "compaction/compactionLog/KCompact/0/00000000000000101200"
	for name, c := range map[string]struct {
		change func(t *testing.T, dir string)
		faults int
		want   string
	}{
		"corrupt record": {func(t *testing.T, dir string) {
			edit(t, sysio.OS{}, filepath.Join(dir, log), 338+100, 1, func(b []byte) { b[0]++ })
		}, 1, "0 to 200: 195+1 197+1 198+1 199+1"},
		"repeated offset": {func(t *testing.T, dir string) {
			edit(t, sysio.OS{}, filepath.Join(dir, units), 3*46+35, 1, func(b []byte) { b[0] = 196 })
		}, 1, "0 to 200: 195+1 196+1 197+1 198+1 199+1"},
		"lagging copy": {func(t *testing.T, dir string) {
			edit(t, sysio.OS{}, filepath.Join(dir, units), 0, 5*46, func(b []byte) { clear(b) })
		}, 0, "0 to 200: 195+1 196+1 197+1 198+1 199+1"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := testutil.Unpack(t, "testdata/kinds/compaction.tar.gz", t.TempDir())
			c.change(t, dir)
			if faults := verifyStore(t, dir, 200, 1000); len(faults) != c.faults {
				t.Errorf("faults: %q", faults)
			}
			b := Start(t, InDir(dir), With("mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000", "maxHashSlotNum=200",
				"maxIndexNum=1000", "compactionScheduleInternal=20")) // other file sizes than Apache had
			client := Dial(t, b.Addr, wire.EncodingJSON)
			expectRecords(client, PullHeader("KCompact", 0, 195, "*"), c.want)
			testutil.Eventually(t, "a pass", func() bool { return b.Parts().Compactor.Stats().Passes > 0 })
			expectRecords(client, PullHeader("KCompact", 0, 195, "*"), c.want)
		})
	}
}

func TestRepairDerivesCompactionUnits(t *testing.T) {
	t.Parallel()
	dir := testutil.Unpack(t, "testdata/kinds/compaction.tar.gz", t.TempDir())
	files, _ := filepath.Glob(filepath.Join(dir, "compaction/compactionCq/KCompact/*/0*"))
	var want [][]byte
	for _, path := range files {
		b, _ := os.ReadFile(path)
		want = append(want, bytes.TrimRight(b, "\x00"))
	}
	edit(t, sysio.OS{}, files[0], 46, 46, func(b []byte) { b[7]++ })
	if err := os.RemoveAll(filepath.Dir(files[len(files)-1])); err != nil {
		t.Fatal(err)
	}
	plan, err := repair.Make(repair.Options{Inspect: inspect.Options{FS: sysio.OS{}, Root: dir, IndexSlots: 200, IndexItems: 1000}})
	if err != nil || len(plan.CopyUnits) != 2 {
		t.Fatal(plan, err)
	}
	if _, err := plan.Apply(func() error { return nil }); err != nil {
		t.Fatal(err)
	}
	for i, path := range files {
		if got, _ := os.ReadFile(path); !bytes.Equal(bytes.TrimRight(got, "\x00"), want[i]) {
			t.Errorf("%s differs from Apache's", path)
		}
	}
}

// A slave may dispatch the records of both kinds before it has applied those of their topics.
func TestKindsOnASlave(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With(QuickCompaction...)).Pair()
	awaitSync(next) // also orders the calls below after those of the role's goroutine
	next.Parts().State.Stop()
	old.Admin.CreateWith("B", batchCQ)
	old.Admin.CreateWith("C", compacted)
	sendBatch(old.Admin, "B", batchID, "a b c")
	old.Admin.Put("C", "a=1 b=1 a=2")
	testutil.Eventually(t, "the records", func() bool { return next.Store.Queue("C", 0).Max() == 3 })
	if next.Parts().Topics.Find("C") != nil {
		t.Fatal("the slave knows the topic")
	}
	if err := next.Parts().State.Recover(); err != nil {
		t.Fatal(err)
	}
	awaitCompaction(next, 2)
	next.Promote(2, 2)
	sendBatch(next.Admin, "B", batchID, "d e")
	next.Admin.Put("C", "b=2")
	awaitCompaction(next, 2)
	expectRecords(next.Admin, PullHeader("B", 0, 1, "*"), "0 to 5: 0+3 3+2")
	expectRecords(next.Admin, PullHeader("C", 0, 0, "*"), "0 to 4: 2+1 3+1")
	next.Shutdown()
	if files, _ := next.Disk.ReadDir("/data/batchconsumequeue/B/0"); len(files) != 1 {
		t.Errorf("batchconsumequeue has %v", files)
	}
}

// A new slave gets the messages that its master has only in the copy, also those of a queue that
// has nothing in the log. A tier may already have told it where such a queue ends.
func TestNewSlaveFetchesCompactedMessages(t *testing.T) {
	t.Parallel()
	t.Run("empty", func(t *testing.T) { testNewSlaveFetches(t, false, false) })
	t.Run("padded", func(t *testing.T) { testNewSlaveFetches(t, true, false) })
	t.Run("polled", func(t *testing.T) { testNewSlaveFetches(t, false, true) })
	t.Run("padded and polled", func(t *testing.T) { testNewSlaveFetches(t, true, true) })
}

func testNewSlaveFetches(t *testing.T, padded, polled bool) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(ExpiringCompaction...)), Start(t, AsReplica(), With(ExpiringCompaction...))
	master.Promote(1, 1)
	master.Admin.CreateWith("Busy", compacted)
	master.Admin.CreateWith("Idle", compacted)
	master.Admin.Put("Busy", "a=1 b=1 a=2")
	master.Admin.Put("Idle", "c=1 c=2")
	master.Admin.CreateWith("Closed", compacted)
	master.Admin.Put("Closed", "c=1")
	// A topic that cannot be read must not keep the slave out.
	master.UpdateTopic(wire.TopicConfig{TopicName: "Closed", ReadQueueNums: 1, WriteQueueNums: 2, Perm: 2}, "")
	awaitCompaction(master, 4)
	for range 12 {
		master.Admin.MustSend(SendHeader("Other", 0, ""), make([]byte, 50_000))
	}
	testutil.Eventually(t, "retention", func() bool { master.Store.DeleteExpiredLog(); return master.Store.Queue("Idle", 0).Min() == 2 })
	master.Admin.Put("Busy", "b=2")
	slave.Assign(2, master, 1, 1)
	<-slave.Controller.Reopen // its log moves to the master's first file
	slave.Restart(slave.Disk)
	if padded {
		if err := slave.Store.Queue("Idle", 0).ContinueAt(2, slave.Store.MinPhy()); err != nil {
			t.Fatal(err)
		}
	}
	source, unreadable := master, int64(0)
	if polled { // the slave has been marked as incomplete, and polling must end that too
		source = &Broker{Addr: withoutStateLog(t, master.Addr)}
		unreadable = 1
	}
	slave.CatchUp(2, source, 1, 1)
	testutil.Eventually(t, "the SyncStateSet", func() bool { return master.Replication().Master.InSync == 2 })
	if idle, busy := slave.Store.Queue("Idle", 0), slave.Store.Queue("Busy", 0); idle.First() != 1 || idle.Max() != 2 ||
		busy.First() > 2 || slave.Parts().Compactor.Stats().Incomplete != unreadable {
		t.Fatalf("the slave can be elected with %d to %d, and from %d; %+v", idle.First(), idle.Max(), busy.First(),
			slave.Parts().Compactor.Stats())
	}
	slave.Promote(2, 2)
	slave.Admin.Put("Idle", "d=1")
	awaitCompaction(slave, 5-unreadable)
	expectRecords(slave.Admin, PullHeader("Busy", 0, 0, "*"), "0 to 4: 2+1 3+1")
	expectRecords(slave.Admin, PullHeader("Idle", 0, 0, "b || 2"), "0 to 3: 1+1")
}

// The master's records fill the gaps of a copy, and are not added a second time.
func TestCompleteMergesWithoutDuplicates(t *testing.T) {
	t.Parallel()
	b := Start(t, InDir(t.TempDir()), With(QuickCompaction...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateWith("T", compacted)
	c.Put("T", "a=1 b=1 a=2 c=1")
	awaitCompaction(b, 3)
	var theirs []byte
	for offset := range message.QueueOffset(3) {
		r := message.Record{Topic: []byte("T"), QueueOffset: offset, Body: []byte("x"), BodyCRC: message.BodyCRC([]byte("x"))}
		record := make([]byte, r.Size())
		theirs = append(theirs, record[:r.EncodeTo(record)]...)
	}
	if err := b.Parts().Compactor.Complete(b.Store.Queue("T", 0), func(message.QueueOffset) ([]byte, message.QueueOffset, error) {
		return theirs, 3, nil
	}); err != nil {
		t.Fatal(err)
	}
	expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 4: 0+1 1+1 2+1 3+1")
	if n := b.Parts().Compactor.Stats().Messages; n != 4 {
		t.Errorf("the copy has %d messages", n)
	}
}

// A consumer must not take the messages that a slave has yet to fetch for superseded ones.
func TestSlaveDoesNotServeAnIncompleteCopy(t *testing.T) {
	t.Parallel()
	b := Start(t, InDir(t.TempDir()), With("slaveReadEnable=true"), With(QuickCompaction...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateWith("T", compacted)
	c.Put("T", "a=1 a=2")
	awaitCompaction(b, 1)
	b.Parts().Fetch.SetSlave(true)
	expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 2: 1+1")
	b.Parts().Compactor.SetIncomplete(b.Store.Queue("T", 0))
	expectRecords(c, PullHeader("T", 0, 0, "*"), "20 to 0:")
	b.Parts().Fetch.SetSlave(false)
	expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 2: 1+1")
}

// Operators wait for the metric, so it must include a queue that is still empty.
func TestEmptyQueueCountsAsIncomplete(t *testing.T) {
	t.Parallel()
	b := Start(t, InDir(t.TempDir()), With(QuickCompaction...))
	Dial(t, b.Addr, wire.EncodingJSON).CreateWith("T", compacted)
	q := b.Store.Queue("T", 0)
	b.Parts().Compactor.SetIncomplete(q)
	for _, failure := range []error{errors.New("unreachable"), nil} {
		if n := b.Parts().Compactor.Stats().Incomplete; n != 1 {
			t.Errorf("%d queues are incomplete", n)
		}
		err := b.Parts().Compactor.Complete(q, func(message.QueueOffset) ([]byte, message.QueueOffset, error) { return nil, 0, failure })
		if !errors.Is(err, failure) {
			t.Errorf("got %v, want %v", err, failure)
		}
	}
	if n := b.Parts().Compactor.Stats().Incomplete; n != 0 {
		t.Errorf("%d queues are still incomplete", n)
	}
}

func TestCompactionDisabled(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for i, want := range []string{"0 to 2: 1+1", "0 to 4: 0+1 1+1 2+1 3+1", "0 to 6: 5+1"} {
		enabled := i != 1
		b := Start(t, InDir(dir), With(fmt.Sprint("enableCompaction=", enabled)), With(QuickCompaction...))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		if i == 0 {
			c.CreateWith("T", compacted)
		}
		c.Put("T", "a=1 a=2")
		if b.Settle(); enabled {
			awaitCompaction(b, 1)
		}
		expectRecords(c, PullHeader("T", 0, 0, "*"), want)
		b.Shutdown()
	}
}

// A record that cannot be copied must not keep the log, and with it every topic, from expiring.
func TestCompactionPassesCorruptRecord(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	b := Start(t, InDir(dir), With(ExpiringCompaction...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1) // not copied yet
	c.Put("T", "a=a1 b=b1")
	b.Settle()
	last, _ := b.Store.Queue("T", 0).LastUnit()
	edit(t, sysio.OS{}, filepath.Join(dir, "commitlog/00000000000000000000"), int64(last.Phy)+88, 1, func(b []byte) { b[0]++ })
	b.Parts().Compactor.Set("T", true)
	for range 12 {
		c.MustSend(SendHeader("Other", 0, ""), make([]byte, 50_000))
	}
	testutil.Eventually(t, "retention", func() bool { b.Store.DeleteExpiredLog(); return b.Store.Queue("T", 0).Min() == 2 })
	awaitCompaction(b, 1)
	expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 2: 0+1")
	c.ExpectPop(PopHeader("p", "T", 1), "a1")
}

// Only a mistake, such as an incomplete restore, leaves a copy without any log.
func TestCompactionCopyOutlivesMissingLog(t *testing.T) {
	t.Parallel()
	dir := testutil.Unpack(t, "testdata/kinds/compaction.tar.gz", t.TempDir())
	_, _ = os.RemoveAll(filepath.Join(dir, "commitlog")), os.RemoveAll(filepath.Join(dir, "consumequeue"))
	_, _ = os.RemoveAll(filepath.Join(dir, "index")), os.RemoveAll(filepath.Join(dir, "checkpoint"))
	before, _ := filepath.Glob(filepath.Join(dir, "compaction/*/*/*/0*"))
	cfg := loadConfig(t, dir, []string{"mappedFileSizeCommitLog=65536", "maxHashSlotNum=200", "maxIndexNum=1000"})
	if err := compaction.Inspect(sysio.OS{}, cfg, true); !errors.Is(err, store.ErrRefused) {
		t.Errorf("the inspection returned %v", err)
	}
	logger := slog.New(slog.DiscardHandler)
	st, err := store.Open(store.Options{FS: sysio.OS{}, Config: cfg, Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close(true)
	s, err := compaction.Open(compaction.Options{FS: sysio.OS{}, Config: cfg, Store: st, Logger: logger, Now: Now})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	for _, known := range []bool{true, false} {
		s.Set("KCompact", known)
		if err := s.Recover(true); !errors.Is(err, store.ErrRefused) {
			t.Errorf("in topics.json: %v; the start returned %v", known, err)
		}
	}
	if after, _ := filepath.Glob(filepath.Join(dir, "compaction/*/*/*/0*")); len(after) != len(before) || len(after) == 0 {
		t.Errorf("%d of %d files are left", len(after), len(before))
	}
	if err := errors.Join(compaction.Inspect(sysio.OS{}, cfg, false), os.Remove(before[0])); err != nil {
		t.Fatal(err)
	}
	if err := compaction.Inspect(sysio.OS{}, cfg, false); err == nil || !strings.Contains(err.Error(), before[0]) {
		t.Errorf("without %s, the inspection returned %v", before[0], err)
	}
}
