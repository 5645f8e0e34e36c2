package broker

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"peregrine/broker/delay"
	"peregrine/broker/front/gateway"
	"peregrine/broker/front/grpc"
	"peregrine/broker/front/remoting"
	"peregrine/broker/idempotence"
	"peregrine/broker/lite"
	"peregrine/broker/monitor"
	"peregrine/broker/pop"
	"peregrine/broker/redelivery"
	"peregrine/broker/replica/ha"
	"peregrine/broker/state/snapshots"
	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/quota"
	"peregrine/broker/timer"
	"peregrine/broker/transaction"
	"peregrine/dispatch"
	"peregrine/flush"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/stalls"
	"peregrine/store"
	"peregrine/store/compaction"
	"peregrine/store/kv"
	"peregrine/store/light"
	"peregrine/store/tiered"
	"peregrine/wire"
)

// Stats is a snapshot for metrics. The fields are not read atomically as a set.
type Stats struct {
	remoting.Stats
	Gateway gateway.Stats
	GRPC    grpc.Stats
	Access  acl.Stats

	Sent         uint64 `metric:"messages_in_total" help:"messages stored"`
	SentBytes    uint64 `metric:"message_bytes_in_total" help:"body bytes of stored messages"`
	SendFailed   uint64 `metric:"send_rejected_total" help:"messages rejected for any reason"`
	Held         int64  `metric:"pulls_held" help:"pulls suspended by long polling"`
	Woken        uint64 `metric:"pulls_woken_total" help:"held pulls woken by a new message"`
	SkippedUnits uint64 `metric:"pulls_skipped_units_total" help:"queue units that pulls skipped because they lead to no valid record"`

	Topics            int    `metric:"topics" help:"topics"`
	Groups            int    `metric:"groups" help:"subscription groups"`
	OffsetPairs       int    `metric:"offset_pairs" help:"group and topic pairs with committed offsets"`
	ConsumerGroups    int    `metric:"consumer_groups_online" help:"consumer groups with a member"`
	ProducerGroups    int    `metric:"producer_groups_online" help:"producer groups with a member"`
	ClientConnections int    `metric:"client_connections" help:"connections that have sent a heartbeat"`
	QueueLocks        int    `metric:"queue_locks" help:"queues locked by orderly consumers"`
	LocksDenied       uint64 `metric:"queue_locks_denied_total" help:"queue locks denied because another client holds them or the lock table is full"`

	Corrupt        int64 `metric:"commitlog_corrupt_ranges" help:"corrupt ranges skipped in the log and queues; dump --verify lists them"`
	RecoveryMillis int64 `metric:"recovery_seconds" unit:"ms" help:"duration of log recovery at startup"`

	Wrote      message.PhyOffset `metric:"commitlog_end_bytes" help:"offset of the end of the log"`
	Flushed    message.PhyOffset
	MinPhy     message.PhyOffset `metric:"commitlog_begin_bytes" help:"offset of the start of the log"`
	Flush      flush.Stats
	Dispatch   dispatch.Stats
	Checkpoint dispatch.CheckpointerStats
	Indexer    dispatch.IndexerStats
	Index      store.IndexStats

	LockWaits     stagetime.Times `metric:"append_lock_wait_seconds" help:"time spent waiting for a contended append lock"`
	PopulateTimes stagetime.Times `metric:"populate_seconds" help:"duration of each step that prefaults pages past the end of the log"`
	BusyTimes     []stagetime.BusyTime

	Idempotence  idempotence.Stats
	Delays       delay.Stats
	Timers       timer.Stats
	Pops         pop.Stats
	Redelivery   redelivery.Stats
	Lite         lite.Stats
	Transactions transaction.Stats
	DeadLetters  uint64 `metric:"dead_letters_total" help:"messages moved to a dead-letter queue"`
	Replication  ha.Status
	Snapshots    snapshots.Stats
	BackupTime   int64 `metric:"last_backup_timestamp_seconds" help:"Unix time at which the last backup succeeded; 0 if none has since the start"`

	Retention    store.RetentionStats
	LogDirs      map[string]int // see store.Store.LogDirUsage
	Compaction   compaction.Stats
	Tier         tiered.Stats `metric:"-"` // registered apart, because it has no series without a tier
	Light        light.Stats
	KVQueues     *kv.Stats // nil if the queues are in files
	Warm         store.WarmStats
	OldestStored message.Millis // store time of the first record of the log, -1 without one
	Lost         uint64         `metric:"messages_lost_total" help:"messages that retention deleted before a group consumed them"`
}

