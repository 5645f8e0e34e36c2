package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"peregrine/broker/migrate/dledger"
	"peregrine/broker/replica/ha"
	"peregrine/broker/replica/rejoin"
	"peregrine/broker/replica/replicas"
	"peregrine/broker/replica/upstream"
	"peregrine/broker/tables/catalogsync"
	"peregrine/dispatch"
	"peregrine/internal/allowlist"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Replication connects a Broker to its group. The zero value is a master without slaves.
type Replication struct {
	// Listener is the HA port, which the Broker closes. It is required in controller mode.
	Listener net.Listener
	Addr     string // of the HA port, as advertised
	// Allow lists who may use that port; nil means anyone.
	Allow *allowlist.List
	// Controller is required in controller mode. It outlives the Broker.
	Controller Controller
	// FindMaster returns the Remoting and HA addresses of the master that the name servers know, or
	// empty ones. A slave without a controller needs it.
	FindMaster func() (addr, haAddr string)
	// Register is called, in controller mode, when the broker has a new id or epoch.
	Register func(brokerID int64)
	// Withdraw removes the broker from the name servers until the next Register.
	Withdraw func()
	// Reopen asks for a new Broker and store in place of these. It must not block.
	Reopen func()
	// OnDrain serves DRAIN_BROKER in controller mode; on is its field Drain. It must not block.
	OnDrain func(on *bool) (wire.DrainBrokerResponseHeader, *wire.Error)
}

// Controller is the part of replicas.Manager that a Broker needs.
type Controller interface {
	ha.Controller
	catalogsync.Controller
	Assignments() <-chan replicas.Assignment
	Err() error
	Master() string
	Mandate() replicas.Mandate
	Report(replicas.Condition)
}

// Join makes Start take part in replication.
func (b *Broker) Join(r Replication) {
	b.role.Replication = r
	b.catalog.Connect(r.Controller)
}

func (r *role) options() ha.Options {
	return ha.Options{Config: r.b.cfg, Store: r.b.store, Engine: r.b.engine, Epochs: r.epochs, Logger: r.b.logger, Peers: r.security.Peers}
}

// start takes the configured role, or begins to wait for the controller to assign one.
func (r *role) start() error {
	cfg := r.b.cfg
	if !cfg.StartsAsSlave() {
		if err := r.becomeMaster(0); err != nil {
			return err
		}
		if r.Listener == nil {
			return nil
		}
		return r.lead(ha.Group{})
	}
	if cfg.DLedgerMembers() > 0 {
		r.consumed.Store(r.b.offsets.Sum())
		end, err := dledger.Adopt(r.epochs, r.b.store)
		if err != nil {
			return err
		}
		if end < r.b.store.Wrote() {
			r.b.logger.Warn("truncating entries that DLedger had given up", "from", int64(end))
			r.givenUp.Store(int64(r.b.store.Wrote() - end))
			r.Reopen()
			return nil
		}
	}
	r.followServices()
	if cfg.EnableControllerMode {
		r.assignments.Go(r.obey)
		r.lease.loops.Go(r.keepLease)
	} else {
		r.follow(cfg.BrokerId, r.findClassic)
	}
	return nil
}

// stopFollowing ends role changes, and replication on a slave.
func (r *role) stopFollowing() {
	r.assignments.Stop() // first, because an assignment may start another slave
	r.stopSlave()
}

// stop ends replication on a master, once the slaves have caught up or the deadline has passed.
// Whatever still waits for a replica then fails.
func (r *role) stop(deadline time.Time) {
	if r.b.cfg.EnableControllerMode && r.inOffice() {
		// Give the slaves all the state that a successor needs. The controller elects a successor
		// once this process has ended.
		r.settle(context.Background(), r.master, deadline)
	}
	r.lease.loops.Cancel()
	// Wait for the lease's goroutines only after the fence below. A handover among them may be
	// waiting for a replica, and the fence ends that wait.
	defer r.lease.loops.Stop()
	if r.master != nil {
		r.master.Stop(deadline)
	} else if r.Listener != nil {
		_ = r.Listener.Close()
	}
	if r.b.cfg.StartsAsSlave() {
		// No replica will confirm the rest of the log now. Without the fence, each state file that
		// refers to it would wait for its timeout.
		r.b.engine.Gate().Fence(store.ErrRole)
	}
}

