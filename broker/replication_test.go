package broker

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/replica/ha"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/node/controller/replicas"
	"peregrine/wire"
)

// testController stands in for the controller of one replica. Every change of its SyncStateSet
// succeeds.
type testController struct {
	assignments chan replicas.Assignment
	reopen      chan struct{}
	master      *testBroker // of the last assignment

	mandate   atomic.Pointer[replicas.Mandate] // if set, it replaces the one that never grows old
	epoch     atomic.Int32
	masterAt  atomic.Value // its address
	condition atomic.Pointer[replicas.Condition]
	listed    atomic.Bool // with the name servers
}

func (c *testController) Report(condition replicas.Condition) { c.condition.Store(&condition) }

func (c *testController) Master() string {
	addr, _ := c.masterAt.Load().(string)
	return addr
}

func (c *testController) Mandate() replicas.Mandate {
	if m := c.mandate.Load(); m != nil {
		return *m
	}
	return replicas.Mandate{Epoch: c.epoch.Load(), Asked: time.Now()}
}

func (c *testController) Assignments() <-chan replicas.Assignment { return c.assignments }
func (c *testController) Refresh()                                {}
func (c *testController) Err() error                              { return nil }

func (c *testController) AlterSyncStateSet(ctx context.Context, _, setEpoch int32, members []int64) (int32, error) {
	if len(members) == 1 { // the master may have been replaced
		<-ctx.Done()
	}
	return setEpoch + 1, ctx.Err()
}

// catchUp makes b a ready slave, and reopens it as often as it asks.
func (b *testBroker) catchUp(id int64, master *testBroker, masterID int64, epoch int32) {
	b.t.Helper()
	b.assign(id, master, masterID, epoch)
	testutil.Eventually(b.t, "the slave's readiness", func() bool {
		select {
		case <-b.Controller.reopen:
			b.restart(b.Disk)
			b.assign(id, master, masterID, epoch)
		default:
		}
		return b.RoleErr() == nil
	})
}

// replication opens the HA port for the next broker of the replica.
func (c *testController) replication(t testing.TB) Replication {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c.assignments = make(chan replicas.Assignment, 1)
	c.reopen = make(chan struct{}, 1)
	return Replication{Listener: listener, Addr: listener.Addr().String(), Controller: c,
		Register: func(int64) { c.listed.Store(true) }, Withdraw: func() { c.listed.Store(false) },
		FindMaster: func() (_, _ string) { return }, Reopen: func() { c.reopen <- struct{}{} }}
}

func (b *testBroker) assign(id int64, master *testBroker, masterID int64, epoch int32) {
	b.Controller.master = master
	b.Controller.epoch.Store(epoch)
	b.publish(master, replicas.Assignment{ID: id, MasterID: masterID, MasterEpoch: epoch,
		SyncStateSet: []int64{masterID}, SyncStateSetEpoch: 10 * epoch})
}

// publish sends a with the address of master. As in replicas.Manager, Master then returns the same.
func (b *testBroker) publish(master *testBroker, a replicas.Assignment) {
	a.MasterAddr = master.addr
	b.Controller.masterAt.Store(a.MasterAddr)
	b.Controller.assignments <- a
}

func (b *testBroker) promote(id int64, epoch int32) {
	b.assign(id, b, id, epoch)
	testutil.Eventually(b.t, "the promotion", func() bool { return b.Replication().Master != nil && b.RoleErr() == nil })
}

// awaitSync waits until the slave has applied the master's present state.
func (b *testBroker) awaitSync() {
	t := b.t
	t.Helper()
	testutil.Eventually(t, "the connection", func() bool { return b.RoleErr() == nil })
	if rejection := b.Controller.master.state.FlushAll(); rejection != nil {
		t.Fatal(rejection)
	}
	end := b.Controller.master.store.Wrote()
	position := b.Controller.master.state.Position()
	testutil.Eventually(t, "the state records", func() bool { return b.Dispatched() >= end && b.state.Position() >= position })
}

// poll makes a slave take its master for Apache RocketMQ, and waits for a round.
func (b *testBroker) poll(master *testBroker) {
	t := b.t
	u := ha.Upstream{Addr: withoutStateLog(t, master.addr), HAAddr: master.Replication().HAAddr}
	b.role.stopSlave()
	b.role.follow(2, func(context.Context) (ha.Upstream, error) { return u, nil })
	testutil.Eventually(t, "the first request", func() bool {
		return b.state.History() == ""
	})
	since := time.Now()
	testutil.Eventually(t, "a round", func() bool { return b.Replication().Synced.After(since) })
}

