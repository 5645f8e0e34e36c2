package broker

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/replica/ha"
	"peregrine/internal/account"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/tiered"
	"peregrine/store/tiered/objstore"
	"peregrine/store/tiered/tiertest"
	"peregrine/wire"
)

func tierSettings(tier string, more ...string) []string {
	return slices.Concat([]string{"peregrine.tier=" + tier, "mappedFileSizeConsumeQueue=6000", "deleteConsumeQueueFilesInterval=0"},
		expiringCompaction, more)
}

func (b *testBroker) syncTier() {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	if err := b.SyncTier(ctx); err != nil {
		b.t.Fatal(err)
	}
}

// fillLog ends the current log file and returns an offset in the next.
func (c *testClient) fillLog(b *testBroker) message.PhyOffset {
	c.t.Helper()
	for range 6 {
		c.mustSend(sendHeader("Filler", 0, ""), make([]byte, 50_000))
	}
	b.settle()
	return b.store.Wrote()
}

// offload removes all earlier messages from the log.
func (c *testClient) offload(b *testBroker) {
	c.t.Helper()
	end := b.store.Wrote()
	c.fillLog(b)
	b.syncTier()
	b.awaitRetention(end)
}

func (b *testBroker) awaitRetention(end message.PhyOffset) {
	b.t.Helper()
	testutil.EventuallyWithin(b.t, 30*time.Second, "retention", func() bool { b.store.DeleteExpiredLog(); return b.store.MinPhy() >= end })
	passes := b.store.Retention().Passes // the next one begins after the queues are trimmed
	testutil.Eventually(b.t, "the next pass", func() bool { b.store.DeleteExpiredLog(); return b.store.Retention().Passes > passes })
}

func offsetIn(cmd *wire.Command) int64 {
	h := wire.OffsetResponseHeader{Offset: -1}
	_ = wire.DecodeHeader(cmd, &h)
	return h.Offset
}

// expectAll pulls a queue from its start.
func (c *testClient) expectAll(topic, bodies string) {
	c.t.Helper()
	n := len(strings.Fields(bodies))
	if got := strings.Join(c.drain(topic, 0, 0, n)[:n], " "); got != bodies {
		c.t.Errorf("%s has %q, want %q", topic, got, bodies)
	}
}

func searchHeader(topic string, at message.Millis, boundary string) *wire.SearchOffsetRequestHeader {
	return &wire.SearchOffsetRequestHeader{Topic: topic, Timestamp: int64(at), BoundaryType: &boundary}
}

// A broker whose port is in use is often a second one, started by mistake. If it claimed the tier,
// the one that runs would lose it.
func TestFailedStartLeavesTheTierAlone(t *testing.T) {
	t.Parallel()
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	tier := t.TempDir()
	b := Start(t, WithClosedPorts(), WithObjects(objstore.NewDir(sysio.OS{}, tier)), With(tierSettings(tier)...))
	if err := b.Start(t.Context(), taken.Addr().String(), "", ""); err == nil {
		t.Error("started on a port that is in use")
	}
	if !b.stop() {
		t.Error("the shutdown is not clean")
	}
	if written, err := os.ReadDir(tier); err != nil || len(written) > 0 {
		t.Errorf("the tier has %v, error %v", written, err)
	}
}

