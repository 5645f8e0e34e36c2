package broker_test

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
	"testing"
	"time"

	"peregrine/broker"
	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/replica/ha"
	"peregrine/broker/replica/replicas"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// awaitSync waits until the slave has applied the master's present state.
func awaitSync(b *Broker) {
	t := b.T
	t.Helper()
	testutil.Eventually(t, "the connection", func() bool { return b.RoleErr() == nil })
	if rejection := b.Controller.AssignedMaster.Parts().State.FlushAll(); rejection != nil {
		t.Fatal(rejection)
	}
	end := b.Controller.AssignedMaster.Store.Wrote()
	position := b.Controller.AssignedMaster.Parts().State.Position()
	testutil.Eventually(t, "the state records", func() bool { return b.Dispatched() >= end && b.Parts().State.Position() >= position })
}

// pollAsApache makes a slave take its master for Apache RocketMQ, and waits for a round.
func pollAsApache(b *Broker, master *Broker) {
	t := b.T
	u := ha.Upstream{Addr: withoutStateLog(t, master.Addr), HAAddr: master.Replication().HAAddr}
	b.StopSlave()
	b.Follow(2, func(context.Context) (ha.Upstream, error) { return u, nil })
	testutil.Eventually(t, "the first request", func() bool {
		return b.Parts().State.History() == ""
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

func TestSlaveRejectsWhatOnlyAMasterServes(t *testing.T) {
	t.Parallel()
	expect := func(cmd *wire.Command, want wire.ResponseCode) {
		t.Helper()
		if wire.ResponseCode(cmd.Code) != want {
			t.Errorf("code %d %s, want %d", cmd.Code, cmd.Remark, want)
		}
	}
	fenced := Start(t, AsReplica())
	expect(fenced.Admin.Send(brokertest.SendHeader("T", 0, ""), []byte("m")), wire.ResponseServiceNotAvailable)
	expect(fenced.Admin.Pull(brokertest.PullHeader("T", 0, 0, "*")), wire.ResponseSystemBusy)
	if fenced.RoleErr() == nil || fenced.Store.Wrote() > 0 {
		t.Error("a broker without a role is ready, or has appended")
	}

	master, slave := Start(t, AsReplica(), With("slaveReadEnable=true", "slaveTimeout=100")).Pair()
	for master.Admin.Send(brokertest.SendHeader("T", 0, ""), []byte("m")).Code != 0 { // a loaded machine can time out
	}
	awaitSync(slave)
	slave.Controller.MasterAt.Store("") // so that it cannot forward
	expect(slave.Admin.Send(brokertest.SendHeader("T", 0, ""), []byte("m")), wire.ResponseServiceNotAvailable)
	expect(slave.Admin.Pull(brokertest.PullHeader("T", 0, 0, "*")), wire.ResponseSuccess)
	expect(slave.Admin.Pull(brokertest.PullHeader("T", 0, 999, "*")), wire.ResponsePullRetryImmediately)
	expect(slave.Admin.Call(wire.RequestPopMessage, PopHeader("g", "T", 0), nil), wire.ResponseSlaveNotAvailable)
	for _, code := range []wire.RequestCode{
		wire.RequestConsumerSendMsgBack, wire.RequestEndTransaction, wire.RequestResumeCheckHalfMessage, wire.RequestRecallMessage,
		wire.RequestAckMessage, wire.RequestBatchAckMessage, wire.RequestChangeMessageInvisibleTime,
		wire.RequestNotification, wire.RequestPeekMessage,
	} {
		if cmd := slave.Admin.Call(code, nil, nil); wire.ResponseCode(cmd.Code) != wire.ResponseSlaveNotAvailable {
			t.Errorf("request %d: code %d %s, want SLAVE_NOT_AVAILABLE", code, cmd.Code, cmd.Remark)
		}
	}

	slave.Shutdown()
	visible := master.Store.Queue("T", 0).Max()
	expect(master.Admin.Send(brokertest.SendHeader("T", 0, ""), []byte("m")), wire.ResponseFlushSlaveTimeout)
	expect(master.Admin.Pull(brokertest.PullHeader("T", 0, int64(visible), "*")), wire.ResponsePullNotFound)
}

func TestDemotionFailsWaitingSends(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With("slaveTimeout=60000")).Pair()
	next.Promote(2, 2)
	responded := make(chan *wire.Command)
	go func() {
		cmd, _ := old.Admin.TrySend(brokertest.SendHeader("T", 0, ""), []byte("m"))
		responded <- cmd
	}()
	testutil.Eventually(t, "the send", func() bool { return old.Stats().WaitingForSync == 1 })
	old.Assign(1, next, 2, 2)
	if cmd := <-responded; cmd == nil || wire.ResponseCode(cmd.Code) != wire.ResponseServiceNotAvailable {
		t.Errorf("the response is %+v", cmd)
	}
	<-old.Controller.Reopen
	if !old.Shutdown() {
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
		if err := wire.DecodeBody(old.Admin.MustCall(wire.RequestGetBrokerEpochCache, nil, "").Body, &cache); err != nil {
			t.Fatal(err)
		}
		isMaster := old.Replication().Master != nil
		if cache.BrokerID != want || isMaster != (want == broker.MasterID) {
			t.Errorf("%s: the id is %d, want %d; master: %v", when, cache.BrokerID, want, isMaster)
		}
		if old.RoleErr() == nil {
			t.Errorf("%s: the broker is ready", when)
		}
	}
	old.Yield()
	expectID("during the handover", broker.MasterID)

	next.Promote(2, 2)
	old.Controller.MasterAt.Store(next.Addr)
	old.Admin.CreateTopic("Forwarded", 1)
	expectID("before the demotion", -1)

	old.Assign(1, next, 2, 2)
	<-old.Controller.Reopen
	old.Controller.MasterAt.Store("")
	expectID("after the demotion, with no master elected", -1)
}

func TestTooFewReplicasStoreNothing(t *testing.T) {
	t.Parallel()
	master := Start(t, AsReplica(), With("minInSyncReplicas=2"))
	master.Promote(1, 1)
	if cmd := master.Admin.Send(brokertest.SendHeader("T", 0, ""), []byte("m")); cmd.Code != 1 || master.Store.Wrote() > 0 {
		t.Errorf("code %d %s, log end %d", cmd.Code, cmd.Remark, master.Store.Wrote())
	}
}

func TestPromotedSlaveCarriesOn(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With("messageDelayLevel=1s 4s")).Pair()
	send := func(topic, body, properties string) {
		old.Admin.MustSend(brokertest.SendHeader(topic, 0, properties), []byte(body))
	}
	timer := func(body string, after time.Duration) {
		send("T", body, fmt.Sprintf("UNIQ_KEY\x01%s\x02TIMER_DELAY_MS\x01%d\x02", body, after.Milliseconds()))
	}
	old.Admin.CreateTopic("Gone", 1)
	send("Gone", "deleted", "")
	send("Again", "deleted", "")
	send("T", "early delay", "DELAY\x011\x02")
	timer("early timer", time.Second)
	old.Admin.Drain("T", 0, 0, 2)
	old.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	old.Admin.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Gone"}, "")
	old.Admin.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Again"}, "")
	old.Admin.CreateTopic("Again", 1)
	testutil.Eventually(t, "the slave's timers", func() bool {
		s := next.Parts().Timers.Stats()
		return next.Store.Wrote() == old.Store.Wrote() && s.Pending+s.Uncopied == 0
	})
	awaitSync(next)

	send("T", "late delay", "DELAY\x012\x02")
	timer("late timer", 4*time.Second)
	next.StopSlave() // the state below arrives only through the log
	next.Follow(2, func(context.Context) (ha.Upstream, error) { return ha.Upstream{HAAddr: old.Replication().HAAddr}, nil })
	send("T", "unsynced delay", "DELAY\x011\x02")
	timer("unsynced timer", time.Second)
	send("New", "unsynced topic", "")
	old.Admin.Drain("T", 0, 2, 2)
	next.Promote(2, 2)

	got := next.Admin.Drain("T", 0, 0, 6)
	want := []string{"early delay", "early timer", "late delay", "late timer", "unsynced delay", "unsynced timer"}
	if slices.Sort(got); !slices.Equal(got, want) || next.Store.Queue("T", 0).Next() != 6 {
		t.Errorf("delivered %q", got)
	}
	if offset, _ := next.Parts().Offsets.Query([]byte("g"), []byte("T"), 0); offset != message.QueueOffset(1) {
		t.Errorf("the consumer offset is %d", offset)
	}
	if next.Admin.Drain("New", 0, 0, 1); next.Parts().Topics.Find("Gone") != nil || next.Store.LookupQueue([]byte("Gone"), 0) != nil {
		t.Error("the deleted topic is back")
	}
	if next.Parts().Topics.Find("Again") == nil || next.Store.Queue("Again", 0).Next() != 0 {
		t.Error("the recreated topic is missing or has its old messages")
	}
}

// A master that is polled may lack a topic that was never deleted, if it was promoted a moment
// after the creation or has lost topics.json.
func TestSlaveKeepsMessagesThatItsMasterStillHas(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica()).Pair()
	master.Admin.MustSend(brokertest.SendHeader("T", 0, ""), []byte("m"))
	awaitSync(slave)
	master.Parts().Topics.Forget("T")
	pollAsApache(slave, master)
	slave.Promote(2, 2)
	slave.Admin.Drain("T", 0, 0, 1)
}