// withoutStateLog returns the address of a proxy that hides that a master keeps its state in the
// log.
func withoutStateLog(t testing.TB, addr string) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	serve := func(client net.Conn) {
		defer client.Close()
		server, err := net.Dial("tcp", addr)
		if err != nil {
			return
		}
		go func() {
			_, _ = io.Copy(server, client)
			_ = server.Close()
		}()
		for size := make([]byte, 4); ; {
			if _, err := io.ReadFull(server, size); err != nil {
				return
			}
			frame := make([]byte, binary.BigEndian.Uint32(size))
			_, _ = io.ReadFull(server, frame)
			_, _ = client.Write(slices.Concat(size, bytes.ReplaceAll(frame, []byte("stateHistory"), []byte("hiddenByTest"))))
		}
	}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go serve(client)
		}
	}()
	return listener.Addr().String()
}

// Pair promotes a replica, gives it a slave with the same options on a new disk, and creates the
// topic T. If they serve gRPC, T takes messages of any type.
func (b *testBroker) Pair() (master, slave *testBroker) {
	b.t.Helper()
	sameOptions := func(s *setup) { *s = b.setup }
	slave = Start(b.t, sameOptions, OnDisk(faultfs.New()))
	b.promote(1, 1)
	slave.catchUp(2, b, 1, 1)
	testutil.Eventually(b.t, "the SyncStateSet", func() bool { return b.Replication().Master.InSync == 2 })
	if b.setup.endpoint.Listen != "" {
		b.addTopic("T", "MIXED", 1)
		return b, slave
	}

	// Some tests have a slaveTimeout that a loaded machine can exceed.
	create := &wire.CreateTopicRequestHeader{Topic: "T", DefaultTopic: "TBW102", ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6,
		TopicFilterType: "SINGLE_TAG"}
	testutil.Eventually(b.t, "the topic", func() bool { return b.admin.call(wire.RequestUpdateAndCreateTopic, create, nil).Code == 0 })
	return b, slave
}

func TestSlaveRejectsWhatOnlyAMasterServes(t *testing.T) {
	t.Parallel()
	expect := func(cmd *wire.Command, want wire.ResponseCode) {
		t.Helper()
		if wire.ResponseCode(cmd.Code) != want {
			t.Errorf("code %d %s, want %d", cmd.Code, cmd.Remark, want)
		}
	}
	fenced := Start(t, AsReplica())
	expect(fenced.admin.send(brokertest.SendHeader("T", 0, ""), []byte("m")), wire.ResponseSystemBusy)
	expect(fenced.admin.pull(brokertest.PullHeader("T", 0, 0, "*")), wire.ResponseSystemBusy)
	if fenced.RoleErr() == nil || fenced.store.Wrote() > 0 {
		t.Error("a broker without a role is ready, or has appended")
	}

	master, slave := Start(t, AsReplica(), With("slaveReadEnable=true", "slaveTimeout=100")).Pair()
	for master.admin.send(brokertest.SendHeader("T", 0, ""), []byte("m")).Code != 0 { // a loaded machine can time out
	}
	slave.awaitSync()
	slave.Controller.masterAt.Store("") // so that it cannot forward
	expect(slave.admin.send(brokertest.SendHeader("T", 0, ""), []byte("m")), wire.ResponseSystemBusy)
	expect(slave.admin.pull(brokertest.PullHeader("T", 0, 0, "*")), wire.ResponseSuccess)
	expect(slave.admin.pull(brokertest.PullHeader("T", 0, 999, "*")), wire.ResponsePullRetryImmediately)
	expect(slave.admin.call(wire.RequestPopMessage, popHeader("g", "T", 0), nil), wire.ResponseSlaveNotAvailable)
	for _, code := range []wire.RequestCode{
		wire.RequestConsumerSendMsgBack, wire.RequestEndTransaction, wire.RequestResumeCheckHalfMessage, wire.RequestRecallMessage,
		wire.RequestAckMessage, wire.RequestBatchAckMessage, wire.RequestChangeMessageInvisibleTime,
		wire.RequestNotification, wire.RequestPeekMessage,
	} {
		if cmd := slave.admin.call(code, nil, nil); wire.ResponseCode(cmd.Code) != wire.ResponseSlaveNotAvailable {
			t.Errorf("request %d: code %d %s, want SLAVE_NOT_AVAILABLE", code, cmd.Code, cmd.Remark)
		}
	}

	slave.stop()
	visible := master.store.Queue("T", 0).Max()
	expect(master.admin.send(brokertest.SendHeader("T", 0, ""), []byte("m")), wire.ResponseFlushSlaveTimeout)
	expect(master.admin.pull(brokertest.PullHeader("T", 0, int64(visible), "*")), wire.ResponsePullNotFound)
}