// Stats may be called by any goroutine once Start has returned.
func (b *Broker) Stats() Stats {
	stages := b.engine.Stats()
	s := Stats{
		Stats: b.server.Stats(), Held: b.polls.Held(), Woken: b.polls.Woken(),
		Topics: b.topics.Count(), Groups: b.groups.Count(),
		Wrote: b.store.Wrote(), Flushed: stages.Flush.Flushed, MinPhy: b.store.MinPhy(),
		Flush: stages.Flush, Dispatch: stages.Dispatch, Checkpoint: stages.Checkpoint, Indexer: stages.Indexer,
		Compaction: b.compactor.Stats(), Tier: b.tier.Stats(), BusyTimes: b.busyTimes(),
		Retention: b.store.Retention(), Warm: b.store.Warm(), OldestStored: b.store.OldestStoreTime(), Lost: b.losses.sum(),
	}
	s.LogDirs = b.store.LogDirUsage()
	s.Transactions = b.transactions.Stats()
	s.Gateway = b.gateway.Stats()
	s.GRPC = b.grpc.Stats()
	s.Access = b.access.Stats()
	s.Replication = b.role.Status()
	s.Snapshots = b.role.replica.Stats()
	s.BackupTime = b.role.snapshots.BackupTime()
	s.Light = b.light.Stats()
	if stats, ok := b.store.KVQueues(); ok {
		s.KVQueues = &stats
	}
	if x := b.store.Index(); x != nil {
		s.Index = x.Stats()
	}
	s.Idempotence = b.idempotence.Stats()
	s.Delays = b.delays.Stats()
	s.Timers = b.timers.Stats()
	s.Pops = b.pops.Stats()
	s.Redelivery = b.redelivery.Stats()
	s.Lite = b.lite.Stats()
	s.SkippedUnits = b.fetch.SkippedUnits()
	produced := b.produce.Stats()
	s.Sent = produced.Sent
	s.SentBytes = produced.SentBytes
	s.SendFailed = produced.Failed + s.SendsRejected
	s.DeadLetters = produced.DeadLetters + s.SentBackDead
	_, s.OffsetPairs = b.offsets.Pairs(0)
	s.ConsumerGroups, s.ProducerGroups, s.ClientConnections = b.clients.Counts()
	s.QueueLocks, s.LocksDenied = b.locks.Counts()
	recovered := b.store.Recovery()
	s.Corrupt = recovered.CorruptCount + b.store.CorruptionCount()
	s.RecoveryMillis = recovered.Took.Milliseconds()
	b.store.AddStageTimes(&s.LockWaits, &s.PopulateTimes)
	return s
}

// busyTimes returns those of the event loops, and of each stage that only one thread can be in.
func (b *Broker) busyTimes() (times []stagetime.BusyTime) {
	for i := range b.gateway.Net().Loops() {
		busy := b.gateway.Net().Loop(i).Busy.Total()
		times = append(times, stagetime.BusyTime{Stage: stagetime.KindLoop, ID: strconv.Itoa(i), Busy: busy, Load: busy})
	}
	stages, lockHeld := b.engine.Stats(), b.store.CommitLog().AppendBusy()
	times = append(times,
		stagetime.BusyTime{Stage: stagetime.KindAppend, Busy: lockHeld, Load: lockHeld},
		stagetime.BusyTime{Stage: stagetime.KindSync, Busy: stages.Flush.Busy, Load: stages.Flush.FullBatches},
		stagetime.BusyTime{Stage: stagetime.KindReput, Busy: stages.Dispatch.Busy, Load: stages.Dispatch.Busy},
		stagetime.BusyTime{Stage: stagetime.KindIndex, Busy: stages.Indexer.Busy, Load: stages.Indexer.Busy})
	if master := b.role.Status().Master; master != nil {
		for _, slave := range master.Slaves {
			times = append(times,
				stagetime.BusyTime{Stage: stagetime.KindReplica, ID: slave.Name(), Busy: slave.Busy, Load: slave.FullBatches})
		}
	}
	return times
}

// lateReplicas implements stalls.Probes.LateReplica.
func (b *Broker) lateReplicas(atLeast time.Duration) string {
	var late []string
	if master := b.role.Status().Master; master != nil {
		for _, slave := range master.Slaves {
			if slave.Silence >= atLeast {
				late = append(late, fmt.Sprintf("broker id %d at %s", slave.ID, slave.Addr))
			}
		}
	}
	return strings.ReplaceAll(strings.Join(late, ", "), "broker id 0", "the slave") // without a controller, it has no id
}