func TestTierReadThrough(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	objects := &tiertest.Store{Store: objstore.NewDir(faultfs.New(), "/tier")}
	settings := tierSettings("/tier", "enablePropertyFilter=true")
	b := Start(t, OnDisk(disk), WithObjects(objects), With(settings...))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createWith("T", "+reserve.time=1000")
	c.createWith("B", batchCQ)

	// The upload that follows a start must not split these messages. A search for the time at which
	// a block begins reads nothing, and so would not fail below.
	b.syncTier()
	for _, pair := range []string{"k=a", "j=b", "k=c"} {
		c.put("T", pair)
		time.Sleep(2 * time.Millisecond)
	}
	c.sendBatch("B", batchID, "a b c")
	c.sendBatch("B", batchID, strings.Repeat("z ", 100))
	second := c.at("T", 0, 1)
	b.offsets.Commit(account.None, []byte("late"), []byte("T"), 0, 0)
	c.offload(b)
	c.put("T", "k=d")
	b.awaitIndex()
	if lost := b.Stats().Lost; lost != 0 || b.store.Queue("T", 0).Min() != 3 {
		t.Fatalf("%d messages count as lost, and the log begins at %d", lost, b.store.Queue("T", 0).Min())
	}
	view := &wire.ViewMessageRequestHeader{Offset: int64(second.PhyOffset)}
	restart := func(fault tiertest.Fault) { // empties the cache
		objects.Set(tiertest.None)
		b.stop()
		objects.Set(fault)
		b = Start(t, OnDisk(disk), WithObjects(objects), With(settings...))
		c = dial(t, b.addr, wire.EncodingJSON)
		b.awaitIndex()
	}
	for _, fault := range []tiertest.Fault{tiertest.Down, tiertest.Corrupt} {
		restart(fault)
		for _, cmd := range []func() *wire.Command{
			func() *wire.Command { return c.pull(pullHeader("T", 0, 0, "*")) },
			func() *wire.Command { return c.call(wire.RequestPopMessage, popHeader("p", "T", 10_000), nil) },
			func() *wire.Command { return c.call(wire.RequestViewMessageByID, view, nil) },
			func() *wire.Command {
				return c.call(wire.RequestSearchOffsetByTimestamp, searchHeader("T", second.StoreTimestamp, "LOWER"), nil)
			},
			func() *wire.Command {
				return c.call(wire.RequestInvokeBrokerToResetOffset,
					&wire.ResetOffsetRequestHeader{Topic: "T", Group: "p", Timestamp: int64(second.StoreTimestamp)}, nil)
			},
		} {
			expectRemark(t, cmd(), wire.ResponseSystemError, "reading the tier failed")
		}
		if min := offsetIn(c.call(wire.RequestGetMinOffset, &wire.TopicQueueRequestHeader{Topic: "T"}, nil)); min != 0 {
			t.Errorf("the minimum has risen to %d", min)
		}
	}

	// More requests wait than there are workers, and others on the same connection pass them.
	restart(tiertest.Hanging)
	const waiting = 20
	for range waiting {
		c.write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, c.next(), pullHeader("T", 0, 0, "*")))
		c.write(wire.AppendRequest(nil, c.Encoding, wire.RequestViewMessageByID, c.next(), 0, wire.LanguageGo, wire.Version, view, nil))
	}
	c.expectRecords(pullHeader("T", 0, 3, "*"), "0 to 4: 3+1")
	c.expectReply(0, wire.RequestGetMaxOffset, &wire.TopicQueueRequestHeader{Topic: "T"}, "")
	objects.Set(tiertest.None)
	for range 2 * waiting {
		if cmd := c.receive(); cmd.Code != 0 || len(records(t, cmd.Body)) == 0 {
			t.Fatalf("after the wait: code %d %s", cmd.Code, cmd.Remark)
		}
	}

	restart(tiertest.None)
	c.expectAll("T", "a b c d")
	c.expectRecords(pullHeader("T", 0, 0, "b"), "0 to 4: 1+1")
	c.expectRecords(pullHeader("B", 0, 1, "*"), "0 to 3: 0+3")
	c.expectRecords(pullHeader("B", 0, 4, "*"), "0 to 103: 3+100")
	c.expectPop(popHeader("p", "T", 10_000), "a b c d")
	if _, got := c.query("T", "k", false); strings.Join(got, " ") != "a c d" {
		t.Errorf("found %q by key", got)
	}
	if _, got := c.query("T", "b", true); strings.Join(got, " ") != "b" {
		t.Errorf("found %q by id", got)
	}
	for _, s := range []struct {
		at       message.Millis
		boundary string
		want     int64
	}{{0, "LOWER", 0}, {second.StoreTimestamp, "LOWER", 1}, {second.StoreTimestamp + 1, "LOWER", 2}, {second.StoreTimestamp, "UPPER", 1},
		{now() + 1, "LOWER", 4}, {now(), "UPPER", 3}} {
		if got := offsetIn(c.call(wire.RequestSearchOffsetByTimestamp, searchHeader("T", s.at, s.boundary), nil)); got != s.want {
			t.Errorf("search %+v: got %d", s, got)
		}
	}
	c.expectReply(0, wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Group: "p", Offset: view.Offset, DelayLevel: -1}, "")
	c.expectAll("%DLQ%p", "b")

	c.expectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
	c.put("T", "k=new")
	c.offload(b)
	for range 2 {
		c.expectRecords(pullHeader("T", 0, 0, "*"), "0 to 1: 0+1")
		c.expectReply(wire.ResponseSystemError, wire.RequestViewMessageByID, view, "")
		if _, got := c.query("T", "k", false); strings.Join(got, " ") != "new" {
			t.Errorf("found %q in the new topic", got)
		}
		restart(tiertest.None)
	}
}