func TestDemotionFailsWaitingSends(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With("slaveTimeout=60000")).Pair()
	next.promote(2, 2)
	responded := make(chan *wire.Command)
	go func() {
		cmd, _ := old.admin.trySend(brokertest.SendHeader("T", 0, ""), []byte("m"))
		responded <- cmd
	}()
	testutil.Eventually(t, "the send", func() bool { return old.Stats().WaitingForSync == 1 })
	old.assign(1, next, 2, 2)
	if cmd := <-responded; cmd == nil || wire.ResponseCode(cmd.Code) != wire.ResponseServiceNotAvailable {
		t.Errorf("the response is %+v", cmd)
	}
	<-old.Controller.reopen
	if !old.stop() {
		t.Error("the stop is not clean")
	}
}

// A former master forwards changes to its successor, while its own tables stand still.
func TestReplacedMasterDoesNotClaimTheRole(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica()).Pair()
	expectID := func(when string, want int64) {
		t.Helper()
		var cache wire.EpochEntryCache
		if err := wire.DecodeBody(old.admin.mustCall(wire.RequestGetBrokerEpochCache, nil, "").Body, &cache); err != nil {
			t.Fatal(err)
		}
		isMaster := old.Replication().Master != nil
		if cache.BrokerID != want || isMaster != (want == masterID) {
			t.Errorf("%s: the id is %d, want %d; master: %v", when, cache.BrokerID, want, isMaster)
		}
		if old.RoleErr() == nil {
			t.Errorf("%s: the broker is ready", when)
		}
	}
	old.yield()
	expectID("during the handover", masterID)

	next.promote(2, 2)
	old.Controller.masterAt.Store(next.addr)
	old.admin.createTopic("Forwarded", 1)
	expectID("before the demotion", -1)

	old.assign(1, next, 2, 2)
	<-old.Controller.reopen
	old.Controller.masterAt.Store("")
	expectID("after the demotion, with no master elected", -1)
}

func TestTooFewReplicasStoreNothing(t *testing.T) {
	t.Parallel()
	master := Start(t, AsReplica(), With("minInSyncReplicas=2"))
	master.promote(1, 1)
	if cmd := master.admin.send(brokertest.SendHeader("T", 0, ""), []byte("m")); cmd.Code != 1 || master.store.Wrote() > 0 {
		t.Errorf("code %d %s, log end %d", cmd.Code, cmd.Remark, master.store.Wrote())
	}
}

func TestPromotedSlaveCarriesOn(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With("messageDelayLevel=1s 4s")).Pair()
	send := func(topic, body, properties string) {
		old.admin.mustSend(brokertest.SendHeader(topic, 0, properties), []byte(body))
	}
	timer := func(body string, after time.Duration) {
		send("T", body, fmt.Sprintf("UNIQ_KEY\x01%s\x02TIMER_DELAY_MS\x01%d\x02", body, after.Milliseconds()))
	}
	old.admin.createTopic("Gone", 1)
	send("Gone", "deleted", "")
	send("Again", "deleted", "")
	send("T", "early delay", "DELAY\x011\x02")
	timer("early timer", time.Second)
	old.admin.drain("T", 0, 0, 2)
	old.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	old.admin.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Gone"}, "")
	old.admin.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Again"}, "")
	old.admin.createTopic("Again", 1)
	testutil.Eventually(t, "the slave's timers", func() bool {
		s := next.timers.Stats()
		return next.store.Wrote() == old.store.Wrote() && s.Pending+s.Uncopied == 0
	})
	next.awaitSync()

	send("T", "late delay", "DELAY\x012\x02")
	timer("late timer", 4*time.Second)
	next.role.stopSlave() // the state below arrives only through the log
	next.role.follow(2, func(context.Context) (ha.Upstream, error) { return ha.Upstream{HAAddr: old.Replication().HAAddr}, nil })
	send("T", "unsynced delay", "DELAY\x011\x02")
	timer("unsynced timer", time.Second)
	send("New", "unsynced topic", "")
	old.admin.drain("T", 0, 2, 2)
	next.promote(2, 2)

	got := next.admin.drain("T", 0, 0, 6)
	want := []string{"early delay", "early timer", "late delay", "late timer", "unsynced delay", "unsynced timer"}
	if slices.Sort(got); !slices.Equal(got, want) || next.store.Queue("T", 0).Next() != 6 {
		t.Errorf("delivered %q", got)
	}
	if offset, _ := next.offsets.Query([]byte("g"), []byte("T"), 0); offset != message.QueueOffset(1) {
		t.Errorf("the consumer offset is %d", offset)
	}
	if next.admin.drain("New", 0, 0, 1); next.topics.Find("Gone") != nil || next.store.LookupQueue([]byte("Gone"), 0) != nil {
		t.Error("the deleted topic is back")
	}
	if next.topics.Find("Again") == nil || next.store.Queue("Again", 0).Next() != 0 {
		t.Error("the recreated topic is missing or has its old messages")
	}
}