// Stalls returns the record of stalls. Call it after Start.
func (b *Broker) Stalls() stalls.Report {
	report := b.gateway.Net().Stalls().Report()
	switch syncs := b.engine.Stats().Flush; {
	case !b.engine.SyncFlush():
	case syncs.Syncs < ownSyncsMin && b.syncTime > 0:
		report.SyncTime = b.syncTime
	case syncs.Syncs > 0:
		report.SyncTime = time.Duration(syncs.TotalNs / syncs.Syncs)
	}
	return report
}

// Access returns the users and policies, or nil without access control.
func (b *Broker) Access() *acl.Table { return b.access }

// Monitor returns the views of topics, groups, clients and messages.
func (b *Broker) Monitor() *monitor.Monitor { return b.monitor }

func (b *Broker) newMonitor() *monitor.Monitor {
	return monitor.New(monitor.Options{Config: b.live, FS: b.fs, Store: b.store, Topics: b.topics, Groups: b.groups,
		Clients: b.clients, Offsets: b.offsets, Progress: b.progress, Pulled: b.pulled, Pops: b.pops, Lite: b.lite,
		Timers: b.timers, Stats: b.stats, Delays: b.delays, Locks: b.locks, Quotas: b.quotas, Ledgers: b.ledgers,
		IsMaster: b.role.IsMaster, Route: b.routeOf})
}

func (b *Broker) routeOf(topic string) ([]wire.QueueData, error) {
	others := b.gateway.Directory().Client
	if others.Alone() {
		return nil, nil
	}
	route, err := others.Route(topic)
	return route.QueueDatas, err
}

// countTransaction counts a decision for its topic. Apache RocketMQ records whole seconds.
func (b *Broker) countTransaction(topic []byte, commit bool, age message.Millis) {
	switch t, seconds := b.topics.Lookup(topic), int64(age/1000); {
	case t == nil:
	case commit:
		t.Traffic.Committed.Get().Add(stats.TransactionBounds.Bucket(seconds), 1, seconds)
	default:
		t.Traffic.RolledBack.Add(1)
	}
}

// Err returns nil if the broker is healthy, and otherwise why records cannot be stored, synced or
// dispatched.
func (b *Broker) Err() error {
	// Report the disk's fault in preference to ErrRole. A former master stays fenced for as long as
	// it waits for its disk, so the disk is the real cause.
	fault, health := b.engine.Gate().Err(), b.engine.DiskError()
	if fault == nil || (errors.Is(fault, store.ErrRole) && health != nil) {
		return health
	}
	return fault
}

// Stuck returns an error if an event loop or a worker makes no progress. Call it after Start.
func (b *Broker) Stuck() error { return b.front.Stuck() }

// Topics returns the topic table as a name server must see it, with brokerPermission applied.
func (b *Broker) Topics() ([]wire.TopicConfig, wire.DataVersion) { return b.topics.Configs() }

// WithTopics passes the result of Topics to f, and holds changes back until it returns.
func (b *Broker) WithTopics(f func([]wire.TopicConfig, wire.DataVersion)) { b.topics.WithConfigs(f) }

// Dispatched returns the offset before which every record is in its queue.
func (b *Broker) Dispatched() message.PhyOffset { return b.engine.Dispatched() }

// DispatchedRecords returns the number of records dispatched since the start. Right after Recover,
// these are the redispatched ones.
func (b *Broker) DispatchedRecords() int64 { return b.engine.Stats().Dispatch.Records }

// NamesrvAddr returns the name server's bound address, or "" if there is none. Call it after Start.
func (b *Broker) NamesrvAddr() string { return b.gateway.NamesrvAddr() }

// CloseConn closes a connection that was passed to the name server.
func (b *Broker) CloseConn(conn any, reason string) { b.server.CloseConn(conn, reason) }

// QuotaUsages returns the rates that are in force.
func (b *Broker) QuotaUsages() []quota.Usage { return b.quotas.Usages() }

// DiskShares returns what each account has written into the last part of the disk, in bytes.
func (b *Broker) DiskShares() map[account.ID]int64 { return b.writes.Disk.Holders() }

// CreateOnFirstUse is topics.Table.CreateOnFirstUse, for the embedded name server.
func (b *Broker) CreateOnFirstUse(topic string) { b.topics.CreateOnFirstUse(topic) }

// CreateTopic creates or updates a topic for the program that embeds the broker, which needs no
// permission. The attributes are signed changes, as in a request.
func (b *Broker) CreateTopic(topic wire.TopicConfig) error {
	return b.topics.UpdateOrCreate(account.None, topic).OrNil()
}

// CreateGroup is CreateTopic for a subscription group.
func (b *Broker) CreateGroup(group wire.SubscriptionGroupConfig) error {
	return b.groups.Update(account.None, group).OrNil()
}