func (r *role) stopSlave() {
	if r.slave != nil {
		r.slave.Stop()
	}
}

// obey follows the controller's assignments until the broker must be replaced. It is the only
// goroutine that changes the role, so it reads master and slave without the lock.
func (r *role) obey(ctx context.Context) {
	// Ask for the current assignment again. The client of the controller outlives a Broker, so the
	// Broker that this Broker replaces may already have taken the assignment from the channel.
	r.Controller.Refresh()
	var current replicas.Assignment
	var err error
	for err == nil {
		// An elected broker may have to wait long for its slaves. tryPromotion therefore returns
		// after a short time and is called again, so that this loop can learn in between that the
		// broker is deposed, or that the SyncStateSet has shrunk.
		var poll <-chan time.Time
		if r.phase() == phaseElected {
			poll = time.After(0)
		}
		select {
		case <-ctx.Done():
			return
		case <-poll:
			err = r.tryPromotion(current.MasterEpoch)
		case <-r.lease.changed:
			r.updateRoutes()
		case a := <-r.Controller.Assignments():
			if r.master != nil && a.MasterID != a.ID {
				r.demote(ctx, a)
				return
			}
			err = r.assign(a, current)
			current = a
		}
	}
	r.b.fatal(fmt.Errorf("changing the broker's role: %w", err))
}

// assign applies any assignment other than a demotion.
func (r *role) assign(a, previous replicas.Assignment) error {
	group := ha.Group{Self: a.ID, Epoch: a.MasterEpoch, Members: a.SyncStateSet, SetEpoch: a.SyncStateSetEpoch}
	newEpoch := a.MasterEpoch != previous.MasterEpoch
	if a.MasterID == a.ID {
		r.lease.electedAddr.Store(&a.MasterAddr)
	}
	switch {
	case r.master != nil:
		if err := r.master.Assign(group); err != nil {
			return err
		}
		if newEpoch { // elected again
			r.announceEpoch(a.MasterEpoch)
		}
	case a.MasterID == a.ID:
		return r.takeOverLog(group)
	case a.MasterID == 0:
		// No master is elected. A slave keeps trying the last one, which may only be restarting.
	case newEpoch || a.MasterAddr != previous.MasterAddr || r.slave == nil:
		if newEpoch && a.MasterAddr == previous.MasterAddr {
			r.b.gateway.MasterRestarted()
		}
		r.followElected(a)
	}
	return nil
}

// takeOverLog is the first half of a promotion: the log stops being a copy and gets a new epoch.
// Clients are not served until tryPromotion has completed it.
func (r *role) takeOverLog(group ha.Group) error {
	st := r.b.store
	r.b.logger.Info("elected master", "epoch", group.Epoch, "end", int64(st.Wrote()))
	// The new epoch starts at the end of the log, so no record of the old master may arrive later.
	r.stopSlave()
	if r.replica.Incomplete() {
		// This replica lacks state. As a master, it would pass that loss on to its slaves. So it
		// refuses, and the controller replaces a master that is not electable.
		r.b.logger.Error("not taking over", "epoch", group.Epoch, "err", errNotElectable)
		r.enter(phaseIncomplete)
		return nil
	}
	r.enter(phaseElected)
	st.UseOwnClock()
	if err := r.lead(group); err != nil {
		return err
	}
	if st.CommitLog().ConfirmLimit() < st.Wrote() {
		// Register with the name servers now, although the broker does not serve yet. It cannot
		// serve until the slaves have confirmed the end of the log, and slaves that run Apache
		// RocketMQ find their master through a name server. Each side would otherwise wait for the
		// other.
		r.announceEpoch(group.Epoch)
	}
	return nil
}

// announceEpoch registers this broker as the master of an epoch. Name servers prefer the higher
// epoch, so a deposed master that still registers cannot take the route back.
func (r *role) announceEpoch(epoch int32) {
	r.b.topics.Promote(epoch)
	r.registerAsMaster()
}

