package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/ha"
	"peregrine/broker/slavesync"
	"peregrine/controller/replicas"
	"peregrine/dispatch"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
	"peregrine/wire/client"
)

// A Broker's role only rises: from none to slave to master. Promotion happens in place, so that it
// is quick and consumers stay connected. For a demotion or a truncation, the process replaces the
// Broker and its store; recovery, which the crash tests cover, then does the work.

// Replication connects a Broker to its group. The zero value is a master without slaves.
type Replication struct {
	// Listener is the HA port, which the Broker closes. It is required in controller mode.
	Listener net.Listener
	Addr     string // of the HA port, as advertised
	// Controller is required in controller mode. It outlives the Broker.
	Controller Controller
	// FindMaster returns the Remoting and HA addresses of the master that the name servers know, or
	// empty ones. A slave without a controller needs it.
	FindMaster func() (addr, haAddr string)
	// Register is called, in controller mode, when the broker has a new id or epoch.
	Register func(brokerID int64)
	// Reopen asks for a new Broker and store in place of these. It must not block.
	Reopen func()
}

// Controller is the part of replicas.Manager that a Broker needs.
type Controller interface {
	ha.Controller
	Assignments() <-chan replicas.Assignment
	Err() error
}

var (
	errSlave = wire.NewError(wire.ResponseSystemBusy, "[REJECTREQUEST]system busy, this broker is not the master")
	// Apache RocketMQ has the same code.
	errFewReplicas = wire.NewError(wire.ResponseSystemError, "in-sync replicas not enough: the SyncStateSet is below minInSyncReplicas")
)

// role runs the broker's side of replication.
type role struct {
	Replication
	b        *Broker
	security client.Security
	epochs   *ha.Epochs // nil without a controller
	syncer   *slavesync.Syncer
	serving  atomic.Bool // the master's services are running

	cancel context.CancelFunc
	done   chan struct{} // closed when obey has ended; nil without a controller

	mu       sync.Mutex // guards the fields below
	brokerID int64
	master   *ha.Master
	slave    *ha.Slave
	few      bool // the SyncStateSet is too small
}

func (b *Broker) newRole(security client.Security) (r *role, err error) {
	r = &role{b: b, security: security, brokerID: b.cfg.BrokerId}
	if !b.cfg.StartsAsSlave() {
		return r, nil
	}
	b.produce.Reject(errSlave)
	b.fetch.SetSlave(true)
	r.syncer = slavesync.New(slavesync.Options{Store: b.store, Engine: b.engine, Topics: b.topics, Groups: b.groups, Offsets: b.offsets,
		Delays: b.delays, Timers: b.timers, Pops: b.pops, Compactor: b.compactor, Access: b.access, Security: security, Logger: b.logger})
	if b.cfg.EnableControllerMode {
		r.brokerID = -1
		r.epochs, err = ha.OpenEpochs(b.fs, b.cfg.EpochFile())
	}
	return r, err
}

// Join makes Start take part in replication.
func (b *Broker) Join(r Replication) { b.role.Replication = r }

func (r *role) options() ha.Options {
	return ha.Options{Config: r.b.cfg, Store: r.b.store, Engine: r.b.engine, Epochs: r.epochs, Logger: r.b.logger}
}

// start takes the configured role, or begins to wait for one.
func (r *role) start() error {
	switch cfg := r.b.cfg; {
	case cfg.EnableControllerMode:
		r.b.timers.Follow()
		r.b.tier.Follow()
		var ctx context.Context
		ctx, r.cancel = context.WithCancel(context.Background())
		r.done = make(chan struct{})
		go r.obey(ctx)
	case cfg.StartsAsSlave():
		r.b.timers.Follow()
		r.b.tier.Follow()
		r.follow(cfg.BrokerId, r.findClassic)
	default:
		r.b.startServices()
		r.b.tier.Lead(0)
		if r.Listener != nil {
			return r.lead(ha.Group{})
		}
	}
	return nil
}

// stopFollowing ends role changes, and replication on a slave.
func (r *role) stopFollowing() {
	if r.done != nil {
		r.cancel()
		<-r.done
	}
	r.stopSlave()
}

// stop ends replication on a master, once the slaves have caught up or the deadline has passed.
// Whatever still waits for a replica then fails.
func (r *role) stop(deadline time.Time) {
	if r.master != nil {
		r.master.Stop(deadline)
	} else if r.Listener != nil {
		_ = r.Listener.Close()
	}
	if r.b.cfg.StartsAsSlave() {
		r.b.engine.Gate().Fence(store.ErrRole)
	}
}

