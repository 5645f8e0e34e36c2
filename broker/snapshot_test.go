package broker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"syscall"
	"testing"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/node/controller/replicas"
	"peregrine/store"
	"peregrine/store/snapshot"
	"peregrine/wire"
	"peregrine/wire/client"
)

func (b *testBroker) awaitMember() {
	b.t.Helper()
	testutil.Eventually(b.t, "the SyncStateSet", func() bool { return b.Replication().Master.InSync == 2 })
}

// goOnAlone removes a stopped slave from the set. Its connection must be gone first, or it could
// join again.
func (b *testBroker) goOnAlone(id int64, epoch int32) {
	b.t.Helper()
	testutil.Eventually(b.t, "the slave's end", func() bool { return len(b.Replication().Master.Slaves) == 0 })
	b.publish(b, replicas.Assignment{ID: id, MasterID: id, MasterEpoch: epoch, SyncStateSet: []int64{id}, SyncStateSetEpoch: 99})
}

func (b *testBroker) awaitRoleErr(text string) {
	b.t.Helper()
	testutil.Eventually(b.t, "a reason with "+text, func() bool { return strings.Contains(fmt.Sprint(b.RoleErr()), text) })
}

func (b *testBroker) expectNext(topic string, want message.QueueOffset) {
	b.t.Helper()
	if q := b.store.LookupQueue([]byte(topic), 0); q == nil || q.Max() != want {
		b.t.Errorf("%s does not end at %d: %v", topic, want, q != nil && q.Max() > want)
	}
}

// Retention has deleted every record that the new replica could have learned this state from.
func TestNewReplicaGetsWhatHasLeftTheLog(t *testing.T) {
	t.Parallel()
	for _, extra := range []string{"storeType=default", "storeType=defaultRocksDB", "syncFromLastFile=true"} {
		t.Run(extra, func(t *testing.T) {
			t.Parallel()
			testNewReplica(t, slices.Concat(expiring, lightSettings, []string{extra}))
		})
	}
}

func testNewReplica(t *testing.T, settings []string) {
	master := Start(t, AsReplica(), With(settings...))
	master.promote(1, 1)
	for _, topic := range []string{"T", "Timers", "Gone"} {
		master.admin.createTopic(topic, 1)
	}
	master.admin.expectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g","retryMaxTimes":3}`)
	for i := range 5 {
		master.admin.sendLight("old", "%LMQ%a")
		master.admin.sendTimer("Timers", fmt.Sprint(i), message.PropertyTimerDelayMs, 4000)
		master.admin.sendTimer("Gone", fmt.Sprint(i), message.PropertyTimerDelayMs, 4000)
	}
	master.admin.deleteTopic("Gone")
	master.admin.createTopic("Gone", 1)
	master.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 5)
	testutil.Eventually(t, "the timers", func() bool { return master.timers.Stats().Enqueued == 10 })
	master.restart(master.Disk) // which saves the timers
	master.promote(1, 2)
	master.expire(t, master.admin)
	master.admin.mustSend(sendHeader("Filler", 0, ""), make([]byte, master.store.SegmentBytes()/2))

	// A new table must be added to those that a snapshot has.
	files, _ := master.Disk.ReadDir("/data/config")
	for _, f := range files {
		name, _, _ := strings.Cut(strings.TrimSuffix(f.Name, sysio.TempSuffix), ".bak")
		if !snapshot.ForReplica.Accepts("config/" + name) {
			t.Errorf("a snapshot lacks %s", name)
		}
	}

	slave := Start(t, AsReplica(), With(settings...))
	slave.catchUp(2, master, 1, 2)
	master.awaitMember()
	master.stop()
	slave.restart(slave.Disk.(*faultfs.FS).PowerCut(nil))
	slave.promote(2, 3)
	slave.admin.sendLight("new", "%LMQ%a")
	slave.expectLight(t, slave.admin, "%LMQ%a", 5, "code 0 next 6 new")
	slave.expectNext("T", 6)
	if offset, _ := slave.offsets.Query([]byte("g"), []byte("T"), 0); offset != 5 || slave.groups.Find("g").Config().RetryMaxTimes != 3 {
		t.Errorf("the group is at %d, or has lost its settings", offset)
	}
	testutil.Eventually(t, "the timers", func() bool { return slave.timers.Stats().Pending == 0 })
	slave.settle()
	slave.expectNext("Timers", 5)
	if n := slave.store.Queue("Gone", 0).Next(); n != 0 {
		t.Errorf("%d timers of a deleted topic have reached its successor", n)
	}
}