// lead accepts slaves.
func (r *role) lead(group ha.Group) error {
	master, err := ha.StartMaster(ha.MasterOptions{Options: r.options(), Listener: r.Listener, Allow: r.Allow, FS: r.b.fs,
		Networks: r.security.Networks, Group: group, Controller: r.Controller, OnSetSize: r.setSizeChanged,
		HasRegisteredSlave: r.hasRegisteredSlave, LastSnapshot: r.snapshots.LastForReplica})
	r.mu.Lock()
	defer r.mu.Unlock()
	r.master = master
	r.lease.wake.Notify()
	r.brokerID = masterID
	return err
}

func (r *role) hasRegisteredSlave() (bool, error) {
	nameServers := r.b.gateway.Directory()
	if nameServers.Alone() {
		return false, nil
	}
	info, err := nameServers.Brokers()
	addrs := info.BrokerAddrTable[r.b.cfg.BrokerName].BrokerAddrs
	delete(addrs, masterID)
	return len(addrs) > 0, err
}

func (r *role) setSizeChanged(members int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.b.lite.LogAll() // for a slave that has joined
	r.setObstacle(fewReplicas, members < r.b.cfg.Copies().InSyncMin)
}

// tryPromotion is the second half of a promotion. It returns nil without an effect, after about
// promotionPoll, as long as the next offset of some queue is unknown: an append would then reuse an
// offset that an earlier message has.
func (r *role) tryPromotion(epoch int32) error {
	b := r.b
	// A slave learns queue offsets by dispatching, and dispatches only what is confirmed.
	err := b.engine.WaitDispatched(b.store.Wrote(), time.Now().Add(promotionPoll))
	if errors.Is(err, dispatch.ErrTimeout) {
		// The slaves have not confirmed the log yet. One of them may first need a snapshot, which
		// it can get only once this master's tables have a history. So begin the history now.
		r.beginHistory()
		return nil
	} else if err != nil {
		return err
	}
	// Go on only with a lease. The steps below append to the log and take the tier over from the
	// previous master, which a broker that may have been replaced must not do.
	if r.renewLease(r.master) <= 0 {
		time.Sleep(promotionPoll)
		return nil
	}
	if !r.prepareCatalog() {
		time.Sleep(catalogPoll)
		return nil
	}

	// Wait for the queue offsets from the tier. A slave that began in the middle of the log has
	// never seen the queues that have been idle since, and does not know their next offsets.
	if !b.tier.Promote() {
		time.Sleep(promotionPoll)
		return nil
	}
	// Light queues have a reader of their own, which may be behind dispatch.
	if err := errors.Join(b.activateLite(), b.light.CatchUp()); err != nil {
		return err
	}

	if err := r.becomeMaster(epoch); err != nil {
		return err
	}
	b.topics.Promote(epoch)
	b.logger.Info("serving as master", "epoch", epoch)
	if !b.cfg.WaitsForAllReplicas() && b.cfg.SlaveAcks() == 0 {
		b.logger.Warn("sends wait for no slave, so a failover can lose acknowledged messages", "hint", "set allAckInSyncStateSet=true")
	}
	r.registerAsMaster() // last, because clients come as soon as they have the route
	return nil
}

// demote stops appends and fails the sends that wait, before anything else: the successor may lack
// their records, so none may be acknowledged.
func (r *role) demote(ctx context.Context, a replicas.Assignment) {
	r.enter(phaseDeposed)
	r.b.engine.Gate().Fence(store.ErrRole)
	// If the disk is faulty, leave the routes now. The next step needs the append lock, which an
	// append to a hanging disk may hold for a long time.
	if r.lease.cannotClose.Load() {
		r.b.logger.Warn("waiting for the disk before following the new master", "hint", "free or repair it")
		r.Withdraw()
	}
	// Make the log itself refuse appends. The background services run until the Broker is stopped,
	// and the rejection that role.admit sets for clients does not apply to them.
	r.b.store.CommitLog().SetReplica(true)
	r.master.Stop(time.Time{})
	r.b.logger.Warn("no longer the master", "master", a.MasterAddr, "epoch", a.MasterEpoch)
	// Wait for the disk before the store is reopened. If the store could not be closed, the process
	// would end, and with it the controller and the name server that it contains. Do not wait for a
	// disk that still has room: only as a slave does this broker learn which log it may delete.
	for r.lease.cannotClose.Load() {
		if !loop.Sleep(ctx, leaseCheckMax) {
			return
		}
	}
	r.Reopen()
}

