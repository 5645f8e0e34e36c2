package broker

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"peregrine/broker/replica/ha"
	"peregrine/broker/replica/replicas"
	"peregrine/internal/loop"
)

// How an elected master stops serving
//
// The gate keeps a replaced master from acknowledging sends. But it would still hand out messages,
// and keep clients from looking for its successor. So it serves only under a lease, which lasts for
// config.MasterLease from either of two proofs:
//
//   - All members of the SyncStateSet still follow it (ha/lease.go). This is the usual one, and
//     needs no controller.
//   - The leading controller names it as the master. That costs the controllers a sync, so the
//     master asks only when the first proof grows old, as it does when a member has failed.
//
// Suppose that the master is cut off at 0 s, with the default timeout of 3 s. From 0.75 s on it
// asks the controllers, in vain. By 2.25 s it refuses what needs a master, is not ready and leaves
// the routes. The controller elects a successor at about 3 s.
//
// A master also stops when the controller asks it to hand over; see node/controller/handover.go.

// ErrNoLease is why a master that may have been replaced does not serve.
var ErrNoLease = errors.New("this master has lost its lease: " +
	"it reaches neither the leading controller nor its whole SyncStateSet, so another master may have been elected")

// lease is the part of a role that only controller mode uses.
type lease struct {
	loops   *loop.Group // runs keepLease and a handover; it outlasts obey, for the drain of a shutdown
	wake    loop.Signal // for keepLease
	changed loop.Signal // tells obey that the lease has ended or come back

	end         atomic.Pointer[time.Time] // nil unless the broker has been elected
	handedOver  atomic.Int32              // the epoch of a handover that is complete, or 0
	cannotClose atomic.Bool               // see diskWatch.preventsClose

	// electedAddr is the address under which the controller has elected this broker, or nil.
	electedAddr atomic.Pointer[string]

	// Owned by obey.
	registered bool // the broker wants to be in the routes as the master
	withdrawn  bool // but it is not, for lack of a lease
}

func (l *lease) init() {
	l.loops = loop.NewGroup(context.Background())
	l.wake = loop.NewSignal()
	l.changed = loop.NewSignal()
}

func (l *lease) expired() bool {
	end := l.end.Load()
	return end != nil && time.Until(*end) <= 0
}

// keepLease starts and ends the pauses of a master, and tells the controller about the disk of any
// replica. It never waits for the disk or the network, which is why obey does not do this.
func (r *role) keepLease(ctx context.Context) {
	length := r.b.cfg.MasterLease()
	disk := diskWatch{b: r.b}
	var handover context.CancelFunc // nil unless one is asked for
	timer := time.NewTimer(0)
	defer timer.Stop()
	for loop.WaitEither(ctx, r.lease.wake, timer.C) {
		pause := min(length/8, leaseCheckMax)
		if master := r.elected(); master != nil && r.phase() != phaseDeposed {
			left := r.renewLease(master)
			// rejoining is the former master that sends should wait for. It stays 0 without a
			// lease, because the controller's mandate may then be out of date.
			var rejoining int64
			if left > 0 {
				pause = min(pause, left)
				rejoining = r.Controller.Mandate().Rejoining
			}
			handover = r.followHandover(master, handover)
			master.AwaitRejoining(rejoining)
			if left < length*2/3 || handover != nil {
				r.Controller.Refresh()
			}
		}
		r.checkUsersAreCurrent()
		fault := disk.fault(time.Now())
		r.lease.cannotClose.Store(disk.preventsClose(fault))
		condition := replicas.Condition{DiskFault: fault != nil, CutOff: r.isCutOff()}
		if handover != nil {
			condition.HandedOverEpoch = r.lease.handedOver.Load()
		}
		r.Controller.Report(condition)
		timer.Reset(pause)
	}
}

// checkUsersAreCurrent marks the table of users as outdated while a slave cannot follow its master
// until an operator acts. That can last for days, as after the promotion of another region, and the
// replica would show its messages to users who have been deleted since.
func (r *role) checkUsersAreCurrent() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.master != nil || r.slave == nil {
		r.b.access.SetOutdated(false)
	} else if status := r.slave.Status(); status.Err == nil || status.AwaitsOperator() {
		r.b.access.SetOutdated(status.Err != nil)
	}
}

// isCutOff returns wire.BrokerHeartbeatRequestHeader.CutOff.
func (r *role) isCutOff() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.master != nil {
		// A master reports that it is cut off when too few replicas keep up, but only once it is
		// promoted. The controller judges a successor by this master's confirm offset, and until
		// the promotion that offset may be before records that were acknowledged.
		return r.phase().isPromoted() && r.obstacles&fewReplicas != 0
	}
	return r.slave != nil && r.slave.IsCutOff() && !r.b.cfg.AsyncLearner
}

