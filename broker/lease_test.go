package broker_test

import (
	"errors"
	"sync"
	"syscall"
	"testing"
	"time"

	"peregrine/broker"
	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/replica/replicas"
	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// shortLease makes a lease last for 750 ms.
var shortLease = []string{"brokerHeartbeatInterval=100", "controllerHeartBeatTimeoutMills=1000"}

func loseControllers(b *Broker) {
	b.Controller.FixedMandate.Store(&replicas.Mandate{Epoch: b.Controller.Epoch.Load()})
}

func awaitSend(b *Broker) {
	testutil.Eventually(b.T, "a send", func() bool { return b.Admin.Send(brokertest.SendHeader("T", 0, ""), []byte("m")).Code == 0 })
}

func TestMasterWithoutALeaseServesNothingAndResumes(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(shortLease...), With("slaveReadEnable=true")).Pair()
	held := make(chan *wire.Command)
	consumer := Dial(t, master.Addr, wire.EncodingJSON)
	go func() { held <- consumer.Call(wire.RequestPopMessage, PopHeader("g", "T", 600_000), nil) }()
	testutil.Eventually(t, "the held pop", func() bool { return master.Parts().Pops.Held("g", "T", -1) == 1 })

	loseControllers(master)
	slave.StopSlave()
	if cmd := <-held; wire.ResponseCode(cmd.Code) != wire.ResponseSlaveNotAvailable {
		t.Errorf("the held pop got code %d %s", cmd.Code, cmd.Remark)
	}
	testutil.Eventually(t, "the withdrawal", func() bool { return !master.Controller.Listed.Load() })
	if err := master.RoleErr(); !errors.Is(err, broker.ErrNoLease) || master.IsMaster() {
		t.Errorf("the broker is still the master: %v", err)
	}
	for name, cmd := range map[string]*wire.Command{
		"send": master.Admin.Send(brokertest.SendHeader("T", 0, ""), []byte("m")),
		"pull": master.Admin.Pull(brokertest.PullHeader("T", 0, 0, "*")),
	} {
		if wire.ResponseCode(cmd.Code) != wire.ResponseServiceNotAvailable {
			t.Errorf("a %s got code %d %s", name, cmd.Code, cmd.Remark)
		}
	}
	if master.Parts().State.Change(func() ([]statelog.Entry, *wire.Error) { return nil, nil }) != broker.NoLeaseRejection {
		t.Error("the tables are open to changes")
	}
	if _, err := master.Parts().Produce.Append([]store.Message{}); err == nil {
		t.Error("the log is open to appends")
	}

	// The slave alone gives the lease back. The new number only makes it connect again.
	slave.Assign(2, master, 1, 2)
	testutil.Eventually(t, "the registration", master.Controller.Listed.Load)
	if len(master.Controller.Reopen) > 0 {
		t.Error("the master has not resumed in place")
	}
}

func TestControllerAloneGivesALease(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(shortLease...)).Pair()
	loseControllers(master)
	slave.Shutdown()
	testutil.Eventually(t, "the end of the lease", func() bool { return !master.Controller.Listed.Load() })
	master.Controller.FixedMandate.Store(nil)
	testutil.Eventually(t, "the lease", func() bool { return master.IsMaster() && master.Controller.Listed.Load() })
}

// The broker may have been replaced and elected again, and does not yet follow the rules of the new
// epoch's SyncStateSet.
func TestMandateOfALaterEpochGivesNoLease(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(shortLease...)).Pair()
	master.Controller.FixedMandate.Store(&replicas.Mandate{Epoch: 3, Asked: time.Now().Add(time.Hour)})
	slave.Shutdown()
	testutil.Eventually(t, "the end of the lease", func() bool { return !master.IsMaster() })
}

// After a freeze, requests can be served before any timer has fired.
func TestLeaseEndsWithoutItsTimer(t *testing.T) {
	t.Parallel()
	master, _ := Start(t, AsReplica(), With(shortLease...)).Pair()
	master.StopLeaseChecks()
	testutil.Eventually(t, "the end of the lease", func() bool { return !master.IsMaster() })
}