// followElected connects to the master of an assignment. It reconnects even if only the epoch is
// new, because the handshake is what finds the records that this log must give up.
func (r *role) followElected(a replicas.Assignment) {
	r.b.logger.Info("becoming a slave", "master", a.MasterAddr, "epoch", a.MasterEpoch, "brokerId", a.ID)
	first := r.slave == nil
	r.enter(phaseFollowing)
	r.stopSlave()
	r.follow(a.ID, func(ctx context.Context) (ha.Upstream, error) {
		u, err := r.describe(ctx, ha.Upstream{Addr: a.MasterAddr})
		// The master offers no snapshots, as with Apache RocketMQ. A slave that may lack compacted
		// messages must not be elected, so it connects as a learner. A member of the SyncStateSet
		// cannot do that, because the master waits for its reports.
		if err == nil && !u.Snapshots && !slices.Contains(a.SyncStateSet, a.ID) {
			u.Learn = u.Learn || r.syncer.MayLackMessages(ctx, u.Addr)
		}
		return u, err
	})
	if first { // until now the broker had no id to register with
		r.Register(a.ID)
	}
}

// follow copies the log and the other state from the master that find returns.
func (r *role) follow(id int64, find func(context.Context) (ha.Upstream, error)) {
	o := ha.SlaveOptions{
		Options: r.options(), ID: id, Find: find, Reopen: r.Reopen, Following: r.copyState,
		Network: r.b.network, Snapshots: r,
	}
	if b := r.b; !b.cfg.EnableControllerMode {
		tail := &rejoin.Tail{Config: b.cfg, Store: b.store, State: b.state, Topics: b.topics, Logger: b.logger,
			Connect: func() *upstream.Master { return r.connect(r.masterAddr()) }}
		o.HandBack = tail.HandBack
	}
	slave := ha.StartSlave(o)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.slave = slave
	r.brokerID = id
}

// masterAddr returns the Remoting address of the master as far as it is known, or "".
func (r *role) masterAddr() string {
	if r.Controller != nil {
		return r.Controller.Master()
	}
	addr, _ := r.FindMaster()
	return addr
}

// followsMaster is gateway.Broker.FollowsMaster.
func (r *role) followsMaster() bool {
	r.mu.Lock()
	slave := r.slave
	r.mu.Unlock()
	return slave != nil && slave.Status().Err == nil
}

// findClassic finds the master without a controller.
func (r *role) findClassic(ctx context.Context) (ha.Upstream, error) {
	addr, haAddr := r.FindMaster()
	u := ha.Upstream{Addr: addr, HAAddr: cmp.Or(r.b.cfg.HaMasterAddress, haAddr)}
	switch {
	case u.HAAddr == "":
		return u, errors.New("no name server knows a master of " + r.b.cfg.BrokerName)
	case u.Addr == "":
		return u, nil
	}
	return r.describe(ctx, u)
}

// describe asks the master for the range of its log, its history and, unless it is known, its HA
// address.
func (r *role) describe(ctx context.Context, u ha.Upstream) (_ ha.Upstream, err error) {
	if r.phase() == phaseInstalling {
		// A snapshot is about to be installed. Follow no master meanwhile, since a new master could
		// truncate the part of the log that the snapshot needs.
		return u, errInstalling
	}
	m := r.connect(u.Addr)
	defer m.Close()
	if u.HAAddr == "" {
		u.HAAddr, err = m.HAAddr(ctx)
		if err != nil {
			return u, err
		}
	}
	info, err := r.askMaster(ctx, m)
	u.IsNode = m.IsNode
	u.Boot = info.Boot
	u.First = info.First
	u.End = info.End
	u.HasRange = err == nil
	u.Snapshots = info.Logs
	u.Unrelated = info.Logs && r.b.state.IsUnrelated(info.History)
	u.Learn = r.replica.Incomplete() || (info.Logs && r.replica.Needs(info.History))
	return u, err
}

// RoleChanged implements processor.Replication.
func (r *role) RoleChanged() {
	if r.Controller != nil {
		r.Controller.Refresh()
	}
}