// Check precedes recovery, so it must reject every tier that is not the store's.
func TestTierOfAnotherStoreIsRefused(t *testing.T) {
	t.Parallel()
	upload := func(tier, dir string, more ...string) *testBroker {
		b := Start(t, InDir(dir), With(tierSettings(tier, more...)...))
		c := dial(t, b.addr, wire.EncodingJSON)
		c.mustSend(sendHeader("T", 0, ""), []byte("1"))
		c.offload(b)
		b.stop()
		return b
	}
	own, dir, namesake, foreign, copied, stale := t.TempDir(), t.TempDir(), t.TempDir(), t.TempDir(), t.TempDir(), t.TempDir()
	upload(namesake, t.TempDir())
	upload(foreign, t.TempDir(), "brokerName=other")
	upload(own, dir)
	if err := os.CopyFS(stale, os.DirFS(own)); err != nil {
		t.Fatal(err)
	}
	cfg := *upload(own, dir).Config
	if err := os.CopyFS(copied, os.DirFS(own)); err != nil {
		t.Fatal(err)
	}
	expect := func(wants map[string]string) {
		t.Helper()
		for tier, want := range wants {
			cfg.Tier = tier
			if err := tiered.Check(sysio.OS{}, &cfg); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		}
	}
	notACopy := "not a complete copy of the store's tier, " + own
	expect(map[string]string{own: "", copied: "", foreign: "belongs to broker other", namesake: notACopy, stale: notACopy,
		t.TempDir(): notACopy})

	b := Start(t, InDir(dir), With(tierSettings(copied)...))
	dial(t, b.addr, wire.EncodingJSON).expectAll("T", "1 1")
	b.stop()
	if err := os.RemoveAll(copied); err != nil {
		t.Fatal(err)
	}
	expect(map[string]string{copied: ""}) // a start does not wait for its own tier

	if err := os.RemoveAll(dir + "/peregrine.tier"); err != nil {
		t.Fatal(err)
	}
	expect(map[string]string{own: "", t.TempDir(): "", foreign: "belongs to broker other", namesake: "peregrine restore"})
}