func TestWaitingSendIsNotAcknowledgedByTooFewReplicas(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With("minInSyncReplicas=2", "slaveTimeout=1000", "haMaxTimeSlaveNotCatchup=600000")).Pair()
	for master.Admin.Send(brokertest.SendHeader("T", 0, ""), []byte("m")).Code != 0 { // a loaded machine can time out
	}
	slave.Shutdown()
	// In a new epoch, sends wait for a member that has yet to connect.
	master.Controller.Epoch.Store(2)
	master.Publish(master, replicas.Assignment{ID: 1, MasterID: 1, MasterEpoch: 2, SyncStateSet: []int64{1, 3}, SyncStateSetEpoch: 98})
	testutil.Eventually(t, "the epoch", func() bool { s := master.Replication(); return len(s.Epochs) == 2 && s.Master.InSync == 2 })
	before := master.MessageBytes()
	responded := make(chan *wire.Command)
	go func() {
		cmd, _ := master.Admin.TrySend(brokertest.SendHeader("T", 0, ""), []byte("m"))
		responded <- cmd
	}()
	testutil.Eventually(t, "the send", func() bool { return master.MessageBytes() > before })
	master.Publish(master, replicas.Assignment{ID: 1, MasterID: 1, MasterEpoch: 2, SyncStateSet: []int64{1}, SyncStateSetEpoch: 99})
	if cmd := <-responded; cmd == nil || wire.ResponseCode(cmd.Code) != wire.ResponseFlushSlaveTimeout {
		t.Errorf("the response is %+v", cmd)
	}
}