var errNoDrain = wire.NewError(wire.ResponseInvalidParameter, "only a broker in controller mode can be drained")

// Drain implements processor.Replication.
func (r *role) Drain(on *bool) (wire.DrainBrokerResponseHeader, *wire.Error) {
	if r.OnDrain == nil {
		return wire.DrainBrokerResponseHeader{}, errNoDrain
	}
	return r.OnDrain(on)
}

var errReplaced = errors.New("this broker is no longer the master, and has yet to reopen its store as a slave")

// isReplaced reports whether a broker that was elected knows that it has lost the role. It lives on
// until the name servers have been told and its disk works. Meanwhile its tables miss the changes
// that it forwards, so tools and alerts must not take it for the master.
func (r *role) isReplaced() bool {
	own := r.lease.electedAddr.Load()
	if own == nil { // a configured master
		return false
	}
	if r.phase() == phaseDeposed {
		return true
	}
	// The gateway forwards to this address even before obey has seen the assignment.
	elected := r.Controller.Master()
	return elected != "" && elected != *own
}

// Status implements processor.Replication.
func (r *role) Status() ha.Status {
	r.mu.Lock()
	status := ha.Status{BrokerID: r.brokerID, HAAddr: r.Addr}
	master := r.master
	slave := r.slave
	r.mu.Unlock()
	copies := r.b.cfg.Copies()
	status.Expected = max(copies.Total, r.b.cfg.InSyncReplicas, copies.InSyncMin, 1+r.b.cfg.SlaveAcks())
	if r.epochs != nil {
		status.Epochs = r.epochs.List()
	}
	switch {
	case master != nil && r.isReplaced():
		status.BrokerID = -1
		status.Slave.Err = errReplaced
	case master != nil:
		status.Master = new(master.Status())
	case !r.b.cfg.StartsAsSlave():
		status.Master = &ha.MasterStatus{InSync: 1}
	case r.phase() == phaseIncomplete:
		status.Slave.Err = errNotElectable
	case slave != nil:
		status.Slave = slave.Status()
		status.Slave.Err = cmp.Or(status.Slave.Err, r.stateErr(status.Slave.Upstream))
		status.Synced = r.syncer.Synced()
		if status.Slave.Snapshots && status.Slave.Err == nil {
			status.Synced = time.Now() // the state comes with the log
		}
	case r.Controller != nil:
		status.Slave.Err = cmp.Or(r.Controller.Err(), errors.New("the controller has elected no master"))
	default:
		status.Slave.Err = errors.New("starting")
	}
	return status
}

// Replication returns the broker's role and the state of its slaves or of its master.
func (b *Broker) Replication() ha.Status { return b.role.Status() }

// IsMaster reports whether the broker serves clients as the master.
func (b *Broker) IsMaster() bool { return b.role.IsMaster() }

// RoleErr returns nil if the broker serves as a master or follows one, and otherwise the reason.
func (b *Broker) RoleErr() error {
	catalogErr := b.role.catalogErr.Load()
	switch status := b.role.Status(); {
	case status.Master == nil:
		return status.Slave.Err
	case b.role.lease.expired():
		return ErrNoLease
	case catalogErr != nil:
		return *catalogErr
	case !b.role.IsMaster() && b.role.inOffice():
		return errors.New("this broker is handing over the master's role to another replica")
	case !b.role.IsMaster() && b.store.Confirmed() >= b.store.Wrote() && b.tier != nil:
		return errors.New("the new master is waiting for its queue offsets from tiered storage")
	case !b.role.IsMaster():
		return errors.New("the new master is waiting for the SyncStateSet to confirm the end of the log")
	}
	return nil
}

// Position returns what elections compare; see replicas.Options. It is valid in controller mode,
// also after Stop.
func (b *Broker) Position() (epoch int32, end, confirmed message.PhyOffset) {
	return b.role.epochs.Last().Number, b.store.Wrote() - message.PhyOffset(b.role.givenUp.Load()), b.store.Confirmed()
}

// Consumed returns what the first election of a DLedger group compares if the logs are equal, and 0
// for any other broker. It is valid also after Stop.
func (b *Broker) Consumed() int64 { return b.role.consumed.Load() }