func TestTierRestore(t *testing.T) {
	t.Parallel()
	tier, dir := t.TempDir(), t.TempDir()
	settings := slices.Concat(tierSettings(tier, "messageDelayLevel=1s", "peregrine.tierCompression=zstd"), quickChecks)
	old := Start(t, InDir(t.TempDir()), With(settings...))
	c := dial(t, old.addr, wire.EncodingJSON)
	c.createWith("C", compacted)
	c.createWith("T", "")
	c.put("C", "a=a1 b=b1 a=a2")
	c.put("T", "k=1 k=2 k=3")
	old.awaitCompaction(2)
	old.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 2)
	popped := c.expectPop(popHeader("p", "T", 1), "1 2 3")
	c.expectReply(0, wire.RequestAckMessage, &popped[0].ack, "")
	c.offload(old)
	c.sendTimer("Later", "far", message.PropertyTimerDelaySec, 3600)
	c.mustSend(sendHeader("Delayed", 0, "DELAY\x011\x02"), []byte("late"))
	half := transactional{c}.begin("Tx", 0, "half", "")
	const secrets = `{"users":[]}`
	if err := os.WriteFile(filepath.Join(old.configDir(), "acl.json"), []byte(secrets), 0o600); err != nil {
		t.Fatal(err)
	}
	old.syncTier()
	c.put("T", "k=lost")

	cfg := *old.Config
	cfg.StorePathRootDir = dir
	offline := func(change func(*config.Config)) tiered.Offline {
		changed := cfg
		change(&changed)
		return tiered.Offline{FS: sysio.OS{}, Config: &changed}
	}
	for want, o := range map[string]tiered.Offline{
		"belongs to broker test":  offline(func(c *config.Config) { c.BrokerName = "other" }),
		"nothing to restore":      offline(func(c *config.Config) { c.Tier += "/empty" }),
		"mappedFileSizeCommitLog": offline(func(c *config.Config) { c.MappedFileSizeCommitLog *= 2 }),
		"is not empty":            offline(func(c *config.Config) { c.StorePathRootDir = old.Config.StorePathRootDir }),
	} {
		if _, err := tiered.Restore(t.Context(), o); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	if err := tiered.Check(sysio.OS{}, &cfg); err == nil || !strings.Contains(err.Error(), "peregrine restore") {
		t.Errorf("an empty directory on a used prefix: %v", err)
	}
	epochs, _ := filepath.Glob(tier + "/epoch/*")
	if left, _ := os.ReadDir(dir); len(left) > 0 || len(epochs) != 2 { // the first claim has two objects
		t.Fatalf("the rejections have left %v and %v", left, epochs)
	}
	if _, err := tiered.Restore(t.Context(), tiered.Offline{FS: sysio.OS{}, Config: &cfg}); err != nil {
		t.Fatal(err)
	}
	if err := old.SyncTier(t.Context()); err == nil || !strings.Contains(err.Error(), "taken it over") {
		t.Errorf("the former writer: %v", err)
	}
	old.stop()
	if _, err := os.Stat(filepath.Join(dir, "config", "acl.json")); !os.IsNotExist(err) {
		t.Errorf("acl.json has reached the tier: %v", err)
	}
	for _, path := range tierObjects(t, tier, "state/*") {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s is private, and is %v, %v", path, info, err)
		}
	}

	b := Start(t, InDir(dir), With(settings...))
	c = dial(t, b.addr, wire.EncodingJSON)
	b.syncTier()
	c.put("T", "k=4")
	c.expectAll("T", "1 2 3 4")
	c.expectRecords(pullHeader("C", 0, 0, "*"), "0 to 3: 1+1 2+1")
	if offset, _ := b.offsets.Query([]byte("g"), []byte("T"), 0); offset != 2 {
		t.Errorf("the group is at %d", offset)
	}
	c.expectPop(popHeader("p", "T", 10_000), "4") // the others are in flight
	c.expectReply(0, wire.RequestAckMessage, &popped[1].ack, "")
	transactional{c}.end(half, message.SysFlagTransactionCommit)
	c.expectAll("Tx", "half")
	c.expectAll("Delayed", "late")
	testutil.Eventually(t, "the timer", func() bool { return b.timers.Stats().Pending == 1 })
	b.stop()
	if v, err := tiered.Verify(t.Context(), tiered.Offline{FS: sysio.OS{}, Config: &cfg}); err != nil || len(v.Findings) > 0 {
		t.Errorf("verify: %+v, %v", v, err)
	}
	if faults := verifyStore(t, dir, 1000, 20000); len(faults) > 0 {
		t.Errorf("the restored store has faults: %v", faults)
	}
}

