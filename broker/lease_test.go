package broker

import (
	"errors"
	"sync"
	"syscall"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/node/controller/replicas"
	"peregrine/store"
	"peregrine/wire"
)

// shortLease makes a lease last for 750 ms.
var shortLease = []string{"brokerHeartbeatInterval=100", "controllerHeartBeatTimeoutMills=1000"}

func (b *testBroker) loseControllers() {
	b.Controller.mandate.Store(&replicas.Mandate{Epoch: b.Controller.epoch.Load()})
}

func (b *testBroker) awaitSend() {
	testutil.Eventually(b.t, "a send", func() bool { return b.admin.send(brokertest.SendHeader("T", 0, ""), []byte("m")).Code == 0 })
}

func TestMasterWithoutALeaseServesNothingAndResumes(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(shortLease...), With("slaveReadEnable=true")).Pair()
	held := make(chan *wire.Command)
	consumer := dial(t, master.addr, wire.EncodingJSON)
	go func() { held <- consumer.call(wire.RequestPopMessage, popHeader("g", "T", 600_000), nil) }()
	testutil.Eventually(t, "the held pop", func() bool { return master.pops.Held("g", "T", -1) == 1 })

	master.loseControllers()
	slave.role.stopSlave()
	if cmd := <-held; wire.ResponseCode(cmd.Code) != wire.ResponseSlaveNotAvailable {
		t.Errorf("the held pop got code %d %s", cmd.Code, cmd.Remark)
	}
	testutil.Eventually(t, "the withdrawal", func() bool { return !master.Controller.listed.Load() })
	if err := master.RoleErr(); !errors.Is(err, ErrNoLease) || master.role.IsMaster() {
		t.Errorf("the broker is still the master: %v", err)
	}
	for name, cmd := range map[string]*wire.Command{
		"send": master.admin.send(brokertest.SendHeader("T", 0, ""), []byte("m")),
		"pull": master.admin.pull(brokertest.PullHeader("T", 0, 0, "*")),
	} {
		if wire.ResponseCode(cmd.Code) != wire.ResponseSystemBusy {
			t.Errorf("a %s got code %d %s", name, cmd.Code, cmd.Remark)
		}
	}
	if master.state.Change(func() ([]statelog.Entry, *wire.Error) { return nil, nil }) != errNoLease {
		t.Error("the tables are open to changes")
	}
	if _, err := master.produce.Append([]store.Message{}); err == nil {
		t.Error("the log is open to appends")
	}

	// The slave alone gives the lease back. The new number only makes it connect again.
	slave.assign(2, master, 1, 2)
	testutil.Eventually(t, "the registration", master.Controller.listed.Load)
	if len(master.Controller.reopen) > 0 {
		t.Error("the master has not resumed in place")
	}
}

func TestControllerAloneGivesALease(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(shortLease...)).Pair()
	master.loseControllers()
	slave.stop()
	testutil.Eventually(t, "the end of the lease", func() bool { return !master.Controller.listed.Load() })
	master.Controller.mandate.Store(nil)
	testutil.Eventually(t, "the lease", func() bool { return master.role.IsMaster() && master.Controller.listed.Load() })
}

// The broker may have been replaced and elected again, and does not yet follow the rules of the new
// epoch's SyncStateSet.
func TestMandateOfALaterEpochGivesNoLease(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(shortLease...)).Pair()
	master.Controller.mandate.Store(&replicas.Mandate{Epoch: 3, Asked: time.Now().Add(time.Hour)})
	slave.stop()
	testutil.Eventually(t, "the end of the lease", func() bool { return !master.role.IsMaster() })
}

// After a freeze, requests can be served before any timer has fired.
func TestLeaseEndsWithoutItsTimer(t *testing.T) {
	t.Parallel()
	master, _ := Start(t, AsReplica(), With(shortLease...)).Pair()
	master.role.lease.loops.Stop()
	testutil.Eventually(t, "the end of the lease", func() bool { return !master.role.IsMaster() })
}