func (r *role) stopSlave() {
	if r.slave != nil {
		r.slave.Stop()
	}
}

// obey follows the controller's assignments until the broker must be replaced.
func (r *role) obey(ctx context.Context) {
	defer close(r.done)
	r.Controller.Refresh()
	var current replicas.Assignment
	var err error
	for err == nil {
		var poll <-chan time.Time
		if r.master != nil && !r.serving.Load() {
			poll = time.After(0)
		}
		select {
		case <-ctx.Done():
			return
		case <-poll:
			err = r.finishPromotion(current.MasterEpoch)
		case a := <-r.Controller.Assignments():
			if r.master != nil && a.MasterID != a.ID {
				r.demote(a)
				return
			}
			err = r.assign(a, current)
			current = a
		}
	}
	r.b.fatal(fmt.Errorf("changing the broker's role: %w", err))
}

func (r *role) assign(a, previous replicas.Assignment) error {
	group := ha.Group{Self: a.ID, Epoch: a.MasterEpoch, Members: a.SyncStateSet, SetEpoch: a.SyncStateSetEpoch}
	switch {
	case r.master != nil:
		if err := r.master.Assign(group); err != nil || a.MasterEpoch == previous.MasterEpoch {
			return err
		}
		r.b.topics.Promote(a.MasterEpoch, false)
		r.Register(0)
	case a.MasterID == a.ID:
		r.b.logger.Info("elected master", "epoch", a.MasterEpoch, "end", int64(r.b.store.Wrote()))
		r.stopSlave()
		if err := r.lead(group); err != nil {
			return err
		}
		if r.b.store.CommitLog().ConfirmLimit() < r.b.store.Wrote() {
			// Slaves must confirm the end of the log, and Apache's find us through a name server.
			r.b.topics.Promote(a.MasterEpoch, false)
			r.Register(0)
		}
	case a.MasterID != 0 && (a.MasterAddr != previous.MasterAddr || a.MasterEpoch != previous.MasterEpoch || r.slave == nil):
		r.b.logger.Info("becoming a slave", "master", a.MasterAddr, "epoch", a.MasterEpoch, "brokerId", a.ID)
		first := r.slave == nil
		r.stopSlave()
		r.follow(a.ID, func(ctx context.Context) (ha.Upstream, error) {
			u, err := r.describe(ctx, ha.Upstream{Addr: a.MasterAddr})
			if err == nil && !slices.Contains(a.SyncStateSet, a.ID) { // a member's reports must count
				u.Learn = r.syncer.MayLackMessages(ctx, u.Addr)
			}
			return u, err
		})
		if first {
			r.Register(a.ID)
		}
	}
	return nil
}

func (r *role) lead(group ha.Group) error {
	allow, _ := r.b.cfg.HAAllowPrefixes() // checked when the configuration was loaded
	master, err := ha.StartMaster(ha.MasterOptions{Options: r.options(), Listener: r.Listener, Allow: allow, Group: group,
		Controller: r.Controller, OnSetSize: func(members int) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.few = members < r.b.cfg.MinInSyncReplicas
			r.admitSends()
		}})
	r.mu.Lock()
	defer r.mu.Unlock()
	r.master, r.brokerID = master, 0
	return err
}

// finishPromotion starts the master's services if the whole log is confirmed and dispatched by now.
// Only then are the next queue offsets known.
func (r *role) finishPromotion(epoch int32) error {
	b := r.b
	if err := b.engine.WaitDispatched(b.store.Wrote(), time.Now().Add(promotionPoll)); errors.Is(err, dispatch.ErrTimeout) {
		return nil
	} else if err != nil {
		return err
	}
	if !b.tier.Promote() {
		time.Sleep(promotionPoll)
		return nil
	}
	if err := b.light.CatchUp(); err != nil {
		return err
	}
	b.topics.Promote(epoch, true)
	b.clampOffsets(true)
	if err := b.recoverServices(); err != nil {
		return err
	}
	b.grpc.Promote()
	b.fetch.SetSlave(false)
	b.startServices()
	b.tier.Lead(epoch)
	r.mu.Lock()
	r.admitSends()
	r.mu.Unlock()
	b.logger.Info("serving as master", "epoch", epoch)
	r.Register(0)
	return nil
}