func TestTierOnAFullDisk(t *testing.T) {
	t.Parallel()
	for _, forced := range []bool{false, true} {
		disk := faultfs.New()
		objects := &tiertest.Store{Store: objstore.NewDir(faultfs.New(), "/tier")}
		b := Start(t, OnDisk(disk), WithObjects(objects),
			With(tierSettings("/tier", fmt.Sprint("cleanFileForciblyEnable=", forced))...))
		c := dial(t, b.addr, wire.EncodingJSON)
		c.put("T", "k=a")
		c.offload(b)
		objects.Set(tiertest.Down)
		c.fillLog(b)
		c.put("T", "k=gap")
		end := b.store.Wrote()
		c.fillLog(b)
		c.put("T", "k=c")
		b.awaitRetention(0)
		if stats := b.Stats().Tier; b.store.MinPhy() > b.tier.Uploaded() || stats.BehindBytes == 0 || stats.BehindSince == 0 {
			t.Fatalf("the log begins at %d, after its upload; %+v", b.store.MinPhy(), stats)
		}
		disk.SetCapacity(1<<30, 1<<30/100*88)
		want, gaps := "0 to 2: 1+1", int64(0)
		if !forced {
			end = 0
		} else {
			want, gaps = "0 to 3: 2+1", 1
		}
		b.awaitRetention(end)
		disk.SetCapacity(0, 0)
		objects.Set(tiertest.None)
		b.syncTier()
		h := pullHeader("T", 0, 1, "*")
		h.MaxMsgNums = 1
		c.expectRecords(h, want)
		if stats := b.Stats().Tier; stats.Gaps != gaps || stats.BehindBytes != 0 {
			t.Errorf("forced %v: %+v", forced, stats)
		}
		b.stop()
	}
}

// After a power cut, a tier that is ahead of the log would need a restore.
func TestTierUploadsOnlySyncedRecords(t *testing.T) {
	t.Parallel()
	b := Start(t, With(tierSettings("/tier", "peregrine.tierIntervalMs=10", "flushIntervalCommitLog=60000")...))
	b.syncTier()
	dial(t, b.addr, wire.EncodingJSON).put("T", "k=a")
	time.Sleep(200 * time.Millisecond)
	if uploaded, synced := b.tier.Uploaded(), b.store.Flushed(); uploaded > synced {
		t.Errorf("the tier ends at %d, and the synced log at %d", uploaded, synced)
	}
}

func TestTierFailover(t *testing.T) {
	t.Parallel()
	tier := t.TempDir()
	settings := tierSettings(tier, "slaveReadEnable=true", "peregrine.tierIntervalMs=50")
	start := func() *testBroker {
		return Start(t, AsReplica(), WithObjects(objstore.NewDir(sysio.OS{}, tier)), With(settings...))
	}
	master, slave := start(), start()
	master.promote(1, 1)
	slave.catchUp(2, master, 1, 1)
	testutil.Eventually(t, "the SyncStateSet", func() bool { return master.Replication().Master.InSync == 2 })
	master.admin.createTopic("T", 1)
	master.admin.put("T", "k=a k=b")
	end := master.store.Wrote()
	master.admin.offload(master)
	slave.awaitSync()
	slave.awaitRetention(end)
	slave.admin.expectAll("T", "a b")
	if puts := slave.Stats().Tier.Requests[0]; puts != 0 {
		t.Errorf("the slave has made %d uploads", puts)
	}
	master.admin.put("T", "k=c")
	slave.promote(2, 2)
	slave.admin.put("T", "k=d")
	slave.admin.offload(slave)
	slave.admin.expectAll("T", "a b c d")
	master.topics.Promote(1) // something to upload
	if err := master.SyncTier(t.Context()); err == nil || !strings.Contains(err.Error(), "taken it over") {
		t.Errorf("the former master: %v", err)
	}
}

