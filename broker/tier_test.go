package broker_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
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
		ExpiringCompaction, more)
}

func syncTier(b *Broker) {
	b.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	if err := b.SyncTier(ctx); err != nil {
		b.T.Fatal(err)
	}
}

// offload removes all earlier messages from the log.
func offload(c *Client, b *Broker) {
	c.T.Helper()
	end := b.Store.Wrote()
	c.FillLog(b)
	syncTier(b)
	b.AwaitRetention(end)
}

func offsetIn(cmd *wire.Command) int64 {
	h := wire.OffsetResponseHeader{Offset: -1}
	_ = wire.DecodeHeader(cmd, &h)
	return h.Offset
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
	if !b.Shutdown() {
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
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateWith("T", "+reserve.time=1000")
	c.CreateWith("B", batchCQ)

	// The upload that follows a start must not split these messages. A search for the time at which
	// a block begins reads nothing, and so would not fail below.
	syncTier(b)
	for _, pair := range []string{"k=a", "j=b", "k=c"} {
		c.Put("T", pair)
		time.Sleep(2 * time.Millisecond)
	}
	sendBatch(c, "B", batchID, "a b c")
	sendBatch(c, "B", batchID, strings.Repeat("z ", 100))
	second := c.At("T", 0, 1)
	b.Parts().Offsets.Commit(account.None, []byte("late"), []byte("T"), 0, 0)
	offload(c, b)
	c.Put("T", "k=d")
	awaitIndex(b)
	if lost := b.Stats().Lost; lost != 0 || b.Store.Queue("T", 0).Min() != 3 {
		t.Fatalf("%d messages count as lost, and the log begins at %d", lost, b.Store.Queue("T", 0).Min())
	}
	view := &wire.ViewMessageRequestHeader{Offset: int64(second.PhyOffset)}
	restart := func(fault tiertest.Fault) { // empties the cache
		objects.Set(tiertest.None)
		b.Shutdown()
		objects.Set(fault)
		b = Start(t, OnDisk(disk), WithObjects(objects), With(settings...))
		c = Dial(t, b.Addr, wire.EncodingJSON)
		awaitIndex(b)
	}
	for _, fault := range []tiertest.Fault{tiertest.Down, tiertest.Corrupt} {
		restart(fault)
		for _, cmd := range []func() *wire.Command{
			func() *wire.Command { return c.Pull(PullHeader("T", 0, 0, "*")) },
			func() *wire.Command { return c.Call(wire.RequestPopMessage, PopHeader("p", "T", 10_000), nil) },
			func() *wire.Command { return c.Call(wire.RequestViewMessageByID, view, nil) },
			func() *wire.Command {
				return c.Call(wire.RequestSearchOffsetByTimestamp, searchHeader("T", second.StoreTimestamp, "LOWER"), nil)
			},
			func() *wire.Command {
				return c.Call(wire.RequestInvokeBrokerToResetOffset,
					&wire.ResetOffsetRequestHeader{Topic: "T", Group: "p", Timestamp: int64(second.StoreTimestamp)}, nil)
			},
		} {
			ExpectRemark(t, cmd(), wire.ResponseSystemError, "reading from tiered storage failed")
		}
		if min := offsetIn(c.Call(wire.RequestGetMinOffset, &wire.TopicQueueRequestHeader{Topic: "T"}, nil)); min != 0 {
			t.Errorf("the minimum has risen to %d", min)
		}
	}

	// More requests wait than there are workers, and others on the same connection pass them.
	restart(tiertest.Hanging)
	const waiting = 20
	for range waiting {
		c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, c.Next(), PullHeader("T", 0, 0, "*")))
		c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestViewMessageByID, c.Next(), 0, wire.LanguageGo, wire.Version, view, nil))
	}
	expectRecords(c, PullHeader("T", 0, 3, "*"), "0 to 4: 3+1")
	c.ExpectReply(0, wire.RequestGetMaxOffset, &wire.TopicQueueRequestHeader{Topic: "T"}, "")
	objects.Set(tiertest.None)
	for range 2 * waiting {
		if cmd := c.Receive(); cmd.Code != 0 || len(Records(t, cmd.Body)) == 0 {
			t.Fatalf("after the wait: code %d %s", cmd.Code, cmd.Remark)
		}
	}

	restart(tiertest.None)
	c.ExpectAll("T", "a b c d")
	expectRecords(c, PullHeader("T", 0, 0, "b"), "0 to 4: 1+1")
	expectRecords(c, PullHeader("B", 0, 1, "*"), "0 to 3: 0+3")
	expectRecords(c, PullHeader("B", 0, 4, "*"), "0 to 103: 3+100")
	c.ExpectPop(PopHeader("p", "T", 10_000), "a b c d")
	if _, got := queryKey(c, "T", "k", false); strings.Join(got, " ") != "a c d" {
		t.Errorf("found %q by key", got)
	}
	if _, got := queryKey(c, "T", "b", true); strings.Join(got, " ") != "b" {
		t.Errorf("found %q by id", got)
	}
	for _, s := range []struct {
		at       message.Millis
		boundary string
		want     int64
	}{{0, "LOWER", 0}, {second.StoreTimestamp, "LOWER", 1}, {second.StoreTimestamp + 1, "LOWER", 2}, {second.StoreTimestamp, "UPPER", 1},
		{Now() + 1, "LOWER", 4}, {Now(), "UPPER", 3}} {
		if got := offsetIn(c.Call(wire.RequestSearchOffsetByTimestamp, searchHeader("T", s.at, s.boundary), nil)); got != s.want {
			t.Errorf("search %+v: got %d", s, got)
		}
	}
	c.ExpectReply(0, wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Group: "p", Offset: view.Offset, DelayLevel: -1}, "")
	c.ExpectAll("%DLQ%p", "b")

	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
	c.Put("T", "k=new")
	offload(c, b)
	for range 2 {
		expectRecords(c, PullHeader("T", 0, 0, "*"), "0 to 1: 0+1")
		c.ExpectReply(wire.ResponseSystemError, wire.RequestViewMessageByID, view, "")
		if _, got := queryKey(c, "T", "k", false); strings.Join(got, " ") != "new" {
			t.Errorf("found %q in the new topic", got)
		}
		restart(tiertest.None)
	}
}

