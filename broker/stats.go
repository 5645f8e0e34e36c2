package broker

import (
	"peregrine/broker/acl"
	"peregrine/broker/delay"
	"peregrine/broker/grpc"
	"peregrine/broker/ha"
	"peregrine/broker/monitor"
	"peregrine/broker/pop"
	"peregrine/broker/remoting"
	"peregrine/broker/stats"
	"peregrine/broker/timer"
	"peregrine/broker/transaction"
	"peregrine/dispatch"
	"peregrine/flush"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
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
	GRPC   grpc.Stats
	Access acl.Stats

	Sent, SentBytes, SendFailed uint64
	Held                        int64
	Woken, SkippedUnits         uint64

	Topics, Groups, OffsetPairs                       int
	ConsumerGroups, ProducerGroups, ClientConnections int
	QueueLocks                                        int
	LocksDenied                                       uint64

	Corrupt        int64 // log ranges and queue units that recovery or a reader skipped
	RecoveryMillis int64

	Wrote, Flushed, MinPhy message.PhyOffset
	Flush                  flush.Stats
	Dispatch               dispatch.Stats
	Checkpoint             dispatch.CheckpointerStats
	Indexer                dispatch.IndexerStats
	Index                  store.IndexStats

	LockWaits, PopulateTimes stagetime.Times

	Delays       delay.Stats
	Timers       timer.Stats
	Pops         pop.Stats
	Transactions transaction.Stats
	DeadLetters  uint64
	Replication  ha.Status

	Retention    store.RetentionStats
	LogDirs      map[string]int // see store.Store.LogDirUsage
	Compaction   compaction.Stats
	Tier         tiered.Stats
	Light        light.Stats
	KVQueues     *kv.Stats // nil if the queues are in files
	Warm         store.WarmStats
	OldestStored message.Millis // store time of the first record of the log, -1 without one
	Lost         uint64         // messages that retention deleted before a group consumed them, over all groups
}

// Stats may be called by any goroutine once Start has returned.
func (b *Broker) Stats() Stats {
	stages := b.engine.Stats()
	s := Stats{
		Stats: b.server.Stats(), Held: b.polls.Held(), Woken: b.polls.Woken(),
		Topics: b.topics.Count(), Groups: b.groups.Count(),
		Wrote: b.store.Wrote(), Flushed: stages.Flush.Flushed, MinPhy: b.store.MinPhy(),
		Flush: stages.Flush, Dispatch: stages.Dispatch, Checkpoint: stages.Checkpoint, Indexer: stages.Indexer,
		Compaction: b.compactor.Stats(), Tier: b.tier.Stats(),
		Retention: b.store.Retention(), Warm: b.store.Warm(), OldestStored: b.store.OldestStoreTime(), Lost: b.losses.sum(),
	}
	s.LogDirs = b.store.LogDirUsage()
	s.Transactions = b.transactions.Stats()
	s.GRPC = b.grpc.Stats()
	s.Access = b.access.Stats()
	s.Replication, s.Light = b.role.Status(), b.light.Stats()
	if stats, ok := b.store.KVQueues(); ok {
		s.KVQueues = &stats
	}
	if x := b.store.Index(); x != nil {
		s.Index = x.Stats()
	}
	s.Delays, s.Timers = b.delays.Stats(), b.timers.Stats()
	s.Pops, s.SkippedUnits = b.pops.Stats(), b.fetch.SkippedUnits()
	produced := b.produce.Stats()
	s.Sent, s.SentBytes = produced.Sent, produced.SentBytes
	s.SendFailed, s.DeadLetters = produced.Failed+s.SendsRejected, produced.DeadLetters+s.SentBackDead
	_, s.OffsetPairs = b.offsets.Pairs(0)
	s.ConsumerGroups, s.ProducerGroups, s.ClientConnections = b.clients.Counts()
	s.QueueLocks, s.LocksDenied = b.locks.Counts()
	recovered := b.store.Recovery()
	s.Corrupt, s.RecoveryMillis = recovered.CorruptCount+b.store.CorruptionCount(), recovered.Took.Milliseconds()
	b.store.AddStageTimes(&s.LockWaits, &s.PopulateTimes)
	return s
}

// Access returns the users and policies, or nil without access control.
func (b *Broker) Access() *acl.Table { return b.access }

// Monitor returns the views of topics, groups, clients and messages.
func (b *Broker) Monitor() *monitor.Monitor { return b.monitor }

func (b *Broker) newMonitor() *monitor.Monitor {
	return monitor.New(monitor.Options{Config: b.live, FS: b.fs, Store: b.store, Engine: b.engine, Topics: b.topics, Groups: b.groups,
		Clients: b.clients, Offsets: b.offsets, Pulled: b.pulled, Pops: b.pops, Timers: b.timers, Stats: b.stats})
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
	if err := b.engine.Gate().Err(); err != nil {
		return err
	}
	return b.store.Health()
}

// Stuck returns an error if an event loop or a worker makes no progress. Call it after Start.
func (b *Broker) Stuck() error { return b.server.Stuck() }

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
func (b *Broker) NamesrvAddr() string { return b.server.NamesrvAddr() }

// CloseConn closes a connection that was passed to the name server.
func (b *Broker) CloseConn(conn any, reason string) { b.server.CloseConn(conn, reason) }