// A snapshot has the offsets of the queues that are only in the tier, so a promotion need not wait.
func TestSnapshotSparesAPromotionTheTier(t *testing.T) {
	t.Parallel()
	tier := t.TempDir()
	settings := tierSettings(tier, "peregrine.tierIntervalMs=50")
	objects := &tiertest.Store{Store: objstore.NewDir(sysio.OS{}, tier)}
	master := Start(t, AsReplica(), WithObjects(objects.Store), With(settings...))
	master.promote(1, 1)
	master.admin.put("T", "k=a k=b")
	master.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	master.admin.offload(master)

	slave := Start(t, AsReplica(), WithObjects(objects), With(settings...))
	objects.Set(tiertest.Down)
	slave.catchUp(2, master, 1, 1)
	master.stop()
	slave.promote(2, 2)
	slave.admin.put("T", "k=c")
	objects.Set(tiertest.None)
	slave.admin.offload(slave)
	slave.admin.expectAll("T", "a b c")
	if offset, _ := slave.offsets.Query([]byte("g"), []byte("T"), 0); offset != 1 {
		t.Errorf("the group is at %d", offset)
	}
}

// A slave without a snapshot that is promoted before it has read the tier continues a queue that is
// only there.
func TestTierPromotesANewSlave(t *testing.T) {
	t.Parallel()
	for _, elected := range []bool{true, false} {
		tier, disk := t.TempDir(), faultfs.New()
		settings := tierSettings(tier, "peregrine.tierIntervalMs=50")
		objects := &tiertest.Store{Store: objstore.NewDir(sysio.OS{}, tier)}
		master := Start(t, AsReplica(), WithObjects(objects.Store), With(settings...))
		master.promote(1, 1)
		master.admin.createTopic("T", 1)
		master.admin.put("T", "k=a k=b")
		master.admin.offload(master)

		slave := Start(t, AsReplica(), OnDisk(disk), WithObjects(objects), With(settings...))
		objects.Set(tiertest.Down)
		logOnly := func(context.Context) (ha.Upstream, error) {
			return ha.Upstream{HAAddr: master.Replication().HAAddr}, nil
		}
		slave.role.follow(2, logOnly)
		<-slave.Controller.reopen // its log begins where the master's does
		slave.restart(disk)
		slave.role.follow(2, logOnly)
		testutil.Eventually(t, "the copy", func() bool { return slave.store.Wrote() == master.store.Wrote() })
		master.stop()
		if err := slave.role.replica.MarkComplete(); err != nil { // as after polling a master without snapshots
			t.Fatal(err)
		}

		b, c := slave, slave.admin
		if elected {
			slave.assign(2, slave, 2, 2)
			testutil.Eventually(t, "the election", func() bool { return b.role.IsMaster() || b.lines.Count("before serving") > 0 })
			if cmd := c.send(sendHeader("T", 0, ""), []byte("early")); cmd.Code == 0 {
				t.Error("a send was accepted before the queue had its offset")
			}
			objects.Set(tiertest.None)
			testutil.Eventually(t, "the promotion", b.role.IsMaster)
		} else {
			slave.stop()
			objects.Set(tiertest.None)
			b = Start(t, OnDisk(disk), WithObjects(objects), With(settings...))
			if c = dial(t, b.addr, wire.EncodingJSON); b.store.Queue("T", 0).Next() != 2 {
				t.Error("the start has not waited for the queue's offset")
			}
		}
		c.put("T", "k=c")
		c.offload(b)
		c.expectAll("T", "a b c")
		b.stop()
	}
}

