package broker

import (
	"time"

	"peregrine/broker/delay"
	"peregrine/broker/fetch"
	"peregrine/broker/idempotence"
	"peregrine/broker/lite"
	"peregrine/broker/pop"
	"peregrine/broker/produce"
	"peregrine/broker/redelivery"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/catalogsync"
	"peregrine/broker/tables/deletion"
	"peregrine/broker/timer"
	"peregrine/broker/transaction"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// services implement the broker's rules for any protocol. role.go starts and stops those that work
// in the background.
type services struct {
	idempotence  *idempotence.Service
	produce      *produce.Service
	fetch        *fetch.Service
	pops         *pop.Service
	lite         *lite.Service
	delays       *delay.Service
	timers       *timer.Service
	transactions *transaction.Service
	redelivery   *redelivery.Service
	deletions    *deletion.Service
	catalog      *catalogsync.Service // nil without a controller

	copies *store.CopyMeter // for reviewDisk
}

func (b *Broker) openServices() (err error) {
	cfg := b.cfg
	journal := b.journal(b.state)
	b.idempotence = idempotence.New(idempotence.Options{Store: b.store, Topics: b.topics, Logger: b.logger, Journal: journal,
		Ledgers: b.ledgers})
	halves := transaction.NewAccounts(b.usage, b.ledgers)
	b.produce = produce.New(produce.Options{
		Config: cfg, Store: b.store, Engine: b.engine, Topics: b.topics, Groups: b.groups, Locks: b.locks, Stats: b.stats,
		StoreHost: b.storeHost, Light: b.light, Idempotence: b.idempotence, Writes: b.writes, Usage: b.usage,
		Halves: halves,
	})
	b.fetch = fetch.New(fetch.Options{
		Config: cfg, Store: b.store, Topics: b.topics, Groups: b.groups, Clients: b.clients, Offsets: b.offsets, Pulled: b.pulled,
		Polls: b.polls, Stats: b.stats, MemoryBytes: budget.TotalMemory(), Ledgers: b.ledgers,
		HandOver: func(p fetch.Passage) (message.QueueOffset, error) { return b.redelivery.HandOver(p) },
	})
	b.transactions = b.newTransactions(halves)
	b.delays, err = delay.Open(delay.Options{
		FS: b.fs, Path: b.statePath("delayOffset.json"), Store: b.store, Appender: b.produce, Logger: b.logger, Now: b.store.Now,
		Levels: b.engine.DelayLevels(), ReadQueues: b.readQueues, VersionStep: cfg.DelayOffsetUpdateVersionStep,
		PersistInterval: time.Duration(cfg.FlushDelayOffsetInterval) * time.Millisecond, Journal: journal,
		IsSkipped: b.isSkipped,
		// A slave's offsets are a copy that lags behind its log, as they would after a crash.
		Crashed: !b.store.Recovery().Clean || cfg.StartsAsSlave(),
	})
	if err != nil {
		return err
	}
	b.timers, err = timer.Open(timer.Options{
		FS: b.fs, Root: cfg.StorePathRootDir, Store: b.store, Appender: b.produce, Logger: b.logger, Now: b.store.Now,
		ReadQueues: b.readQueues, SetSpace: b.produce.SetTimerSpace, Journal: journal,
	})
	if err != nil {
		return err
	}
	b.pops, err = pop.Open(pop.Options{
		Config: cfg, FS: b.fs, Dir: b.configDir(), Store: b.store, Appender: b.produce, Topics: b.topics, Groups: b.groups,
		Log: b.state, Offsets: b.offsets, Stats: b.stats, Host: b.storeHost, MemoryWindow: b.fetch.MemoryWindow,
		Clients: b.clients, Ledgers: b.ledgers, AdmitRenewal: b.writes.AdmitRenewal, Logger: b.logger,
		IsMaster: func() bool { return b.role.IsMaster() }, Journal: journal,
	})
	if err != nil {
		return err
	}
	b.lite = lite.New(lite.Options{
		Config: b.live, Store: b.store, Light: b.light, Appender: b.produce, Log: b.state, Topics: b.topics, Groups: b.groups,
		Offsets: b.offsets, Host: b.storeHost, Logger: b.logger, Ledgers: b.ledgers,
		FS: b.fs, Lost: b.losses.count, Pops: b.pops, Writes: b.writes,
	})
	b.pops.ServeLite(b.lite)
	b.redelivery = redelivery.New(redelivery.Options{
		Config: b.live, Store: b.store, Produce: b.produce, Topics: b.topics, Groups: b.groups, Clients: b.clients, Offsets: b.offsets,
		Pops: b.pops, Delays: b.delays, Light: b.light, Locks: b.locks, Logger: b.logger, IndexLag: b.engine.IndexLag,
		IsMaster: func() bool { return b.role.IsMaster() },
	})
	b.deletions = deletion.New(deletion.Options{
		Log: b.state, Store: b.store, Topics: b.topics, Groups: b.groups, Offsets: b.offsets, Pulled: b.pulled, Pops: b.pops,
		Stats: b.stats, Lite: b.lite, Clients: b.clients, ClearsRetryTopics: cfg.ClearRetryTopicWhenDeleteTopic,
	})
	if err := b.openCatalog(); err != nil {
		return err
	}
	b.copies = b.store.NewCopyMeter()
	b.state.Register(statelog.Timers, statelog.Table{Apply: statelog.Ignore})
	b.delays.RecordIn(b.state)
	b.watchState()
	b.state.Attach(b.journal(nil))
	return nil
}

// isSkipped lets the delay service ask a service that is opened after it.
func (b *Broker) isSkipped(topic []byte, level message.QueueID, offset message.QueueOffset) bool {
	return b.redelivery.IsSkipped(topic, level, offset)
}

// journal returns the log, for a reader that must not get ahead of some tables.
func (b *Broker) journal(tables *statelog.Log) statelog.Journal {
	return statelog.CommitLog{Store: b.store, Engine: b.engine, Config: b.live.Get, Host: b.storeHost, Tables: tables, Fatal: b.fatal}
}

// reviewDisk brings the users' shares of the disk up to date.
func (b *Broker) reviewDisk() {
	if b.writes.Disk == nil {
		return
	}
	b.writes.Disk.Review(func() int64 {
		// Let dispatch catch up briefly. A record that is not in its queue yet could be a delayed
		// or timer message that will be copied later, so all undispatched bytes are counted.
		const dispatchWait = 100 * time.Millisecond
		wrote := b.store.Wrote()
		_ = b.engine.WaitDispatched(b.store.Confirmed(), time.Now().Add(dispatchWait))
		undispatched := max(int64(wrote-b.engine.Dispatched()), 0)
		timerBytes, uncopied := b.timers.Unwritten()
		return undispatched + timerBytes + b.copies.Measure(uncopied)
	})
}

func (b *Broker) leadIdempotence() error {
	b.idempotence.Lead()
	return nil
}

func (b *Broker) newTransactions(accounts *transaction.Accounts) *transaction.Service {
	return transaction.New(transaction.Options{
		Settings: transactionSettings(b.live.Get()), ReadQueues: b.readQueues, Duplicates: b.idempotence,
		Store: b.store, Log: b.produce, HasRoom: b.writes.Disk.HasRoom,
		Progress: b.offsets, Producers: b.clients, Accounts: accounts, CaughtUp: b.engine.WaitDispatched,
		SyncLog: func() error { return b.engine.WaitDurable(b.store.Wrote(), time.Time{}) },
		DiscardTopic: func() *wire.Error {
			_, rejection := b.topics.CreateDiscardTopic()
			return rejection
		},
		Recovered: func() { b.grpc.Promote() },
		Ended:     b.countTransaction, Host: b.storeHost, Logger: b.logger, Now: b.store.Now,
	})
}

// handOverTimers writes the pending timers to the log in the form that Apache RocketMQ reads.
func (b *Broker) handOverTimers() (took time.Duration) {
	began := time.Now()
	if err := b.timers.HandOver(); err != nil {
		b.logger.Error("handing timers over failed", "err", err, "hint", "start peregrine again before Apache RocketMQ")
	}
	return time.Since(began)
}