// A master that is polled may lack a topic that was never deleted, if it was promoted a moment
// after the creation or has lost topics.json.
func TestSlaveKeepsMessagesThatItsMasterStillHas(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica()).Pair()
	master.admin.mustSend(brokertest.SendHeader("T", 0, ""), []byte("m"))
	slave.awaitSync()
	master.topics.Forget("T")
	slave.poll(master)
	slave.promote(2, 2)
	slave.admin.drain("T", 0, 0, 1)
}

func TestWaitingSendIsNotAcknowledgedByTooFewReplicas(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With("minInSyncReplicas=2", "slaveTimeout=1000", "haMaxTimeSlaveNotCatchup=600000")).Pair()
	for master.admin.send(brokertest.SendHeader("T", 0, ""), []byte("m")).Code != 0 { // a loaded machine can time out
	}
	slave.stop()
	// In a new epoch, sends wait for a member that has yet to connect.
	master.Controller.epoch.Store(2)
	master.publish(master, replicas.Assignment{ID: 1, MasterID: 1, MasterEpoch: 2, SyncStateSet: []int64{1, 3}, SyncStateSetEpoch: 98})
	testutil.Eventually(t, "the epoch", func() bool { s := master.Replication(); return len(s.Epochs) == 2 && s.Master.InSync == 2 })
	before := master.messageBytes()
	responded := make(chan *wire.Command)
	go func() {
		cmd, _ := master.admin.trySend(brokertest.SendHeader("T", 0, ""), []byte("m"))
		responded <- cmd
	}()
	testutil.Eventually(t, "the send", func() bool { return master.messageBytes() > before })
	master.publish(master, replicas.Assignment{ID: 1, MasterID: 1, MasterEpoch: 2, SyncStateSet: []int64{1}, SyncStateSetEpoch: 99})
	if cmd := <-responded; cmd == nil || wire.ResponseCode(cmd.Code) != wire.ResponseFlushSlaveTimeout {
		t.Errorf("the response is %+v", cmd)
	}
}

func TestSlaveForgetsTheOffsetsOfARecreatedTopic(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica()).Pair()
	old.admin.mustSend(brokertest.SendHeader("T", 0, ""), []byte("old"))
	old.offsets.Set("g", "T", 0, 1)
	old.offsets.Set("g", "T", 1, 0)
	old.offsets.Set("g", "Other", 0, 0)
	next.awaitSync()
	old.admin.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "T"}, "")
	old.admin.createTopic("T", 2)
	old.offsets.Set("g", "T", 1, 0)
	old.admin.mustSend(brokertest.SendHeader("T", 0, ""), []byte("new"))
	next.awaitSync()
	next.promote(2, 2)
	if got, want := next.offsets.Snapshot(), old.offsets.Snapshot(); !maps.Equal(got, want) {
		t.Errorf("the offsets are %v, want %v", got, want)
	}
}