func TestReserveTimeWithoutATier(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createWith("Short", "+reserve.time=1")
	c.createWith("Long", "+reserve.time=100")
	if n := b.lines.Count("cannot be kept without a tier"); n != 1 || b.store.ReserveTime("Short", 0) != time.Hour {
		t.Errorf("%d warnings, and Short is kept for %v", n, b.store.ReserveTime("Short", 0))
	}
	c.put("Short", "k=a k=b")
	b.settle()
	b.offsets.Commit(account.None, []byte("g"), []byte("Short"), 0, 1)
	b.store.SetReserveTime("Short", time.Millisecond)
	time.Sleep(3 * time.Millisecond)
	b.store.ExpireTopics()
	c.expectRecords(pullHeader("Short", 0, 0, "*"), "21 to 2:")
	if lost := b.Stats().Lost; lost != 1 {
		t.Errorf("%d messages count as lost", lost)
	}
	c.createWith("Short", "-reserve.time")
	b.store.ExpireTopics()
	c.expectRecords(pullHeader("Short", 0, 0, "*"), "0 to 2: 0+1 1+1")
}

func tierObjects(t *testing.T, tier, pattern string) []string {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(tier, pattern))
	if err != nil {
		t.Fatal(err)
	}
	return names
}

// Expiry frees the objects of one retention time and no others, and a longer time holds at once.
func TestTierExpiry(t *testing.T) {
	t.Parallel()
	tier := t.TempDir()
	b := Start(t, InDir(t.TempDir()), With(tierSettings(tier, "peregrine.tierIntervalMs=10")...))
	c := dial(t, b.addr, wire.EncodingJSON)
	for topic, hours := range map[string]int{"Short": 1, "Long": 5, "Extended": 2} {
		c.createWith(topic, fmt.Sprint("+reserve.time=", hours))
		c.put(topic, "k=a k=b")
	}
	b.offsets.Commit(account.None, []byte("g"), []byte("Short"), 0, 1)
	c.offload(b)
	c.createWith("Extended", "+reserve.time=9")
	b.store.SetReserveTime("Short", time.Millisecond)
	testutil.Eventually(t, "the garbage collection", func() bool { return len(tierObjects(t, tier, "data/*-*-*-*-1-*")) == 0 })
	c.expectRecords(pullHeader("Short", 0, 0, "*"), "21 to 2:")
	c.expectAll("Long", "a b")
	c.expectAll("Extended", "a b")
	if sizes, lost := b.TierBytes(), b.Stats().Lost; sizes["Short"] != 0 || sizes["Long"] == 0 || lost != 1 {
		t.Errorf("sizes %v, %d messages lost", sizes, lost)
	}
	b.stop()
	verify := func() []string {
		v, err := tiered.Verify(t.Context(), tiered.Offline{FS: sysio.OS{}, Config: b.Config})
		if err != nil {
			t.Fatal(err)
		}
		return v.Findings
	}
	if findings := verify(); len(findings) > 0 {
		t.Errorf("findings: %v", findings)
	}
	edit(t, sysio.OS{}, tierObjects(t, tier, "data/*-*-*-*-5-*")[0], 50, 1, func(b []byte) { b[0] ^= 1 })
	_ = os.Remove(tierObjects(t, tier, "data/*-*-*-*-2-*")[0])
	if findings := verify(); len(findings) != 2 {
		t.Errorf("findings after two faults: %v", findings)
	}
}

// The default time must not expire a topic whose attributes are lost.
func TestTierKeepsTheReserveTimeOfALostTopic(t *testing.T) {
	t.Parallel()
	dir, settings := t.TempDir(), tierSettings(t.TempDir())
	b := Start(t, InDir(dir), With(settings...))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createWith("T", "+reserve.time=8760")
	c.put("T", "k=a")
	c.put("Default", "k=a")
	b.syncTier()
	b.stop()
	for _, path := range tierObjects(t, dir, "config/topics.json*") {
		_ = os.Remove(path)
	}
	b = Start(t, InDir(dir), With(settings...))
	if long, other := b.store.ReserveTime("T", 0), b.store.ReserveTime("Default", 0); long != 8760*time.Hour || other != 0 {
		t.Errorf("the topics are kept for %v and %v", long, other)
	}
}