func (r *role) elected() *ha.Master {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.master
}

// renewLease applies the newest proofs, and returns the time that is left.
func (r *role) renewLease(master *ha.Master) time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	end := master.LeaseEnd()
	// The controller's mandate extends the lease only if it is for the current epoch. A mandate for
	// a later epoch counts once this broker has begun that epoch, with its own SyncStateSet.
	if mandate := r.Controller.Mandate(); mandate.Epoch == r.epochs.Last().Number {
		if confirmed := mandate.Asked.Add(r.b.cfg.MasterLease()); confirmed.After(end) {
			end = confirmed
		}
	}
	// Never shorten the lease. A proof that has been replaced, such as the mandate of the previous
	// epoch, is still valid until its end.
	if given := r.lease.end.Load(); given != nil && given.After(end) {
		end = *given
	}
	r.lease.end.Store(&end)
	left := time.Until(end)
	hadLapsed := r.obstacles&noLease != 0
	if lapsed := left <= 0; lapsed != hadLapsed {
		r.setObstacle(noLease, lapsed)
		r.lease.changed.Notify()
	}
	return left
}

// registerAsMaster lists the broker with the name servers, as soon as it has a lease.
func (r *role) registerAsMaster() {
	r.lease.registered = true
	r.renewLease(r.master)
	if r.lease.expired() {
		r.updateRoutes()
		return
	}
	r.lease.withdrawn = false
	r.Register(masterID)
}

// updateRoutes keeps the broker in the routes exactly while it has a lease.
func (r *role) updateRoutes() {
	expired := r.lease.expired()
	if !r.lease.registered || expired == r.lease.withdrawn {
		return
	}
	r.lease.withdrawn = expired
	if expired {
		r.b.logger.Warn("not serving as master", "err", ErrNoLease)
		r.Withdraw()
		return
	}
	r.b.logger.Info("the master has its lease again")
	r.Register(masterID)
}

// followHandover begins a handover when the controller asks for one, and gives it up when the
// controller has. It returns what cancels the one in progress, or nil.
func (r *role) followHandover(master *ha.Master, running context.CancelFunc) context.CancelFunc {
	mandate := r.Controller.Mandate()
	switch {
	case running == nil && mandate.HandOver:
		r.b.logger.Info("handing over to a successor", "epoch", mandate.Epoch)
		r.lease.handedOver.Store(0)
		ctx, cancel := context.WithCancel(r.lease.loops.Context())
		r.lease.loops.Go(func(context.Context) {
			r.b.gateway.Yield(ctx, func() { r.yield(ctx) })
			if r.inOffice() {
				r.settle(ctx, master, time.Now().Add(catchUpMax))
			}
			if ctx.Err() == nil {
				r.lease.handedOver.Store(mandate.Epoch)
				r.lease.wake.Notify()
			}
			// Wait until the handover is called off or the broker stops. If it is called off, tell
			// the lite service: this master serves again, so the batches that it has logged for a
			// successor become outdated.
			<-ctx.Done()
			if r.lease.loops.Context().Err() == nil {
				r.b.lite.SetHandingOver(false)
			}
		})
		return cancel
	case running != nil && !mandate.HandOver && mandate.Epoch != 0:
		// The controller has called the handover off. If there is no mandate at all (epoch 0), this
		// broker must not resume, and obey demotes it.
		r.b.logger.Warn("the handover was called off; serving again")
		running()
		r.resume()
		return nil
	}
	return running
}

// yield stops serving, unless the handover has been called off by ending ctx.
func (r *role) yield(ctx context.Context) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if ctx.Err() == nil {
		r.setObstacle(handingOver, true)
	}
}

func (r *role) resume() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.setObstacle(handingOver, false)
}

// settle gives the slaves all that a successor needs, before a planned handover or a shutdown.
// Clients are no longer served.
func (r *role) settle(ctx context.Context, master *ha.Master, deadline time.Time) {
	r.b.lite.SetHandingOver(true)
	// Flush twice. A commit that was admitted just before the clients were stopped may arrive after
	// the first flush has begun.
	for range 2 {
		if rejection := r.b.state.FlushAll(); rejection != nil {
			r.b.logger.Warn("the successor may lack the last consumer offsets", "err", rejection)
			break
		}
	}
	master.AwaitSlaves(ctx, deadline)
}