func TestProgressOnASlaveReachesAMasterThatReturns(t *testing.T) {
	t.Parallel()
	master := Start(t)
	c := dial(t, master.addr, wire.EncodingJSON)
	c.createTopic("T", 2)
	c.expectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g"}`)
	master.offsets.Set("g", "T", 1, 7)
	slave := Start(t, WithClosedPorts(), With("brokerRole=SLAVE", "brokerId=1"))
	slave.Join(Replication{FindMaster: func() (_, _ string) { return }})
	slave.OpenPorts()
	slave.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	slave.offsets.Commit(account.None, []byte("g"), []byte("T"), 1, 5)

	ctx, cancel := context.WithCancel(t.Context())
	var passing sync.WaitGroup
	passing.Go(func() { slave.role.syncer.Run(ctx, master.addr, false) })
	defer passing.Wait()
	defer cancel()
	want := map[message.QueueID]message.QueueOffset{0: 1, 1: 7}
	testutil.Eventually(t, "the same offsets", func() bool {
		return maps.Equal(master.offsets.Of("g", "T"), want) && maps.Equal(slave.offsets.Of("g", "T"), want)
	})
}

// The log reaches a slave before the offsets that were removed with a deletion.
func TestPromotedSlaveRewindsRecreatedQueues(t *testing.T) {
	t.Run("elected", func(t *testing.T) { testPromotedSlaveRewinds(t, true) })
	t.Run("restarted as master", func(t *testing.T) { testPromotedSlaveRewinds(t, false) })
}

func testPromotedSlaveRewinds(t *testing.T, elected bool) {
	t.Parallel()
	old, next := Start(t, AsReplica(), WithLightQueues()).Pair()
	old.admin.sendLight("old", "%LMQ%a,%LMQ%kept")
	old.admin.mustSend(sendHeader("Kept", 0, ""), []byte("old"))
	wants := map[string]message.QueueOffset{"T": 0, "%LMQ%a": 0, "Kept": 1, "%LMQ%kept": 1}
	for name := range wants {
		old.offsets.Set("g", name, 0, 1)
	}
	next.awaitSync()
	next.role.stopSlave()
	next.role.follow(2, func(context.Context) (ha.Upstream, error) { return ha.Upstream{HAAddr: old.Replication().HAAddr}, nil })
	for _, name := range []string{"T", "%LMQ%a"} {
		old.admin.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: name}, "")
	}
	old.admin.sendLight("new", "%LMQ%a,%LMQ%kept")
	b := next
	if elected {
		next.promote(2, 2)
	} else {
		b.settle()
		b.stop()
		b = Start(t, OnDisk(b.Disk), WithLightQueues())
	}
	for name, want := range wants {
		if got, _ := b.offsets.Query([]byte("g"), []byte(name), 0); got != want {
			t.Errorf("%s: the group is at %d, want %d", name, got, want)
		}
	}
}

// The master has cleaned one expired queue. Its sibling's messages may be in the tier.
func TestSlaveKeepsTheSiblingsOfAPaddedQueue(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(expiring...)).Pair()
	master.admin.createTopic("T", 2)
	master.admin.mustSend(sendHeader("Other", 0, ""), []byte("m"))
	master.expire(t, master.admin)
	testutil.Eventually(t, "retention", func() bool { slave.store.DeleteExpiredLog(); return slave.store.MinPhy() > 0 })
	for id := range message.QueueID(2) {
		if err := slave.store.Queue("T", id).ContinueAt(5, slave.store.MinPhy()); err != nil {
			t.Fatal(err)
		}
	}
	master.admin.mustSend(sendHeader("T", 0, ""), []byte("new"))
	slave.promote(2, 2)
	if slave.admin.expectAll("T", "new"); slave.store.Queue("T", 1).Next() != 5 || len(slave.store.DeletedTopics()) > 0 {
		t.Errorf("the sibling ends at %d; deleted: %v", slave.store.Queue("T", 1).Next(), slave.store.DeletedTopics())
	}
}

// After a power cut of all machines the slave may be elected, so the master's sync is not enough.
func TestSyncFlushWaitsForTheSlavesDisk(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With("flushDiskType=SYNC_FLUSH")).Pair()
	disk := slave.Disk.(*faultfs.FS)
	disk.Inject(faultfs.Fault{Op: faultfs.OpContentSync, Path: "/data/commitlog/*", Wait: func() { time.Sleep(200 * time.Millisecond) }})
	master.admin.mustSend(sendHeader("T", 0, ""), []byte("acknowledged"))
	afterCut := disk.PowerCut(nil)
	master.stop()
	slave.restart(afterCut)
	slave.promote(2, 2)
	slave.expectNext("T", 1)
}
