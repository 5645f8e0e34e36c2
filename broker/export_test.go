package broker

import (
	"context"
	"errors"
	"fmt"
	"time"

	"peregrine/broker/delay"
	"peregrine/broker/engine"
	"peregrine/broker/fetch"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/grpc"
	"peregrine/broker/idempotence"
	"peregrine/broker/lite"
	"peregrine/broker/longpoll"
	"peregrine/broker/migrate/slavesync"
	"peregrine/broker/pop"
	"peregrine/broker/produce"
	"peregrine/broker/progress"
	"peregrine/broker/replica/ha"
	"peregrine/broker/replica/upstream"
	"peregrine/broker/state/snapshots"
	"peregrine/broker/state/statelog"
	"peregrine/broker/stats"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/locks"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/owners"
	"peregrine/broker/tables/topics"
	"peregrine/broker/timer"
	"peregrine/broker/transaction"
	"peregrine/internal/config"
	"peregrine/store/compaction"
	"peregrine/store/light"
	"peregrine/store/tiered"
	"peregrine/wire"
)

// The tests of this directory are in package broker_test, because their harness imports this
// package. This file gives them what a Broker does not export.

const MasterID = masterID

var (
	NoLeaseRejection  = errNoLease
	YieldingRejection = errYielding
)

// Parts are the fields of a Broker that tests use.
type Parts struct {
	Progress     *progress.Tracker
	Clients      *clients.Registry
	Compactor    *compaction.Service
	Delays       *delay.Service
	Engine       *engine.Engine
	Fetch        *fetch.Service
	Front        *frontend.Server
	Groups       *groups.Table
	GRPC         *grpc.Server
	Idempotence  *idempotence.Service
	Light        *light.Service
	Lite         *lite.Service
	Live         *config.Live
	Locks        *locks.Table
	Offsets      *offsets.Table
	Polls        *longpoll.Table
	Pops         *pop.Service
	Produce      *produce.Service
	Pulled       *offsets.Positions
	State        *statelog.Log
	Stats        *stats.Table
	Tier         *tiered.Service
	Timers       *timer.Service
	Topics       *topics.Table
	Transactions *transaction.Service
	Usage        *owners.Usage
	Replica      *snapshots.Replica
	Syncer       *slavesync.Syncer
}

func (b *Broker) Parts() Parts {
	return Parts{
		Progress:     b.progress,
		Clients:      b.clients,
		Compactor:    b.compactor,
		Delays:       b.delays,
		Engine:       b.engine,
		Fetch:        b.fetch,
		Front:        b.front,
		Groups:       b.groups,
		GRPC:         b.grpc,
		Idempotence:  b.idempotence,
		Light:        b.light,
		Lite:         b.lite,
		Live:         b.live,
		Locks:        b.locks,
		Offsets:      b.offsets,
		Polls:        b.polls,
		Pops:         b.pops,
		Produce:      b.produce,
		Pulled:       b.pulled,
		State:        b.state,
		Stats:        b.stats,
		Tier:         b.tier,
		Timers:       b.timers,
		Topics:       b.topics,
		Transactions: b.transactions,
		Usage:        b.usage,
		Replica:      b.role.replica,
		Syncer:       b.role.syncer,
	}
}

func (b *Broker) Persist()                   { b.persist() }
func (b *Broker) ConfigDir() string          { return b.configDir() }
func (b *Broker) HasTopic(name string) bool  { return b.hasTopic(name) }
func (b *Broker) StopSlave()                 { b.role.stopSlave() }
func (b *Broker) CheckLease()                { b.role.lease.wake.Notify() }
func (b *Broker) StopLeaseChecks()           { b.role.lease.loops.Stop() }
func (b *Broker) SetLeaseEnd(end *time.Time) { b.role.lease.end.Store(end) }

func (b *Broker) ConnectToMaster(addr string) *upstream.Master { return b.role.connect(addr) }

func (b *Broker) Follow(id int64, find func(context.Context) (ha.Upstream, error)) {
	b.role.follow(id, find)
}

// LogActivity notes which groups are active, and writes that to the log at once.
func (b *Broker) LogActivity() *wire.Error {
	b.reviewActivity()
	return b.state.Flush(statelog.Groups, statelog.Offsets)
}

// TableState describes what the state log keeps, except for users and locks.
func (b *Broker) TableState() string {
	topics, _, _ := b.topics.Page(0, 0)
	groups, forbidden, _, _ := b.groups.Page(0, 0)
	return fmt.Sprintln(string(wire.EncodeBody(topics)), string(wire.EncodeBody(groups)), forbidden, string(b.pops.Modes().Body()),
		b.offsets.Snapshot(), b.offsets.ResetPending([]byte("g"), []byte("T"), 0), b.topics.Deleting())
}

// SyncTier returns when the tier has all messages and tables as of the call. On a slave it only
// reads the master's latest uploads.
func (b *Broker) SyncTier(ctx context.Context) error {
	if b.tier == nil {
		return errors.New("peregrine.tier is not set")
	}
	b.persist()
	return b.tier.Sync(ctx)
}