func TestHandoverLetsTheSlaveCatchUpAndCanBeCalledOff(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica()).Pair()
	awaitSend(master)
	awaitSend(master)
	master.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	awaitSync(slave)
	master.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 2) // which waits for its batch
	master.Controller.FixedMandate.Store(&replicas.Mandate{Epoch: 1, Asked: time.Now(), HandOver: true})
	testutil.Eventually(t, "the handover", func() bool {
		c := master.Controller.Condition.Load()
		return c != nil &&
			c.HandedOverEpoch == 1
	})
	if cmd := master.Admin.Send(brokertest.SendHeader("T", 0, ""), []byte("m")); cmd.Code == 0 || master.IsMaster() {
		t.Error("the master still serves")
	}
	if slave.Store.Wrote() != master.Store.Wrote() {
		t.Errorf("the slave is at %d of %d", slave.Store.Wrote(), master.Store.Wrote())
	}
	handedOver := master.Store.Wrote()
	if master.Parts().State.FlushAll(); master.Store.Wrote() != handedOver {
		t.Error("the last offset was not in the log")
	}
	master.Controller.FixedMandate.Store(nil)
	awaitSend(master)
	testutil.Eventually(t, "the heartbeat", func() bool { return master.Controller.Condition.Load().HandedOverEpoch == 0 })
}

// A record that only some slaves get makes them truncate, and the successor's sends wait for that.
func TestMasterAppendsNoBatchAfterItHasHandedOver(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		master, _ := Start(t, AsReplica()).Pair()
		awaitSend(master)
		master.Controller.FixedMandate.Store(&replicas.Mandate{Epoch: 1, Asked: time.Now(), HandOver: true})
		testutil.Eventually(t, "the handover", func() bool {
			c := master.Controller.Condition.Load()
			return c != nil &&
				c.HandedOverEpoch == 1
		})
		handedOver := master.Store.Wrote()
		master.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
		master.Parts().State.FlushSoon()
		time.Sleep(200 * time.Millisecond)
		if master.Store.Wrote() != handedOver {
			t.Error("the log has grown")
		}
		master.Controller.FixedMandate.Store(nil)
		testutil.Eventually(t, "the batch", func() bool { return master.Store.Wrote() > handedOver })
	})
}

func TestFaultyDiskIsReported(t *testing.T) {
	t.Parallel()
	awaitReport := func(t *testing.T, r *Broker, fault bool) {
		t.Helper()
		testutil.Eventually(t, "the report", func() bool { c := r.Controller.Condition.Load(); return c != nil && c.DiskFault == fault })
	}
	t.Run("full", func(t *testing.T) {
		t.Parallel()
		r := Start(t, AsReplica())
		awaitReport(t, r, false)
		r.Store.SetDispatchError(syscall.ENOSPC)
		awaitReport(t, r, true)
		r.Store.SetDispatchError(nil)
		awaitReport(t, r, false)
	})
	for name, op := range map[string]faultfs.Op{"append hangs": faultfs.OpWrite, "sync hangs": faultfs.OpContentSync} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			r := Start(t, AsReplica(), OnDisk(disk), With("flushDiskType=SYNC_FLUSH", "syncFlushTimeout=200"))
			r.Promote(1, 1)
			r.Admin.CreateTopic("T", 1)
			awaitSend(r)
			gate := make(chan struct{})
			release := sync.OnceFunc(func() { close(gate) })
			defer release()
			disk.Inject(faultfs.Fault{Op: op, Path: "/data/commitlog/*", Wait: func() { <-gate }})
			sent := make(chan struct{})
			go func() {
				defer close(sent)
				_, _ = r.Admin.TrySend(brokertest.SendHeader("T", 0, ""), []byte("m"))
			}()
			awaitReport(t, r, true)
			release()
			<-sent
			awaitReport(t, r, false)
		})
	}
}