func TestSlaveForgetsTheOffsetsOfARecreatedTopic(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica()).Pair()
	old.Admin.MustSend(brokertest.SendHeader("T", 0, ""), []byte("old"))
	old.Parts().Offsets.Set("g", "T", 0, 1)
	old.Parts().Offsets.Set("g", "T", 1, 0)
	old.Parts().Offsets.Set("g", "Other", 0, 0)
	awaitSync(next)
	old.Admin.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "T"}, "")
	old.Admin.CreateTopic("T", 2)
	old.Parts().Offsets.Set("g", "T", 1, 0)
	old.Admin.MustSend(brokertest.SendHeader("T", 0, ""), []byte("new"))
	awaitSync(next)
	next.Promote(2, 2)
	if got, want := next.Parts().Offsets.Snapshot(), old.Parts().Offsets.Snapshot(); !maps.Equal(got, want) {
		t.Errorf("the offsets are %v, want %v", got, want)
	}
}

func TestProgressOnASlaveReachesAMasterThatReturns(t *testing.T) {
	t.Parallel()
	master := Start(t)
	c := Dial(t, master.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 2)
	c.ExpectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g"}`)
	master.Parts().Offsets.Set("g", "T", 1, 7)
	slave := Start(t, WithClosedPorts(), With("brokerRole=SLAVE", "brokerId=1"))
	slave.Join(broker.Replication{FindMaster: func() (_, _ string) { return }})
	slave.OpenPorts()
	slave.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	slave.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 1, 5)

	ctx, cancel := context.WithCancel(t.Context())
	var passing sync.WaitGroup
	passing.Go(func() { slave.Parts().Syncer.Run(ctx, master.Addr, false) })
	defer passing.Wait()
	defer cancel()
	want := map[message.QueueID]message.QueueOffset{0: 1, 1: 7}
	testutil.Eventually(t, "the same offsets", func() bool {
		return maps.Equal(master.Parts().Offsets.Of("g", "T"), want) && maps.Equal(slave.Parts().Offsets.Of("g", "T"), want)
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
	old.Admin.SendLight("old", "%LMQ%a,%LMQ%kept")
	old.Admin.MustSend(SendHeader("Kept", 0, ""), []byte("old"))
	wants := map[string]message.QueueOffset{"T": 0, "%LMQ%a": 0, "Kept": 1, "%LMQ%kept": 1}
	for name := range wants {
		old.Parts().Offsets.Set("g", name, 0, 1)
	}
	awaitSync(next)
	next.StopSlave()
	next.Follow(2, func(context.Context) (ha.Upstream, error) { return ha.Upstream{HAAddr: old.Replication().HAAddr}, nil })
	for _, name := range []string{"T", "%LMQ%a"} {
		old.Admin.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: name}, "")
	}
	old.Admin.SendLight("new", "%LMQ%a,%LMQ%kept")
	b := next
	if elected {
		next.Promote(2, 2)
	} else {
		b.Settle()
		b.Shutdown()
		b = Start(t, OnDisk(b.Disk), WithLightQueues())
	}
	for name, want := range wants {
		if got, _ := b.Parts().Offsets.Query([]byte("g"), []byte(name), 0); got != want {
			t.Errorf("%s: the group is at %d, want %d", name, got, want)
		}
	}
}

