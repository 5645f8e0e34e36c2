package broker

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"peregrine/broker/migrate/slavesync"
	"peregrine/broker/replica/ha"
	"peregrine/broker/state/snapshots"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// How a broker becomes the master
//
// Every Broker opens without a role. It rejects sends, and none of its services appends to the log.
// The steps of becomeMaster end that state, and they need one thing: the log must be final and
// dispatched, so that the next offset of every queue is known.
//
// For a configured master that holds during Recover. It takes two steps ahead, recoverAsMaster and
// admitClients, and calls becomeMaster for the rest once its ports are open.
//
// Under a controller, a broker starts as a slave and is promoted in place, so that it is quick and
// consumers stay connected. Suppose that it has the log up to offset 900, of which the old master
// had confirmed 800, when it is elected for epoch 7 (replication.go):
//
//  1. takeOverLog stops copying, records that epoch 7 starts at 900, and accepts slaves.
//  2. tryPromotion waits. The records from 800 to 900 may have been acknowledged, so they stay. But
//     with allAckInSyncStateSet they are dispatched only when every member of the SyncStateSet has
//     them, since another election could still choose a replica that does not.
//  3. becomeMaster rebuilds the state of POP and of transactions from the log, starts the services
//     and admits sends.
//  4. The broker registers with the name servers as id 0, which sends the clients to it.
//
// An elected master serves only while it has a lease, and not while it hands over (lease.go). Both
// are pauses: it keeps its state, and resumes in place.
//
// A role only rises (phase.go). For a demotion or a truncation, the process replaces the Broker and
// its store; recovery, which the crash tests cover, then does the work. The gateway keeps the
// clients.

// masterID is the broker id by which name servers and clients know a master (MixAll.MASTER_ID).
const masterID = 0

// These reject sends. None of them may be SYSTEM_BUSY, because the Java client before 5.3.0 does
// not repeat such a send at another broker name (DefaultMQProducer.retryResponseCodes).
var (
	errSlave = wire.NewError(wire.ResponseServiceNotAvailable, "this broker is a slave, and no master is in reach")
	// Apache RocketMQ has the same code.
	errFewReplicas = wire.NewError(wire.ResponseSystemError, "in-sync replicas not enough: fewer than minInSyncReplicas keep up; "+
		"start more, or set totalReplicas if this broker is meant to have only one or two replicas")

	errNoLease  = wire.NewError(wire.ResponseServiceNotAvailable, ErrNoLease.Error())
	errYielding = wire.NewError(wire.ResponseServiceNotAvailable, "this master is handing over to a successor")
)

// role decides whether the broker serves as the master, and runs its side of replication.
type role struct {
	Replication
	b           *Broker
	security    client.Security
	epochs      *ha.Epochs        // nil without a controller
	syncer      *slavesync.Syncer // nil on a configured master
	assignments *loop.Group       // runs obey
	lease       lease

	catalogErr atomic.Pointer[error] // why a promotion waits for the catalog, or nil

	// See snapshot.go.
	snapshots   *snapshots.Server
	replica     *snapshots.Replica    // nil on a configured master
	snapshotErr atomic.Pointer[error] // of the last attempt to get the master's state

	// These belong to the caller of Recover, Start and Stop, and to obey while it runs.
	services []roleService
	polled   bool // the tables were a copy that may lack the newest topics
	started  bool // the follow or the start steps have run

	// current is the phase. It changes only under mu, together with the admission of sends.
	current atomic.Int32
	// givenUp counts the bytes at the end of a DLedger log that go when the store is reopened. They
	// must not count in an election.
	givenUp atomic.Int64
	// consumed is the sum of the consumer offsets with which a DLedger member has started.
	consumed atomic.Int64

	mu        sync.Mutex // guards the fields below; ha.Master's lock comes before it
	brokerID  int64      // -1 until the controller has assigned a role
	master    *ha.Master
	slave     *ha.Slave
	obstacles obstacles
}