func TestHandoverLetsTheSlaveCatchUpAndCanBeCalledOff(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica()).Pair()
	master.awaitSend()
	master.awaitSend()
	master.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	slave.awaitSync()
	master.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 2) // which waits for its batch
	master.Controller.mandate.Store(&replicas.Mandate{Epoch: 1, Asked: time.Now(), HandOver: true})
	testutil.Eventually(t, "the handover", func() bool {
		c := master.Controller.condition.Load()
		return c != nil &&
			c.HandedOverEpoch == 1
	})
	if cmd := master.admin.send(brokertest.SendHeader("T", 0, ""), []byte("m")); cmd.Code == 0 || master.role.IsMaster() {
		t.Error("the master still serves")
	}
	if slave.store.Wrote() != master.store.Wrote() {
		t.Errorf("the slave is at %d of %d", slave.store.Wrote(), master.store.Wrote())
	}
	handedOver := master.store.Wrote()
	if master.state.FlushAll(); master.store.Wrote() != handedOver {
		t.Error("the last offset was not in the log")
	}
	master.Controller.mandate.Store(nil)
	master.awaitSend()
	testutil.Eventually(t, "the heartbeat", func() bool { return master.Controller.condition.Load().HandedOverEpoch == 0 })
}

// A record that only some slaves get makes them truncate, and the successor's sends wait for that.
func TestMasterAppendsNoBatchAfterItHasHandedOver(t *testing.T) {
	t.Parallel()
	master, _ := Start(t, AsReplica()).Pair()
	master.awaitSend()
	master.Controller.mandate.Store(&replicas.Mandate{Epoch: 1, Asked: time.Now(), HandOver: true})
	testutil.Eventually(t, "the handover", func() bool {
		c := master.Controller.condition.Load()
		return c != nil &&
			c.HandedOverEpoch == 1
	})
	handedOver := master.store.Wrote()
	master.offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	master.state.FlushSoon()
	time.Sleep(200 * time.Millisecond)
	if master.store.Wrote() != handedOver {
		t.Error("the log has grown")
	}
	master.Controller.mandate.Store(nil)
	testutil.Eventually(t, "the batch", func() bool { return master.store.Wrote() > handedOver })
}

func TestFaultyDiskIsReported(t *testing.T) {
	t.Parallel()
	awaitReport := func(t *testing.T, r *testBroker, fault bool) {
		t.Helper()
		testutil.Eventually(t, "the report", func() bool { c := r.Controller.condition.Load(); return c != nil && c.DiskFault == fault })
	}
	t.Run("full", func(t *testing.T) {
		t.Parallel()
		r := Start(t, AsReplica())
		awaitReport(t, r, false)
		r.store.SetDispatchError(syscall.ENOSPC)
		awaitReport(t, r, true)
		r.store.SetDispatchError(nil)
		awaitReport(t, r, false)
	})
	for name, op := range map[string]faultfs.Op{"append hangs": faultfs.OpWrite, "sync hangs": faultfs.OpContentSync} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			r := Start(t, AsReplica(), OnDisk(disk), With("flushDiskType=SYNC_FLUSH", "syncFlushTimeout=200"))
			r.promote(1, 1)
			r.admin.createTopic("T", 1)
			r.awaitSend()
			gate := make(chan struct{})
			release := sync.OnceFunc(func() { close(gate) })
			defer release()
			disk.Inject(faultfs.Fault{Op: op, Path: "/data/commitlog/*", Wait: func() { <-gate }})
			sent := make(chan struct{})
			go func() {
				defer close(sent)
				_, _ = r.admin.trySend(brokertest.SendHeader("T", 0, ""), []byte("m"))
			}()
			awaitReport(t, r, true)
			release()
			<-sent
			awaitReport(t, r, false)
		})
	}
}