// Check precedes recovery, so it must reject every tier that is not the store's.
func TestTierOfAnotherStoreIsRefused(t *testing.T) {
	t.Parallel()
	upload := func(tier, dir string, more ...string) *Broker {
		b := Start(t, InDir(dir), With(tierSettings(tier, more...)...))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		c.MustSend(SendHeader("T", 0, ""), []byte("1"))
		offload(c, b)
		b.Shutdown()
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
	Dial(t, b.Addr, wire.EncodingJSON).ExpectAll("T", "1 1")
	b.Shutdown()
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
	settings := slices.Concat(tierSettings(tier, "messageDelayLevel=1s", "peregrine.tierCompression=zstd"), QuickChecks)
	old := Start(t, InDir(t.TempDir()), With(settings...))
	c := Dial(t, old.Addr, wire.EncodingJSON)
	c.CreateWith("C", compacted)
	c.CreateWith("T", "")
	c.Put("C", "a=a1 b=b1 a=a2")
	c.Put("T", "k=1 k=2 k=3")
	awaitCompaction(old, 2)
	old.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 2)
	popped := c.ExpectPop(PopHeader("p", "T", 1), "1 2 3")
	c.ExpectReply(0, wire.RequestAckMessage, &popped[0].Ack, "")
	offload(c, old)
	c.SendTimer("Later", "far", message.PropertyTimerDelaySec, 3600)
	c.MustSend(SendHeader("Delayed", 0, "DELAY\x011\x02"), []byte("late"))
	half := Transactional{Client: c}.Begin("Tx", 0, "half", "")
	const secrets = `{"users":[]}`
	if err := os.WriteFile(filepath.Join(old.ConfigDir(), "acl.json"), []byte(secrets), 0o600); err != nil {
		t.Fatal(err)
	}
	syncTier(old)
	c.Put("T", "k=lost")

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
	if err := old.SyncTier(t.Context()); err == nil || !strings.Contains(err.Error(), "taken over this location") {
		t.Errorf("the former writer: %v", err)
	}
	old.Shutdown()
	if _, err := os.Stat(filepath.Join(dir, "config", "acl.json")); !os.IsNotExist(err) {
		t.Errorf("acl.json has reached the tier: %v", err)
	}
	for _, path := range tierObjects(t, tier, "state/*") {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s is private, and is %v, %v", path, info, err)
		}
	}

	b := Start(t, InDir(dir), With(settings...))
	c = Dial(t, b.Addr, wire.EncodingJSON)
	syncTier(b)
	c.Put("T", "k=4")
	c.ExpectAll("T", "1 2 3 4")
	expectRecords(c, PullHeader("C", 0, 0, "*"), "0 to 3: 1+1 2+1")
	if offset, _ := b.Parts().Offsets.Query([]byte("g"), []byte("T"), 0); offset != 2 {
		t.Errorf("the group is at %d", offset)
	}
	c.ExpectPop(PopHeader("p", "T", 10_000), "4") // the others are in flight
	c.ExpectReply(0, wire.RequestAckMessage, &popped[1].Ack, "")
	Transactional{Client: c}.End(half, message.SysFlagTransactionCommit)
	c.ExpectAll("Tx", "half")
	c.ExpectAll("Delayed", "late")
	testutil.Eventually(t, "the timer", func() bool { return b.Parts().Timers.Stats().Pending == 1 })
	b.Shutdown()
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
		c := Dial(t, b.Addr, wire.EncodingJSON)
		c.Put("T", "k=a")
		offload(c, b)
		objects.Set(tiertest.Down)
		c.FillLog(b)
		c.Put("T", "k=gap")
		end := b.Store.Wrote()
		c.FillLog(b)
		c.Put("T", "k=c")
		b.AwaitRetention(0)
		if stats := b.Stats().Tier; b.Store.MinPhy() > b.Parts().Tier.Uploaded() || stats.BehindBytes == 0 || stats.BehindSince == 0 {
			t.Fatalf("the log begins at %d, after its upload; %+v", b.Store.MinPhy(), stats)
		}
		disk.SetCapacity(1<<30, 1<<30/100*88)
		want, gaps := "0 to 2: 1+1", int64(0)
		if !forced {
			end = 0
		} else {
			want, gaps = "0 to 3: 2+1", 1
		}
		b.AwaitRetention(end)
		disk.SetCapacity(0, 0)
		objects.Set(tiertest.None)
		syncTier(b)
		h := PullHeader("T", 0, 1, "*")
		h.MaxMsgNums = 1
		expectRecords(c, h, want)
		if stats := b.Stats().Tier; stats.Gaps != gaps || stats.BehindBytes != 0 {
			t.Errorf("forced %v: %+v", forced, stats)
		}
		b.Shutdown()
	}
}