// The master has cleaned one expired queue. Its sibling's messages may be in the tier.
func TestSlaveKeepsTheSiblingsOfAPaddedQueue(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(Expiring...)).Pair()
	master.Admin.CreateTopic("T", 2)
	master.Admin.MustSend(SendHeader("Other", 0, ""), []byte("m"))
	master.Expire(t, master.Admin)
	testutil.Eventually(t, "retention", func() bool { slave.Store.DeleteExpiredLog(); return slave.Store.MinPhy() > 0 })
	for id := range message.QueueID(2) {
		if err := slave.Store.Queue("T", id).ContinueAt(5, slave.Store.MinPhy()); err != nil {
			t.Fatal(err)
		}
	}
	master.Admin.MustSend(SendHeader("T", 0, ""), []byte("new"))
	slave.Promote(2, 2)
	if slave.Admin.ExpectAll("T", "new"); slave.Store.Queue("T", 1).Next() != 5 || len(slave.Store.DeletedTopics()) > 0 {
		t.Errorf("the sibling ends at %d; deleted: %v", slave.Store.Queue("T", 1).Next(), slave.Store.DeletedTopics())
	}
}

// After a power cut of all machines the slave may be elected, so the master's sync is not enough.
func TestSyncFlushWaitsForTheSlavesDisk(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		master, slave := Start(t, AsReplica(), With("flushDiskType=SYNC_FLUSH")).Pair()
		disk := slave.Disk.(*faultfs.FS)
		slowSync := func() { time.Sleep(200 * time.Millisecond) }
		disk.Inject(faultfs.Fault{Op: faultfs.OpContentSync, Path: "/data/commitlog/*", Wait: slowSync})
		master.Admin.MustSend(SendHeader("T", 0, ""), []byte("acknowledged"))
		afterCut := disk.PowerCut(nil)
		master.Shutdown()
		slave.Restart(afterCut)
		slave.Promote(2, 2)
		slave.ExpectNext("T", 1)
	})
}