// admitSends lets sends in if they can be served. The caller holds mu.
func (r *role) admitSends() {
	switch {
	case !r.serving.Load():
		r.b.produce.Reject(errSlave)
	case r.few:
		r.b.produce.Reject(errFewReplicas)
	default:
		r.b.produce.Reject(nil)
	}
}

// demote stops appends and fails the sends that wait, before anything else.
func (r *role) demote(a replicas.Assignment) {
	r.mu.Lock()
	r.serving.Store(false)
	r.admitSends()
	r.mu.Unlock()
	r.b.store.CommitLog().SetReplica(true)
	r.b.engine.Gate().Fence(store.ErrRole)
	r.master.Stop(time.Time{})
	r.b.logger.Warn("no longer the master", "master", a.MasterAddr, "epoch", a.MasterEpoch)
	r.Reopen()
}

func (r *role) follow(id int64, find func(context.Context) (ha.Upstream, error)) {
	slave := ha.StartSlave(ha.SlaveOptions{Options: r.options(), ID: id, Find: find, Visit: r.syncer.Visit, Reopen: r.Reopen,
		Following: func(ctx context.Context, u ha.Upstream) {
			if u.Addr == "" {
				r.b.logger.Warn("copying only the log, because no name server knows the master", "hint", "set namesrvAddr")
				for ; u.Addr == "" && ctx.Err() == nil; u.Addr, _ = r.FindMaster() {
					select {
					case <-time.After(time.Second):
					case <-ctx.Done():
					}
				}
			}
			r.syncer.Run(ctx, u.Addr, u.Learn)
		}})
	r.mu.Lock()
	defer r.mu.Unlock()
	r.slave, r.brokerID = slave, id
}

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

// describe asks the master for the range of its log and, unless it is known, for its HA address.
func (r *role) describe(ctx context.Context, u ha.Upstream) (_ ha.Upstream, err error) {
	m := slavesync.Master{Addr: u.Addr, Security: r.security}
	defer m.Close()
	if u.HAAddr == "" {
		u.HAAddr, err = m.HAAddr(ctx)
		if err != nil {
			return u, err
		}
	}
	info, err := m.Info(ctx)
	u.First = info.First
	u.End = info.End
	u.HasRange = err == nil
	return u, err
}

// IsMaster implements processor.Replication.
func (r *role) IsMaster() bool { return r.serving.Load() }

// RoleChanged implements processor.Replication.
func (r *role) RoleChanged() {
	if r.Controller != nil {
		r.Controller.Refresh()
	}
}

// Status implements processor.Replication.
func (r *role) Status() ha.Status {
	r.mu.Lock()
	status := ha.Status{BrokerID: r.brokerID, HAAddr: r.Addr}
	master := r.master
	slave := r.slave
	r.mu.Unlock()
	status.Expected = max(r.b.cfg.TotalReplicas, r.b.cfg.InSyncReplicas, r.b.cfg.MinInSyncReplicas)
	if r.epochs != nil {
		status.Epochs = r.epochs.List()
	}
	switch {
	case master != nil:
		status.Master = new(master.Status())
	case !r.b.cfg.StartsAsSlave():
		status.Master = &ha.MasterStatus{InSync: 1}
	case slave != nil:
		status.Slave, status.Synced = slave.Status(), r.syncer.Synced()
	case r.Controller != nil:
		status.Slave.Err = cmp.Or(r.Controller.Err(), errors.New("the controller has elected no master"))
	default:
		status.Slave.Err = errors.New("starting")
	}
	return status
}

// Replication returns the broker's role and the state of its slaves or of its master.
func (b *Broker) Replication() ha.Status { return b.role.Status() }

// RoleErr returns nil if the broker serves as a master or follows one, and otherwise the reason.
func (b *Broker) RoleErr() error {
	switch status := b.role.Status(); {
	case status.Master == nil:
		return status.Slave.Err
	case !b.role.IsMaster() && b.store.Confirmed() >= b.store.Wrote() && b.tier != nil:
		return errors.New("waiting for the queue offsets from the tier")
	case !b.role.IsMaster():
		return errors.New("waiting for the SyncStateSet to confirm the end of the log")
	}
	return nil
}

// Position returns what elections compare; see replicas.Options. It is valid in controller mode,
// also after Stop.
func (b *Broker) Position() (epoch int32, end, confirmed message.PhyOffset) {
	return b.role.epochs.Last().Number, b.store.Wrote(), b.store.Confirmed()
}