func TestHealthIsToldWhileUploadsFail(t *testing.T) {
	t.Parallel()
	objects := &tiertest.Store{Store: objstore.NewDir(faultfs.New(), "/tier")}
	b := Start(t, WithObjects(objects), With(tierSettings("/tier", "peregrine.tierIntervalMs=100")...))
	b.Admin = Dial(t, b.Addr, wire.EncodingJSON)
	fault := func() string { return runtimeInfo(t, b)["peregrineFault"] }
	b.Admin.Put("T", "k=a")
	syncTier(b)
	testutil.Equal(t, "the fault while the tier works", fault(), "")

	objects.Set(tiertest.Down)
	b.Admin.Put("T", "k=b")
	testutil.Eventually(t, "the fault", func() bool { return strings.Contains(fault(), "upload to tiered storage has failed") })

	objects.Set(tiertest.None)
	syncTier(b)
	testutil.Eventually(t, "the end of the fault", func() bool { return fault() == "" })
}

// After a power cut, a tier that is ahead of the log would need a restore.
func TestTierUploadsOnlySyncedRecords(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, With(tierSettings("/tier", AsyncFlush, "peregrine.tierIntervalMs=10", "flushIntervalCommitLog=60000")...))
		syncTier(b)
		Dial(t, b.Addr, wire.EncodingJSON).Put("T", "k=a")
		time.Sleep(200 * time.Millisecond)
		if uploaded, synced := b.Parts().Tier.Uploaded(), b.Store.Flushed(); uploaded > synced {
			t.Errorf("the tier ends at %d, and the synced log at %d", uploaded, synced)
		}
	})
}