func (b *Broker) newRole(security client.Security) (r *role, err error) {
	r = &role{b: b, security: security, brokerID: b.cfg.BrokerId, services: b.roleServices()}
	r.assignments = loop.NewGroup(context.Background())
	r.lease.init()
	r.admit(phaseOpening)
	if b.cfg.StartsAsSlave() {
		r.syncer = slavesync.New(slavesync.Options{
			State: b.state, Store: b.store, Engine: b.engine, Topics: b.topics, Groups: b.groups, Offsets: b.offsets, Delays: b.delays,
			Timers: b.timers, Pops: b.pops, Compactor: b.compactor, Access: b.access, Connect: r.connect, Logger: b.logger,
		})
	}
	if err := r.openSnapshots(); err != nil {
		return nil, err
	}
	if b.cfg.EnableControllerMode {
		r.brokerID = -1
		r.epochs, err = ha.OpenEpochs(b.fs, b.cfg.EpochFile())
	}
	return r, err
}

// roleService is a part of the broker whose work depends on the role. Any step may be nil.
type roleService struct {
	name string
	// follow starts what it does on a slave. start may come later.
	follow func()
	// recover rebuilds the state that only a master has. No client is served as by a master yet.
	recover func() error
	// start begins the master's work. epoch is that of the election, or 0 without a controller.
	start func(epoch int32)
	// stop ends its appends, after follow or start. Requests have ended, and slaves are still
	// connected, so they get its last records.
	stop func()
}

// roleServices returns the services in the order in which each of the steps runs. Their state files
// are saved later, whatever the role; see Broker.Stop.
func (b *Broker) roleServices() []roleService {
	return []roleService{{
		// This comes first, because the other services read the tables and may change them.
		name:    "the state log",
		follow:  b.state.Follow,
		recover: b.leadTables,
		start:   func(int32) { b.state.Start() },
	}, {
		// This precedes the services that would deliver pending messages to a deleted topic.
		name:    "the takeover",
		recover: b.finishTakeover,
	}, {
		// POP and transactions resume from committed offsets, which must be within their queues.
		name:    "the consumer offsets",
		recover: b.recoverOffsets,
	}, {
		name:    "the POP state",
		follow:  b.pops.Follow,
		recover: b.pops.Recover, // also starts the retries, which end when the state is saved
	}, {
		// A deletion waits for the slaves, so it runs in the background, after the promotion.
		name:  "deletions",
		start: func(int32) { b.scheduler.Go(b.finishDeletions) },
	}, {
		name:  "stranded retries",
		start: func(int32) { b.scheduler.Go(b.redelivery.Run) },
	}, {
		name:    "lite topics",
		recover: b.leadLite,
		start:   func(int32) { b.scheduler.Go(b.lite.RunExpiry) },
		stop:    b.lite.Stop,
	}, {
		name:   "delayed messages",
		follow: b.delays.Follow,
		start:  func(int32) { b.delays.Start() },
		stop:   b.delays.Stop,
	}, {
		// A slave sorts the timers as they arrive, so that a promotion need not read them all.
		name:   "timer messages",
		follow: b.timers.Follow,
		start:  func(int32) { b.timers.Start() },
		stop:   b.timers.Stop,
	}, {
		name:    "transactions",
		recover: b.recoverTransactions,
		start:   func(int32) { b.transactions.Start() },
		stop:    b.stopTransactions,
	}, {
		// There is no stop step, since this service appends nothing. Broker.Stop ends it directly,
		// because it may be at work before any start step has run.
		name:    "idempotent sends",
		follow:  b.idempotence.Follow,
		recover: b.leadIdempotence,
	}, {
		// The catalog may delete topics and groups, so the services above must have recovered.
		name:    "the catalog",
		follow:  b.catalog.Follow,
		recover: b.leadCatalog,
		stop:    b.catalog.Stop,
	}, {
		name:  "the diagnosis of groups",
		start: func(int32) { b.scheduler.Go(b.monitor.Run) },
	}, {
		// There is no stop step. The tier appends nothing, and runs until the very end because it
		// uploads the final state files.
		name:   "the tier",
		follow: b.tier.Follow,
		start:  b.tier.Lead,
	}}
}