// A corrupt record neither stops the upload nor ends the restored log.
func TestTierSkipsCorruptRecords(t *testing.T) {
	t.Parallel()
	tier, dir := t.TempDir(), t.TempDir()
	b := Start(t, InDir(dir), With(tierSettings("", "storeType=defaultRocksDB")...))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.put("T", "k=a k=b k=c k=d k=e")
	b.settle()
	for _, at := range []message.PhyOffset{c.at("T", 0, 1).PhyOffset + 88, c.at("T", 0, 3).PhyOffset + 4} { // a body and a magic code
		edit(t, sysio.OS{}, filepath.Join(dir, "commitlog", strings.Repeat("0", 20)), int64(at), 1, func(b []byte) { b[0] ^= 1 })
	}
	b.stop()
	settings := tierSettings(tier, "storeType=defaultRocksDB")
	for restored := range 3 { // the second restore has the messages only in the tier
		b = Start(t, InDir(dir), With(settings...))
		c = dial(t, b.addr, wire.EncodingJSON)
		if b.syncTier(); restored == 1 {
			c.offload(b)
		}
		got := ""
		for next := int64(0); next < 5; {
			code, after, bodies := pullResult(t, c.pull(pullHeader("T", 0, next, "*")))
			if after <= next {
				t.Fatalf("pull at %d: code %d", next, code)
			}
			next, got = after, got+" "+bodies
		}
		if !slices.Equal(strings.Fields(got), []string{"a", "c", "e"}) {
			t.Errorf("after %d restores: %q", restored, got)
		}
		b.stop()
		cfg := *b.Config
		dir = t.TempDir()
		cfg.StorePathRootDir = dir
		if _, err := tiered.Restore(t.Context(), tiered.Offline{FS: sysio.OS{}, Config: &cfg}); err != nil {
			t.Fatal(err)
		}
	}
}

// A message from the tier is received, and retried when its delivery expires.
func TestTierOverGRPC(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With(tierSettings("/tier")...))
	b.admin.createWith("T", "")
	b.admin.put("T", "k=a")
	b.offsets.Commit(account.None, []byte("G"), []byte("T"), 0, 0)
	b.admin.offload(b)
	c, r := b.dialGRPC("c"), receiveOf("T", "G")
	expect(c, pb.Code_OK, c.ChangeInvisibleDuration, changeOf("G", c.expectIDs(r, "a#1")[0], time.Millisecond))
	c.expectIDs(r, "a#2")
}

// If the whole group is lost with its controllers, only the restored replica may be elected.
func TestEmptyReplicaOnAUsedTierIsNotEligible(t *testing.T) {
	t.Parallel()
	tier := "peregrine.tier=/tier"
	disk := faultfs.New()
	lost := Start(t, AsReplica(), OnDisk(disk), With(tier))
	if !lost.Electable() {
		t.Error("the first replica is not electable")
	}
	lost.promote(1, 1)
	lost.admin.put("T", "k=a")
	if err := lost.SyncTier(t.Context()); err != nil {
		t.Fatal(err)
	}
	lost.stop()
	removeMatching(t, disk, "/data", "/data/")
	if Start(t, AsReplica(), OnDisk(disk), With(tier)).Electable() {
		t.Error("the empty replica is electable")
	}
}

// SyncTier returns when the tier has all messages and tables as of the call. On a slave it only
// reads the master's latest uploads.
func (b *Broker) SyncTier(ctx context.Context) error {
	if b.tier == nil {
		return errors.New("peregrine.tier is not set")
	}
	b.persist()
	return b.tier.Sync(ctx)
}
