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

func (r *replica) awaitMember() {
	r.testBroker.t.Helper()
	testutil.Eventually(r.testBroker.t, "the SyncStateSet", func() bool { return r.Replication().Master.InSync == 2 })
}

// goOnAlone removes a stopped slave from the set. Its connection must be gone first, or it could
// join again.
func (r *replica) goOnAlone(id int64, epoch int32) {
	r.testBroker.t.Helper()
	testutil.Eventually(r.testBroker.t, "the slave's end", func() bool { return len(r.Replication().Master.Slaves) == 0 })
	r.publish(r, replicas.Assignment{ID: id, MasterID: id, MasterEpoch: epoch, SyncStateSet: []int64{id}, SyncStateSetEpoch: 99})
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
	master := startReplica(t, settings...)
	master.promote(1, 1)
	for _, topic := range []string{"T", "Timers", "Gone"} {
		master.createTopic(topic, 1)
	}
	master.expectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g","retryMaxTimes":3}`)
	for i := range 5 {
		master.sendLight("old", "%LMQ%a")
		master.sendTimer("Timers", fmt.Sprint(i), message.PropertyTimerDelayMs, 4000)
		master.sendTimer("Gone", fmt.Sprint(i), message.PropertyTimerDelayMs, 4000)
	}
	master.deleteTopic("Gone")
	master.createTopic("Gone", 1)
	master.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 5)
	testutil.Eventually(t, "the timers", func() bool { return master.timers.Stats().Enqueued == 10 })
	master.restart(master.fs) // which saves the timers
	master.promote(1, 2)
	master.expire(t, master.testClient)
	master.mustSend(sendHeader("Filler", 0, ""), make([]byte, master.store.SegmentBytes()/2))

	// A new table must be added to those that a snapshot has.
	files, _ := master.fs.ReadDir("/data/config")
	for _, f := range files {
		name, _, _ := strings.Cut(strings.TrimSuffix(f.Name, sysio.TempSuffix), ".bak")
		if !snapshot.ForReplica.Accepts("config/" + name) {
			t.Errorf("a snapshot lacks %s", name)
		}
	}

	slave := startReplica(t, settings...)
	slave.catchUp(2, master, 1, 2)
	master.awaitMember()
	master.stop()
	slave.restart(slave.fs.(*faultfs.FS).PowerCut(nil))
	slave.promote(2, 3)
	slave.sendLight("new", "%LMQ%a")
	slave.expectLight(t, slave.testClient, "%LMQ%a", 5, "code 0 next 6 new")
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
func (r *replica) refuseSnapshots() (allow func()) {
	return r.fs.(*faultfs.FS).Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/data/peregrine.snapshot/*", Err: syscall.EIO})
}

func TestReplicaWithoutASnapshotIsNotEligible(t *testing.T) {
	t.Parallel()
	master, slave := startReplica(t), startReplica(t)
	master.promote(1, 1)
	master.createTopic("T", 1)
	master.put("T", "k=a")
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
	cfg := *slave.cfg
	cfg.EnableControllerMode = false
	if _, err := store.Open(store.Options{FS: slave.fs, Config: &cfg}); !errors.Is(err, store.ErrRefused) {
		t.Errorf("opening it as a master: %v", err)
	}
	slave.restart(slave.fs)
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
	slave.restart(slave.fs)
	slave.catchUp(2, master, 1, 3)
	if slave.store.InstalledSnapshot() != "" {
		t.Error("a restart has led to another snapshot")
	}
}

// The next record that it cannot apply costs a slave its history, while it is connected.
func TestSlaveThatLosesItsHistoryGetsASnapshot(t *testing.T) {
	t.Parallel()
	master, slave := startPair(t)
	slave.restart(slave.fs)
	slave.catchUp(2, master, 1, 1)
	slave.state.LoseHistory("a test")
	testutil.Eventually(t, "the snapshot", func() bool { return len(slave.reopen) > 0 })
	if slave.Electable() || slave.RoleErr() == nil {
		t.Error("it is electable or ready before the installation")
	}
	if slave.restart(slave.fs); slave.state.History() != master.state.History() {
		t.Errorf("its history is %q", slave.state.History())
	}
}

// The set's other member is gone, so the promotion waits for a replica that needs a snapshot first.
func TestElectedMasterSendsSnapshots(t *testing.T) {
	t.Parallel()
	master, lost := startPair(t, "slaveTimeout=100")
	lost.stop()
	master.send(sendHeader("T", 0, ""), []byte("unconfirmed"))
	master.stop()
	if err := master.fs.Remove("/data/config/stateLog.json"); err != nil { // as after an upgrade
		t.Fatal(err)
	}
	master.restart(master.fs)
	master.publish(master, replicas.Assignment{ID: 1, MasterID: 1, MasterEpoch: 2, SyncStateSet: []int64{1, 2}, SyncStateSetEpoch: 20})
	master.awaitRoleErr("SyncStateSet")
	slave := startReplica(t)
	slave.catchUp(3, master, 1, 2)
	if master.role.IsMaster() || slave.topics.Find("T") == nil {
		t.Error("the master serves, or the slave lacks the topic")
	}
}

func TestReplicaThatRetentionHasPassedStartsAfresh(t *testing.T) {
	t.Parallel()
	for _, storeType := range []string{"storeType=default", "storeType=defaultRocksDB"} {
		master, slave := startPair(t, slices.Concat(expiring, lightSettings, []string{storeType})...)
		master.sendLight("old", "%LMQ%a")
		testutil.Eventually(t, "the message", func() bool { return slave.store.Queue("T", 0).Max() == 1 })
		slave.stop()
		master.goOnAlone(1, 1)
		master.sendLight("missed", "%LMQ%a")
		master.createTopic("New", 1)
		master.expire(t, master.testClient)

		// As long as the master cannot send a snapshot, the slave keeps its data.
		repair := master.fs.(*faultfs.FS).Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "topics.json"})
		slave.restart(slave.fs)
		slave.assign(2, master, 1, 1)
		slave.awaitRoleErr("cannot be replaced yet")
		slave.restart(slave.fs)
		if slave.expectNext("T", 1); slave.Electable() || slave.store.MinPhy() > 0 {
			t.Error("the slave is electable, or has lost its log")
		}

		repair()
		slave.catchUp(2, master, 1, 1)
		master.awaitMember()
		slave.promote(2, 2)
		slave.sendLight("new", "%LMQ%a")
		slave.expectLight(t, slave.testClient, "%LMQ%a", 2, "code 0 next 3 new")
		if slave.expectNext("T", 3); slave.topics.Find("New") == nil {
			t.Error("a topic is missing")
		}
	}
}

// An unclean election undoes a deletion, which the former master cannot do to its queues.
func TestTruncatedDeletionBringsTheMessagesBack(t *testing.T) {
	t.Parallel()
	old, next := startPair(t)
	old.put("T", "k=a k=b")
	next.stop()
	old.goOnAlone(1, 1)
	old.mustSend(sendHeader("Other", 0, ""), []byte("m"))
	old.deleteTopic("T")
	old.restart(old.fs)
	next.restart(next.fs)
	next.promote(2, 2)
	next.put("T", "k=c")

	old.catchUp(1, next, 2, 2)
	next.awaitMember()
	old.promote(1, 3)
	old.expectAll("T", "a b c")
}

// New controllers count epochs from 1, so an empty master seems to share the first one.
func TestSurvivorKeepsItsLogUnderAnUnrelatedMaster(t *testing.T) {
	t.Parallel()
	survivor, fresh := startReplica(t), startReplica(t)
	survivor.promote(1, 1)
	survivor.put("T", "k=a k=b")
	survivor.restart(survivor.fs)
	fresh.promote(2, 1)
	survivor.assign(1, fresh, 2, 1)
	survivor.awaitRoleErr("started afresh")
	survivor.restart(survivor.fs)
	survivor.promote(1, 2)
	survivor.expectAll("T", "a b")
}

func TestClassicSlaveGetsASnapshot(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	master := newTestBroker(t, faultfs.New(), "/data", Options{}, expiring...)
	master.Join(Replication{Listener: listener, Addr: listener.Addr().String()})
	master.start(Options{})
	c := dial(t, master.addr, wire.EncodingJSON)
	c.put("T", "k=a k=b")
	master.expire(t, c)

	disk, reopen := faultfs.New(), make(chan struct{}, 1)
	var slave *testBroker
	start := func() {
		slave = newTestBroker(t, disk, "/data", Options{}, append([]string{"brokerRole=SLAVE", "brokerId=1"}, expiring...)...)
		slave.Join(Replication{
			FindMaster: func() (_, _ string) { return master.addr, listener.Addr().String() }, Reopen: func() { reopen <- struct{}{} },
		})
		slave.start(Options{})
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
	promoted := startBroker(t, disk, "/data", expiring...)
	if promoted.expectNext("T", 2); promoted.topics.Find("T") == nil {
		t.Error("the topic is missing")
	}
}

func TestReplicaFollowsAChangedPassword(t *testing.T) {
	t.Parallel()
	start := func(disk sysio.FS, password string) *replica {
		inner := wire.Credentials{AccessKey: "inner", SecretKey: password}
		setting := `innerClientAuthenticationCredentials={"accessKey":"inner","secretKey":"` + password + `"}`
		settings := append([]string{setting}, aclSettings...)
		return startReplicaWith(t, disk, Options{Security: client.Security{Credentials: inner}}, settings...)
	}
	change := func(master *replica, password string) {
		dialAs(t, master.addr, "root", "root-secret").expectReply(0, wire.RequestAuthUpdateUser, wire.UserRequestHeader{Username: "inner"},
			`{"password":"`+password+`"}`)
	}
	old, next := start(faultfs.New(), "first"), start(faultfs.New(), "first")
	old.promote(1, 1)
	next.catchUp(2, old, 1, 1)
	old.awaitMember()
	change(old, "second")
	testutil.Eventually(t, "the password", func() bool { password, _ := next.access.Password("inner"); return password == "second" })
	old.restart(old.fs)
	next.promote(2, 2)
	old.catchUp(1, next, 2, 2)

	// A replica that was away knows the password only from broker.conf.
	old.stop()
	next.goOnAlone(2, 2)
	change(next, "third")
	start(old.fs, "third").catchUp(1, next, 2, 2)
}

// A change needs the slaves, so they must be able to connect whatever has happened to their user.
func TestReplicasConnectWithoutTheirUser(t *testing.T) {
	t.Parallel()
	for _, code := range []wire.RequestCode{wire.RequestAuthDeleteUser, wire.RequestAuthUpdateUser} {
		start := func() *replica {
			ports, peers := tlstest.Node(t, tlstest.ClusterSecret)
			settings := append([]string{`innerClientAuthenticationCredentials={"accessKey":"inner","secretKey":"first"}`}, aclSettings...)
			return startReplicaWith(t, faultfs.New(), Options{TLS: ports, Security: client.Security{Peers: peers}}, settings...)
		}
		master, slave := start(), start()
		master.promote(1, 1)
		slave.catchUp(2, master, 1, 1)
		slave.stop()
		master.goOnAlone(1, 1)
		root := dialAs(t, master.addr, "root", "root-secret")
		root.expectReply(0, code, wire.UserRequestHeader{Username: "inner"}, `{"password":"second"}`)
		slave.restart(slave.fs)
		slave.catchUp(2, master, 1, 1)
		for _, refused := range []wire.RequestCode{wire.RequestGetSnapshot, wire.RequestAuthListUser, wire.RequestGetAllTopicConfig} {
			dialAs(t, master.addr, "inner", "first").expectReply(wire.ResponseNoPermission, refused, nil, "")
		}
	}
}

func TestSnapshotSessionsAreBounded(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startBroker(t, disk, "/data")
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
	startReplica(t).expectReply(wire.ResponseSlaveNotAvailable, wire.RequestGetSnapshot, nil, "")
}

// A snapshot is ahead of a log that lags, and must not be installed beside it.
func TestSnapshotWaitsForTheLog(t *testing.T) {
	t.Parallel()
	master, slave := startReplica(t), startReplica(t)
	master.promote(1, 1)
	master.put("T", "k=a")
	m := slave.role.connect(master.addr)
	defer m.Close()
	ctx, cancel := context.WithCancel(t.Context())
	fetched := make(chan error)
	go func() { fetched <- slave.role.replica.Fetch(ctx, m, master.state.History()) }()
	testutil.Eventually(t, "the files", func() bool { _, err := slave.fs.Stat("/data/peregrine.snapshot/queues"); return err == nil })
	cancel()
	if err := <-fetched; !errors.Is(err, context.Canceled) {
		t.Errorf("fetched with %v", err)
	}
	slave.restart(slave.fs)
	if _, err := slave.fs.Stat("/data/" + snapshot.IncompleteName); err != nil || slave.store.InstalledSnapshot() != "" {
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
	start := func() *replica {
		inner := client.Security{Credentials: wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}}
		r := startReplicaWith(t, faultfs.New(), Options{Security: inner}, slices.Concat(quickCompaction, expiring, aclSettings)...)
		r.testClient = dialAs(t, r.addr, "root", "root-secret")
		return r
	}
	master, slave := start(), start()
	master.promote(1, 1)
	master.createTopic("T", 1)
	master.expectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g","retryMaxTimes":3}`)
	master.expectReply(0, wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "bob"}, `{"password":"secret"}`)
	master.createWith("C", compacted)
	master.put("C", "k=a")
	master.sendTimer("T", "later", message.PropertyTimerDelayMs, 3_600_000)
	testutil.Eventually(t, "the timer", func() bool { return master.timers.Stats().Pending == 1 })
	master.restart(master.fs) // which saves the timer
	master.testClient = dialAs(t, master.addr, "root", "root-secret")
	master.promote(1, 2)
	master.expire(t, master.testClient)
	slave.catchUp(2, master, 1, 2)
	slave.restart(slave.fs)
	if !slave.Electable() {
		t.Fatal("a member with all of its files is not electable")
	}

	slave.stop()
	removeMatching(t, slave.fs, "/data", "/data/"+prefix)
	for range 2 { // the second start finds the files that the first has written
		slave.restart(slave.fs)
		if slave.Electable() {
			t.Fatal("it is electable without the files")
		}
	}
	slave.catchUp(2, master, 1, 2)
	_, hasUser := slave.access.Password("bob")
	if !slave.Electable() || slave.groups.Find("g") == nil || !hasUser || slave.timers.Stats().Pending != 1 {
		t.Error("the snapshot has not restored it")
	}
}

func TestMasterWithReplicasKeepsExpiredQueues(t *testing.T) {
	t.Parallel()
	master, _ := startPair(t, expiring...)
	master.put("T", "k=a")
	master.expire(t, master.testClient)
	master.expectReply(wire.ResponseSystemError, wire.RequestCleanExpiredConsumeQueue, nil, "")
	master.expectNext("T", 1)
}

// Without ACL anyone may ask for a snapshot, and the users of an earlier run are still on disk.
func TestSnapshotHasNoUsersWithoutACL(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	startBroker(t, disk, "/data", aclSettings...).stop()
	if users, err := sysio.ReadFile(disk, "/data/config/acl.json"); !bytes.Contains(users, []byte("root-secret")) {
		t.Fatalf("the password is not on disk: %v", err)
	}
	master := startReplicaOn(t, disk)
	master.promote(1, 1)
	slave := startReplica(t)
	slave.catchUp(2, master, 1, 1)
	if _, err := slave.fs.Stat("/data/config/acl.json"); slave.store.InstalledSnapshot() == "" || err == nil {
		t.Errorf("snapshot %q; the users: %v", slave.store.InstalledSnapshot(), err)
	}
}