// refuseSnapshots makes a replica fail to write a snapshot until the result is called.
func (b *testBroker) refuseSnapshots() (allow func()) {
	return b.Disk.(*faultfs.FS).Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/data/peregrine.snapshot/*", Err: syscall.EIO})
}

func TestReplicaWithoutASnapshotIsNotEligible(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica()), Start(t, AsReplica())
	master.promote(1, 1)
	master.admin.createTopic("T", 1)
	master.admin.put("T", "k=a")
	allow := slave.refuseSnapshots()
	slave.assign(2, master, 1, 1)
	slave.awaitRoleErr("input/output error")
	testutil.Eventually(t, "the log", func() bool { return slave.store.Wrote() == master.store.Wrote() })
	if stats := slave.Stats().Snapshots; stats.Needed != 1 || stats.Failures == 0 || master.Replication().Master.InSync != 1 {
		t.Errorf("%+v; the master has %+v", stats, master.Replication().Master)
	}

	// Neither a restart nor an election changes that, and it does not start as a lone master.
	slave.stop()
	allow()
	cfg := *slave.Config
	cfg.EnableControllerMode = false
	if _, err := store.Open(store.Options{FS: slave.Disk, Config: &cfg}); !errors.Is(err, store.ErrRefused) {
		t.Errorf("opening it as a master: %v", err)
	}
	slave.restart(slave.Disk)
	slave.assign(2, slave, 2, 2)
	slave.awaitRoleErr("elected, but")
	if slave.Electable() || slave.Replication().Master != nil {
		t.Error("it is electable, or has taken over")
	}

	master.promote(1, 3)
	slave.catchUp(2, master, 1, 3)
	master.awaitMember()
	if !slave.Electable() || slave.Stats().Snapshots.Needed != 0 {
		t.Error("it is not electable with its snapshot")
	}

	// An equal history needs no second one.
	slave.restart(slave.Disk)
	slave.catchUp(2, master, 1, 3)
	if slave.store.InstalledSnapshot() != "" {
		t.Error("a restart has led to another snapshot")
	}
}

// The next record that it cannot apply costs a slave its history, while it is connected.
func TestSlaveThatLosesItsHistoryGetsASnapshot(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica()).Pair()
	slave.restart(slave.Disk)
	slave.catchUp(2, master, 1, 1)
	slave.state.LoseHistory("a test")
	testutil.Eventually(t, "the snapshot", func() bool { return len(slave.Controller.reopen) > 0 })
	if slave.Electable() || slave.RoleErr() == nil {
		t.Error("it is electable or ready before the installation")
	}
	if slave.restart(slave.Disk); slave.state.History() != master.state.History() {
		t.Errorf("its history is %q", slave.state.History())
	}
}

// The set's other member is gone, so the promotion waits for a replica that needs a snapshot first.
func TestElectedMasterSendsSnapshots(t *testing.T) {
	t.Parallel()
	master, lost := Start(t, AsReplica(), With("slaveTimeout=100")).Pair()
	lost.stop()
	master.admin.send(sendHeader("T", 0, ""), []byte("unconfirmed"))
	master.stop()
	if err := master.Disk.Remove("/data/config/stateLog.json"); err != nil { // as after an upgrade
		t.Fatal(err)
	}
	master.restart(master.Disk)
	master.publish(master, replicas.Assignment{ID: 1, MasterID: 1, MasterEpoch: 2, SyncStateSet: []int64{1, 2}, SyncStateSetEpoch: 20})
	master.awaitRoleErr("SyncStateSet")
	slave := Start(t, AsReplica())
	slave.catchUp(3, master, 1, 2)
	if master.role.IsMaster() || slave.topics.Find("T") == nil {
		t.Error("the master serves, or the slave lacks the topic")
	}
}

func TestReplicaThatRetentionHasPassedStartsAfresh(t *testing.T) {
	t.Parallel()
	for _, storeType := range []string{"storeType=default", "storeType=defaultRocksDB"} {
		master, slave := Start(t, AsReplica(), With(slices.Concat(expiring, lightSettings, []string{storeType})...)).Pair()
		master.admin.sendLight("old", "%LMQ%a")
		testutil.Eventually(t, "the message", func() bool { return slave.store.Queue("T", 0).Max() == 1 })
		slave.stop()
		master.goOnAlone(1, 1)
		master.admin.sendLight("missed", "%LMQ%a")
		master.admin.createTopic("New", 1)
		master.expire(t, master.admin)

		// As long as the master cannot send a snapshot, the slave keeps its data.
		repair := master.Disk.(*faultfs.FS).Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "topics.json"})
		slave.restart(slave.Disk)
		slave.assign(2, master, 1, 1)
		slave.awaitRoleErr("cannot be replaced yet")
		slave.restart(slave.Disk)
		if slave.expectNext("T", 1); slave.Electable() || slave.store.MinPhy() > 0 {
			t.Error("the slave is electable, or has lost its log")
		}

		repair()
		slave.catchUp(2, master, 1, 1)
		master.awaitMember()
		slave.promote(2, 2)
		slave.admin.sendLight("new", "%LMQ%a")
		slave.expectLight(t, slave.admin, "%LMQ%a", 2, "code 0 next 3 new")
		if slave.expectNext("T", 3); slave.topics.Find("New") == nil {
			t.Error("a topic is missing")
		}
	}
}

// An unclean election undoes a deletion, which the former master cannot do to its queues.
func TestTruncatedDeletionBringsTheMessagesBack(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica()).Pair()
	old.admin.put("T", "k=a k=b")
	next.stop()
	old.goOnAlone(1, 1)
	old.admin.mustSend(sendHeader("Other", 0, ""), []byte("m"))
	old.admin.deleteTopic("T")
	old.restart(old.Disk)
	next.restart(next.Disk)
	next.promote(2, 2)
	next.admin.put("T", "k=c")

	old.catchUp(1, next, 2, 2)
	next.awaitMember()
	old.promote(1, 3)
	old.admin.expectAll("T", "a b c")
}

// New controllers count epochs from 1, so an empty master seems to share the first one.
func TestSurvivorKeepsItsLogUnderAnUnrelatedMaster(t *testing.T) {
	t.Parallel()
	survivor, fresh := Start(t, AsReplica()), Start(t, AsReplica())
	survivor.promote(1, 1)
	survivor.admin.put("T", "k=a k=b")
	survivor.restart(survivor.Disk)
	fresh.promote(2, 1)
	survivor.assign(1, fresh, 2, 1)
	survivor.awaitRoleErr("started afresh")
	survivor.restart(survivor.Disk)
	survivor.promote(1, 2)
	survivor.admin.expectAll("T", "a b")
}

func TestClassicSlaveGetsASnapshot(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	master := Start(t, WithClosedPorts(), With(expiring...))
	master.Join(Replication{Listener: listener, Addr: listener.Addr().String()})
	master.OpenPorts()
	c := dial(t, master.addr, wire.EncodingJSON)
	c.put("T", "k=a k=b")
	master.expire(t, c)

	disk, reopen := faultfs.New(), make(chan struct{}, 1)
	var slave *testBroker
	start := func() {
		slave = Start(t, WithClosedPorts(), OnDisk(disk), With("brokerRole=SLAVE", "brokerId=1"), With(expiring...))
		slave.Join(Replication{
			FindMaster: func() (_, _ string) { return master.addr, listener.Addr().String() }, Reopen: func() { reopen <- struct{}{} },
		})
		slave.OpenPorts()
	}
	start()
	testutil.Eventually(t, "the slave's readiness", func() bool {
		select {
		case <-reopen:
			slave.stop()
			start()
		default:
		}
		return slave.RoleErr() == nil
	})
	slave.stop()
	promoted := Start(t, OnDisk(disk), With(expiring...))
	if promoted.expectNext("T", 2); promoted.topics.Find("T") == nil {
		t.Error("the topic is missing")
	}
}

func TestReplicaFollowsAChangedPassword(t *testing.T) {
	t.Parallel()
	start := func(disk sysio.FS, password string) *testBroker {
		inner := wire.Credentials{AccessKey: "inner", SecretKey: password}
		setting := `innerClientAuthenticationCredentials={"accessKey":"inner","secretKey":"` + password + `"}`
		settings := append([]string{setting}, aclSettings...)
		return Start(t, AsReplica(), OnDisk(disk), WithOptions(Options{Security: client.Security{Credentials: inner}}), With(settings...))
	}
	change := func(master *testBroker, password string) {
		dialAs(t, master.addr, "root", "root-secret").expectReply(0, wire.RequestAuthUpdateUser, wire.UserRequestHeader{Username: "inner"},
			`{"password":"`+password+`"}`)
	}
	old, next := start(faultfs.New(), "first"), start(faultfs.New(), "first")
	old.promote(1, 1)
	next.catchUp(2, old, 1, 1)
	old.awaitMember()
	change(old, "second")
	testutil.Eventually(t, "the password", func() bool { password, _ := next.Access().Password("inner"); return password == "second" })
	old.restart(old.Disk)
	next.promote(2, 2)
	old.catchUp(1, next, 2, 2)

	// A replica that was away knows the password only from broker.conf.
	old.stop()
	next.goOnAlone(2, 2)
	change(next, "third")
	start(old.Disk, "third").catchUp(1, next, 2, 2)
}

// A change needs the slaves, so they must be able to connect whatever has happened to their user.
func TestReplicasConnectWithoutTheirUser(t *testing.T) {
	t.Parallel()
	for _, code := range []wire.RequestCode{wire.RequestAuthDeleteUser, wire.RequestAuthUpdateUser} {
		start := func() *testBroker {
			ports, peers := tlstest.Node(t, tlstest.ClusterSecret)
			settings := append([]string{`innerClientAuthenticationCredentials={"accessKey":"inner","secretKey":"first"}`}, aclSettings...)
			return Start(t, AsReplica(), WithOptions(Options{TLS: ports, Security: client.Security{Peers: peers}}), With(settings...))
		}
		master, slave := start(), start()
		master.promote(1, 1)
		slave.catchUp(2, master, 1, 1)
		slave.stop()
		master.goOnAlone(1, 1)
		root := dialAs(t, master.addr, "root", "root-secret")
		root.expectReply(0, code, wire.UserRequestHeader{Username: "inner"}, `{"password":"second"}`)
		slave.restart(slave.Disk)
		slave.catchUp(2, master, 1, 1)
		for _, refused := range []wire.RequestCode{wire.RequestGetSnapshot, wire.RequestAuthListUser, wire.RequestGetAllTopicConfig} {
			dialAs(t, master.addr, "inner", "first").expectReply(wire.ResponseNoPermission, refused, nil, "")
		}
	}
}

func TestSnapshotSessionsAreBounded(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk))
	large := []byte(strings.Repeat("x", 4<<20)) // so that no session ends by itself
	if err := errors.Join(disk.MkdirAll("/data/peregrine.timers", sysio.DirMode),
		sysio.AtomicWriteFile(disk, "/data/peregrine.timers/large", large, false)); err != nil {
		t.Fatal(err)
	}
	ask := func(c *testClient, sequence int64) bool {
		return c.call(wire.RequestGetSnapshot, wire.GetSnapshotRequestHeader{Sequence: sequence}, nil).Code == 0
	}
	var accepted []*testClient
	for range 10 {
		if c := dial(t, b.addr, wire.EncodingBinary); ask(c, 0) {
			accepted = append(accepted, c)
		}
	}
	if len(accepted) != 4 || !ask(accepted[0], 1) || ask(accepted[0], 3) {
		t.Fatalf("%d sessions, or a wrong sequence number was accepted", len(accepted))
	}
	accepted[1].Close()
	for range 2 {
		c := dial(t, b.addr, wire.EncodingBinary)
		testutil.Eventually(t, "a free place", func() bool { return ask(c, 0) })
	}
	Start(t, AsReplica()).admin.expectReply(wire.ResponseSlaveNotAvailable, wire.RequestGetSnapshot, nil, "")
}

// A snapshot is ahead of a log that lags, and must not be installed beside it.
func TestSnapshotWaitsForTheLog(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica()), Start(t, AsReplica())
	master.promote(1, 1)
	master.admin.put("T", "k=a")
	m := slave.role.connect(master.addr)
	defer m.Close()
	ctx, cancel := context.WithCancel(t.Context())
	fetched := make(chan error)
	go func() { fetched <- slave.role.replica.Fetch(ctx, m, master.state.History()) }()
	testutil.Eventually(t, "the files", func() bool { _, err := slave.Disk.Stat("/data/peregrine.snapshot/queues"); return err == nil })
	cancel()
	if err := <-fetched; !errors.Is(err, context.Canceled) {
		t.Errorf("fetched with %v", err)
	}
	slave.restart(slave.Disk)
	if _, err := slave.Disk.Stat("/data/" + snapshot.IncompleteName); err != nil || slave.store.InstalledSnapshot() != "" {
		t.Errorf("the snapshot was installed: %v", err)
	}
}

// Elected, it would hand its loss to every other replica.
func TestMemberThatHasLostAFileIsNotEligible(t *testing.T) {
	t.Parallel()
	lost := []string{"config/subscriptionGroup.json", "config/acl.", "config/", "peregrine.timers/", "consumequeue", "compaction"}
	for _, prefix := range lost {
		t.Run(prefix, func(t *testing.T) {
			t.Parallel()
			testLostFiles(t, prefix)
		})
	}
}

// removeMatching removes what is below dir and has a path with the prefix.
func removeMatching(t *testing.T, disk sysio.FS, dir, prefix string) {
	files, _ := disk.ReadDir(dir)
	for _, f := range files {
		name := dir + "/" + f.Name
		if f.Dir {
			removeMatching(t, disk, name, prefix)
		}
		if !strings.HasPrefix(name, prefix) {
			continue
		}
		if err := disk.Remove(name); err != nil {
			t.Fatal(err)
		}
	}
}

func testLostFiles(t *testing.T, prefix string) {
	start := func() *testBroker {
		inner := client.Security{Credentials: wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}}
		r := Start(t, AsReplica(), WithOptions(Options{Security: inner}), With(slices.Concat(quickCompaction, expiring, aclSettings)...))
		r.admin = dialAs(t, r.addr, "root", "root-secret")
		return r
	}
	master, slave := start(), start()
	master.promote(1, 1)
	master.admin.createTopic("T", 1)
	master.admin.expectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g","retryMaxTimes":3}`)
	master.admin.expectReply(0, wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "bob"}, `{"password":"secret"}`)
	master.admin.createWith("C", compacted)
	master.admin.put("C", "k=a")
	master.admin.sendTimer("T", "later", message.PropertyTimerDelayMs, 3_600_000)
	testutil.Eventually(t, "the timer", func() bool { return master.timers.Stats().Pending == 1 })
	master.restart(master.Disk) // which saves the timer
	master.admin = dialAs(t, master.addr, "root", "root-secret")
	master.promote(1, 2)
	master.expire(t, master.admin)
	slave.catchUp(2, master, 1, 2)
	slave.restart(slave.Disk)
	if !slave.Electable() {
		t.Fatal("a member with all of its files is not electable")
	}

	slave.stop()
	removeMatching(t, slave.Disk, "/data", "/data/"+prefix)
	for range 2 { // the second start finds the files that the first has written
		slave.restart(slave.Disk)
		if slave.Electable() {
			t.Fatal("it is electable without the files")
		}
	}
	slave.catchUp(2, master, 1, 2)
	_, hasUser := slave.Access().Password("bob")
	if !slave.Electable() || slave.groups.Find("g") == nil || !hasUser || slave.timers.Stats().Pending != 1 {
		t.Error("the snapshot has not restored it")
	}
}

func TestMasterWithReplicasKeepsExpiredQueues(t *testing.T) {
	t.Parallel()
	master, _ := Start(t, AsReplica(), With(expiring...)).Pair()
	master.admin.put("T", "k=a")
	master.expire(t, master.admin)
	master.admin.expectReply(wire.ResponseSystemError, wire.RequestCleanExpiredConsumeQueue, nil, "")
	master.expectNext("T", 1)
}

// Without ACL anyone may ask for a snapshot, and the users of an earlier run are still on disk.
func TestSnapshotHasNoUsersWithoutACL(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	Start(t, OnDisk(disk), With(aclSettings...)).stop()
	if users, err := sysio.ReadFile(disk, "/data/config/acl.json"); !bytes.Contains(users, []byte("root-secret")) {
		t.Fatalf("the password is not on disk: %v", err)
	}
	master := Start(t, AsReplica(), OnDisk(disk))
	master.promote(1, 1)
	slave := Start(t, AsReplica())
	slave.catchUp(2, master, 1, 1)
	if _, err := slave.Disk.Stat("/data/config/acl.json"); slave.store.InstalledSnapshot() == "" || err == nil {
		t.Errorf("snapshot %q; the users: %v", slave.store.InstalledSnapshot(), err)
	}
}