// beginHistory gives the tables of a future master a history, if they have none.
func (r *role) beginHistory() {
	if r.b.state.BeginHistory() && r.b.cfg.StartsAsSlave() {
		r.polled = true
	}
}

// leadTables makes the tables those of a master.
func (b *Broker) leadTables() error {
	b.role.beginHistory()
	if err := b.state.Lead(); err != nil {
		return err
	}
	if b.role.polled {
		b.topics.AddStored()
	}
	if b.cfg.StartsAsSlave() {
		// Apply the topics' reserve times now. If a reserve time was raised while this broker was a
		// slave, the old value would go on hiding messages until the cleaner's next pass, and
		// consumers would skip those messages.
		b.store.ExpireTopics()
	}
	b.locks.Renew(message.SteadyNow())
	if rejection := b.access.AddConfigured(); rejection != nil {
		b.logger.Error("adding the users of broker.conf failed", "err", rejection, "hint", "restart the broker once the cause is gone")
	}
	return nil
}

func (b *Broker) recoverTransactions() error {
	b.transactions.Recover()
	// A gRPC client ends a transaction by its id, so the front end must know the open ones. On a
	// configured master it does not exist yet, and looks them up when it starts.
	b.grpc.Promote()
	return nil
}

func (b *Broker) stopTransactions() {
	if err := b.transactions.Stop(); err != nil {
		b.logger.Warn("writing op messages failed; finished transactions will be checked again", "err", err)
	}
}

// becomeMaster makes the broker serve as the master of an epoch, which is 0 without a controller.
// The whole log must be dispatched. After an error the Broker can only be stopped.
func (r *role) becomeMaster(epoch int32) error {
	if err := r.recoverAsMaster(); err != nil {
		return err
	}
	r.started = true
	for _, s := range r.services {
		if s.start != nil {
			s.start(epoch)
		}
	}
	r.admitClients()
	return nil
}

// admitClients serves requests as a master does. They need the recover steps, but not the start
// steps. A second call changes nothing.
func (r *role) admitClients() { r.enter(phaseServing) }

// recoverAsMaster runs the recover steps, once. A configured master runs them ahead of becomeMaster
// so that they count as recovery: for readiness, and for the exit code if one fails.
func (r *role) recoverAsMaster() error {
	if r.phase() >= phaseRecovered {
		return nil
	}
	for _, s := range r.services {
		if s.recover == nil {
			continue
		}
		if err := s.recover(); err != nil {
			return fmt.Errorf("recovering %s: %w", s.name, err)
		}
	}
	r.enter(phaseRecovered)
	return nil
}

// followServices starts the services as those of a slave.
func (r *role) followServices() {
	r.enter(phaseFollowing)
	r.started = true
	for _, s := range r.services {
		if s.follow != nil {
			s.follow()
		}
	}
}

// stopServices ends what followServices or becomeMaster has started.
func (r *role) stopServices() {
	if !r.started {
		return
	}
	for _, s := range r.services {
		if s.stop != nil {
			s.stop()
		}
	}
	// A claim may wait for the controllers, and stopping the catalog has ended that wait.
	r.b.topics.AwaitClaims()
	r.b.state.Stop() // last, because the others commit offsets
}

// IsMaster implements processor.Replication. It looks at the clock itself, because a process that
// thaws may serve a request before keepLease has run. A send can slip in during that moment, but it
// waits for the replicas like any other.
func (r *role) IsMaster() bool { return r.phase() == phaseServing && !r.lease.expired() }

// inOffice reports whether the broker is the master as far as it knows, although it may be stopping
// or handing over.
func (r *role) inOffice() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.phase().isPromoted() && r.obstacles&noLease == 0
}