func TestTierFailover(t *testing.T) {
	t.Parallel()
	tier := t.TempDir()
	settings := tierSettings(tier, "slaveReadEnable=true", "peregrine.tierIntervalMs=50")
	start := func() *Broker {
		return Start(t, AsReplica(), WithObjects(objstore.NewDir(sysio.OS{}, tier)), With(settings...))
	}
	master, slave := start(), start()
	master.Promote(1, 1)
	slave.CatchUp(2, master, 1, 1)
	testutil.Eventually(t, "the SyncStateSet", func() bool { return master.Replication().Master.InSync == 2 })
	master.Admin.CreateTopic("T", 1)
	master.Admin.Put("T", "k=a k=b")
	end := master.Store.Wrote()
	offload(master.Admin, master)
	awaitSync(slave)
	slave.AwaitRetention(end)
	slave.Admin.ExpectAll("T", "a b")
	if puts := slave.Stats().Tier.Requests[0]; puts != 0 {
		t.Errorf("the slave has made %d uploads", puts)
	}
	master.Admin.Put("T", "k=c")
	slave.Promote(2, 2)
	slave.Admin.Put("T", "k=d")
	offload(slave.Admin, slave)
	slave.Admin.ExpectAll("T", "a b c d")
	master.Parts().Topics.Promote(1) // something to upload
	if err := master.SyncTier(t.Context()); err == nil || !strings.Contains(err.Error(), "taken over this location") {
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
	master.Promote(1, 1)
	master.Admin.Put("T", "k=a k=b")
	master.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	offload(master.Admin, master)

	slave := Start(t, AsReplica(), WithObjects(objects), With(settings...))
	objects.Set(tiertest.Down)
	slave.CatchUp(2, master, 1, 1)
	master.Shutdown()
	slave.Promote(2, 2)
	slave.Admin.Put("T", "k=c")
	objects.Set(tiertest.None)
	offload(slave.Admin, slave)
	slave.Admin.ExpectAll("T", "a b c")
	if offset, _ := slave.Parts().Offsets.Query([]byte("g"), []byte("T"), 0); offset != 1 {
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
		master.Promote(1, 1)
		master.Admin.CreateTopic("T", 1)
		master.Admin.Put("T", "k=a k=b")
		offload(master.Admin, master)

		slave := Start(t, AsReplica(), OnDisk(disk), WithObjects(objects), With(settings...))
		objects.Set(tiertest.Down)
		logOnly := func(context.Context) (ha.Upstream, error) {
			return ha.Upstream{HAAddr: master.Replication().HAAddr}, nil
		}
		slave.Follow(2, logOnly)
		<-slave.Controller.Reopen // its log begins where the master's does
		slave.Restart(disk)
		slave.Follow(2, logOnly)
		testutil.Eventually(t, "the copy", func() bool { return slave.Store.Wrote() == master.Store.Wrote() })
		master.Shutdown()
		if err := slave.Parts().Replica.MarkComplete(); err != nil { // as after polling a master without snapshots
			t.Fatal(err)
		}

		b, c := slave, slave.Admin
		if elected {
			slave.Assign(2, slave, 2, 2)
			testutil.Eventually(t, "the election", func() bool { return b.IsMaster() || b.Log.Count("before serving") > 0 })
			if cmd := c.Send(SendHeader("T", 0, ""), []byte("early")); cmd.Code == 0 {
				t.Error("a send was accepted before the queue had its offset")
			}
			objects.Set(tiertest.None)
			testutil.Eventually(t, "the promotion", b.IsMaster)
		} else {
			slave.Shutdown()
			objects.Set(tiertest.None)
			b = Start(t, OnDisk(disk), WithObjects(objects), With(settings...))
			if c = Dial(t, b.Addr, wire.EncodingJSON); b.Store.Queue("T", 0).Next() != 2 {
				t.Error("the start has not waited for the queue's offset")
			}
		}
		c.Put("T", "k=c")
		offload(c, b)
		c.ExpectAll("T", "a b c")
		b.Shutdown()
	}
}

func TestReserveTimeWithoutATier(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t)
		c := Dial(t, b.Addr, wire.EncodingJSON)
		c.CreateWith("Short", "+reserve.time=1")
		c.CreateWith("Long", "+reserve.time=100")
		testutil.Equal(t, "topics that health reports", b.Store.UnkeptReserveTimes(), []string{"Long"})
		c.MustCall(wire.RequestUpdateAndCreateTopicList, nil, `{"topicConfigList":[{"topicName":"Listed","readQueueNums":1,`+
			`"writeQueueNums":1,"perm":6,"attributes":{"+reserve.time":"200"}}]}`)
		testutil.Contains(t, "the log", b.Log.String(), "topic=Long hours=100", "topic=Listed hours=200")
		testutil.Equal(t, "the warnings", b.Log.Count("cannot be kept"), 2)
		testutil.Equal(t, "time of Short", b.Store.ReserveTime("Short", 0), time.Hour)
		c.Put("Short", "k=a k=b")
		b.Settle()
		b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("Short"), 0, 1)
		b.Store.SetReserveTime("Short", time.Millisecond)
		time.Sleep(3 * time.Millisecond)
		b.Store.ExpireTopics()
		expectRecords(c, PullHeader("Short", 0, 0, "*"), "21 to 2:")
		if lost := b.Stats().Lost; lost != 1 {
			t.Errorf("%d messages count as lost", lost)
		}
		c.CreateWith("Short", "-reserve.time")
		b.Store.ExpireTopics()
		expectRecords(c, PullHeader("Short", 0, 0, "*"), "0 to 2: 0+1 1+1")
	})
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
	c := Dial(t, b.Addr, wire.EncodingJSON)
	for topic, hours := range map[string]int{"Short": 1, "Long": 5, "Extended": 2} {
		c.CreateWith(topic, fmt.Sprint("+reserve.time=", hours))
		c.Put(topic, "k=a k=b")
	}
	b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("Short"), 0, 1)
	offload(c, b)
	c.CreateWith("Extended", "+reserve.time=9")
	b.Store.SetReserveTime("Short", time.Millisecond)
	testutil.Eventually(t, "the garbage collection", func() bool { return len(tierObjects(t, tier, "data/*-*-*-*-1-*")) == 0 })
	expectRecords(c, PullHeader("Short", 0, 0, "*"), "21 to 2:")
	c.ExpectAll("Long", "a b")
	c.ExpectAll("Extended", "a b")
	if sizes, lost := b.TierBytes(), b.Stats().Lost; sizes["Short"] != 0 || sizes["Long"] == 0 || lost != 1 {
		t.Errorf("sizes %v, %d messages lost", sizes, lost)
	}
	b.Shutdown()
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
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateWith("T", "+reserve.time=8760")
	c.Put("T", "k=a")
	c.Put("Default", "k=a")
	syncTier(b)
	b.Shutdown()
	for _, path := range tierObjects(t, dir, "config/topics.json*") {
		_ = os.Remove(path)
	}
	b = Start(t, InDir(dir), With(settings...))
	if long, other := b.Store.ReserveTime("T", 0), b.Store.ReserveTime("Default", 0); long != 8760*time.Hour || other != 0 {
		t.Errorf("the topics are kept for %v and %v", long, other)
	}
}

// A corrupt record neither stops the upload nor ends the restored log.
func TestTierSkipsCorruptRecords(t *testing.T) {
	t.Parallel()
	tier, dir := t.TempDir(), t.TempDir()
	b := Start(t, InDir(dir), With(tierSettings("", "storeType=defaultRocksDB")...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.Put("T", "k=a k=b k=c k=d k=e")
	b.Settle()
	for _, at := range []message.PhyOffset{c.At("T", 0, 1).PhyOffset + 88, c.At("T", 0, 3).PhyOffset + 4} { // a body and a magic code
		edit(t, sysio.OS{}, filepath.Join(dir, "commitlog", strings.Repeat("0", 20)), int64(at), 1, func(b []byte) { b[0] ^= 1 })
	}
	b.Shutdown()
	settings := tierSettings(tier, "storeType=defaultRocksDB")
	for restored := range 3 { // the second restore has the messages only in the tier
		b = Start(t, InDir(dir), With(settings...))
		c = Dial(t, b.Addr, wire.EncodingJSON)
		if syncTier(b); restored == 1 {
			offload(c, b)
		}
		got := ""
		for next := int64(0); next < 5; {
			code, after, bodies := PullResult(t, c.Pull(PullHeader("T", 0, next, "*")))
			if after <= next {
				t.Fatalf("pull at %d: code %d", next, code)
			}
			next, got = after, got+" "+bodies
		}
		if !slices.Equal(strings.Fields(got), []string{"a", "c", "e"}) {
			t.Errorf("after %d restores: %q", restored, got)
		}
		b.Shutdown()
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
	b.Admin.CreateWith("T", "")
	b.Admin.Put("T", "k=a")
	b.Parts().Offsets.Commit(account.None, []byte("G"), []byte("T"), 0, 0)
	offload(b.Admin, b)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, ChangeOf("G", c.ExpectIDs(r, "a#1")[0], time.Millisecond))
	c.ExpectIDs(r, "a#2")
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
	lost.Promote(1, 1)
	lost.Admin.Put("T", "k=a")
	if err := lost.SyncTier(t.Context()); err != nil {
		t.Fatal(err)
	}
	lost.Shutdown()
	removeMatching(t, disk, "/data", "/data/")
	if Start(t, AsReplica(), OnDisk(disk), With(tier)).Electable() {
		t.Error("the empty replica is electable")
	}
}
