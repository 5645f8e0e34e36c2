// Package broker assembles a broker from its sub-packages, and starts and stops them in order. It
// serves no requests itself.
//
//	remoting   the Remoting front end, where every request arrives
//	produce    validates, routes and appends messages
//	fetch      validates pulls and scans queues; longpoll holds the pulls that wait
//	engine     flusher, dispatcher, checkpointer, indexer and the acknowledgement gate
//	delay, transaction                             background services that append messages
//	topics, groups, offsets, clients, locks, stats the tables
//
// Lock order: the tables, then the store's append lock, then a longpoll stripe, then a mailbox. No
// lock is held during a callback into another package, unless its package documents it.
package broker

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"path/filepath"
	"time"

	"peregrine/broker/clients"
	"peregrine/broker/delay"
	"peregrine/broker/engine"
	"peregrine/broker/fetch"
	"peregrine/broker/groups"
	"peregrine/broker/locks"
	"peregrine/broker/longpoll"
	"peregrine/broker/offsets"
	"peregrine/broker/produce"
	"peregrine/broker/remoting"
	"peregrine/broker/remoting/processor"
	"peregrine/broker/stats"
	"peregrine/broker/topics"
	"peregrine/broker/transaction"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/wire"
)

// Options are what a Broker is made of.
type Options struct {
	Config     *config.Live
	ConfigFile string // the broker.conf that changes are written to; "": there is none
	FS         sysio.FS
	Store      *store.Store
	Nameserver remoting.Nameserver // nil: this process has no name-server role
	Registrar  topics.Registrar    // told of every change of the topic table; may be nil
	Addr       string              // host:port that clients are told
	StoreHost  netip.AddrPort      // the same as numbers, for records and message ids
	Logger     *slog.Logger
	// Fatal is called once, from any goroutine, when the broker cannot go on: a sync failed, or the network engine ended.
	Fatal func(error)
}

// Broker is one broker. New opens its tables, Recover brings the queues up to the log, Start opens the ports, Stop ends it.
type Broker struct {
	cfg       *config.Config // as of the start, for keys that cannot change
	live      *config.Live
	file      string // Options.ConfigFile
	fs        sysio.FS
	addr      string
	storeHost message.Host
	logger    *slog.Logger
	fatal     func(error)
	bootTime  message.Millis

	topics  *topics.Table
	groups  *groups.Table
	clients *clients.Registry
	offsets *offsets.Table
	pulled  *offsets.Positions
	locks   *locks.Table
	polls   *longpoll.Table
	stats   *stats.Table
	losses  *losses

	store        *store.Store
	engine       *engine.Engine
	produce      *produce.Service
	fetch        *fetch.Service
	delays       *delay.Service
	transactions *transaction.Service
	namesrv      remoting.Nameserver
	server       *remoting.Server // nil until Start

	stopTimers chan struct{}
	timersDone chan struct{}
}

func now() message.Millis { return message.Millis(time.Now().UnixMilli()) }

// New opens the state files and builds everything that needs no port. Nothing on disk is changed.
func New(o Options) (*Broker, error) {
	cfg := o.Config.Get()
	b := &Broker{
		cfg: cfg, live: o.Config, file: o.ConfigFile, fs: o.FS, addr: o.Addr, logger: o.Logger, fatal: o.Fatal, store: o.Store,
		namesrv:    o.Nameserver,
		stopTimers: make(chan struct{}), timersDone: make(chan struct{}), bootTime: now(),
		storeHost: message.HostOf(o.StoreHost),
	}
	physical, err := sysio.PhysicalMemory()
	if err != nil {
		return nil, fmt.Errorf("asking for the size of the memory: %w", err)
	}
	if err := b.openTables(o); err != nil {
		return nil, err
	}
	if b.engine, err = engine.New(b.store, cfg, engine.Options{Announcer: announcer{b}, OnSyncError: o.Fatal, Logger: b.logger}); err != nil {
		return nil, err
	}
	b.produce = produce.New(produce.Options{
		Config: cfg, Store: b.store, Engine: b.engine, Topics: b.topics, Groups: b.groups, Locks: b.locks, Stats: b.stats,
		StoreHost: b.storeHost,
	})
	b.fetch = fetch.New(fetch.Options{
		Config: cfg, Store: b.store, Topics: b.topics, Groups: b.groups, Clients: b.clients, Offsets: b.offsets, Pulled: b.pulled,
		Polls: b.polls, Stats: b.stats, MemoryBytes: physical,
	})
	b.transactions = b.buildTransactions()
	if err := b.openDelays(); err != nil {
		return nil, err
	}
	b.losses = newLosses(b.offsets, b.logger)
	b.store.OnTrim(b.losses.trimmed)
	b.live.Watch(b.configure)
	return b, nil
}

func (b *Broker) openTables(o Options) (err error) {
	cfg, dir := b.cfg, b.configDir()
	if err := errors.Join(o.FS.MkdirAll(dir, 0o755), o.FS.SyncDir(cfg.StorePathRootDir)); err != nil {
		return err // without the sync a power cut takes the directory, and every durable file in it
	}
	if b.topics, err = topics.Open(topics.Options{
		FS: o.FS, Path: filepath.Join(dir, "topics.json"), Queues: b.store, Registrar: o.Registrar, Logger: b.logger, Now: now,
		Settings: topicSettings(cfg),
	}); err != nil {
		return err
	}
	if b.groups, err = groups.Open(groups.Options{
		FS: o.FS, Path: filepath.Join(dir, "subscriptionGroup.json"), Logger: b.logger, Now: now,
		AutoCreate: cfg.AutoCreateSubscriptionGroup, AutoCreateSystem: cfg.EnableCreateSysGroup,
	}); err != nil {
		return err
	}
	if b.offsets, err = offsets.Open(offsets.Options{FS: o.FS, Path: filepath.Join(dir, "consumerOffset.json"), Logger: b.logger, Now: now}); err != nil {
		return err
	}
	b.stats = stats.New(now())
	b.polls = longpoll.New()
	b.pulled = offsets.NewPositions()
	b.locks = locks.New(locks.Options{KeepOnClose: cfg.KeepLocksOnClose})
	b.clients = clients.NewRegistry(clients.Options{
		Logger: b.logger, RealTime: cfg.RealTimeNotifyConsumerChange, ExpiredAfter: message.Millis(cfg.ChannelExpiredTimeout),
		Notify: func(group string) bool {
			g := b.groups.Find(group)
			return b.live.Get().NotifyConsumerIdsChangedEnable && g != nil && g.Config().NotifyConsumerIDsChangedEnable
		},
		Resubscribed: func(topic string) { b.fetch.WakeTopic(topic) },
	})
	return nil
}

func (b *Broker) openDelays() (err error) {
	b.delays, err = delay.Open(delay.Options{FS: b.fs, Path: filepath.Join(b.configDir(), "delayOffset.json"), Store: b.store,
		Appender: b.produce, Levels: b.engine.DelayLevels(), PersistInterval: time.Duration(b.cfg.FlushDelayOffsetInterval) * time.Millisecond,
		VersionStep: b.cfg.DelayOffsetUpdateVersionStep, Logger: b.logger, Now: now, Crashed: !b.store.Recovery().Clean})
	return err
}

// Recover starts flusher and dispatcher and returns when every record of the log is in its queue. The index may take longer.
func (b *Broker) Recover(report store.RecoveryReport) error {
	for _, topic := range report.WithoutFolder {
		if b.topics.Find(topic) != nil || b.topics.Found() != sysio.SourceMain {
			continue // it was not deleted, or there is no telling
		}
		b.logger.Info("a topic that neither topics.json nor a folder of queues knows was deleted by another broker; its messages in the log stay out", "topic", topic)
		if err := b.store.DeleteTopic(topic); err != nil {
			return err
		}
	}
	if err := b.engine.Start(); err != nil {
		return err
	}
	if err := b.engine.WaitDispatched(b.store.Confirmed(), time.Time{}); err != nil {
		return fmt.Errorf("bringing the queues up to the log: %w", err)
	}
	b.settle()
	return nil
}

// settle makes up for state files that are lost with what the store and the other files know, and names them.
func (b *Broker) settle() {
	for _, lost := range []struct {
		name  string
		found sysio.Source
		then  string
	}{
		{"topics.json", b.topics.Found(), "topics are those that have messages"},
		{"subscriptionGroup.json", b.groups.Found(), "groups are those that have offsets or a retry topic, with default settings"},
		{"consumerOffset.json", b.offsets.Found(), "no group has an offset: each begins where its consumers say (consumeFromWhere)"},
		{"delayOffset.json", b.delays.Found(), "which delayed messages were delivered is looked for in the log"},
	} {
		if lost.found == sysio.SourceNone && b.store.Wrote() > 0 {
			b.logger.Warn("a state file is not there, or damaged, though the log has messages", "file", filepath.Join(b.configDir(), lost.name), "so", lost.then)
		}
	}
	b.topics.Settle()
	b.groups.Settle(append(b.offsets.Groups(), b.topics.GroupsNamed()...))
	b.takeBackOffsets()
}

func (b *Broker) configDir() string { return filepath.Join(b.cfg.StorePathRootDir, "config") }

// Start opens the ports. addrs are the addresses to listen on, by role: broker, fast, name server; an empty one is left out.
func (b *Broker) Start(ctx context.Context, broker, fast, nameserver string) error {
	server, err := remoting.New(remoting.Options{
		Deps: processor.Deps{
			Config: b.live, ConfigFile: b.file, FS: b.fs, Store: b.store, Topics: b.topics, Groups: b.groups, Clients: b.clients,
			Offsets: b.offsets, Locks: b.locks, Stats: b.stats, Pulled: b.pulled, Delays: b.delays, Transactions: b.transactions,
			Addr: b.addr, Boot: b.bootTime, Logger: b.logger,
		},
		Engine: b.engine, Produce: b.produce, Fetch: b.fetch, Polls: b.polls, Nameserver: b.namesrv, StoreHost: b.storeHost,
		BrokerAddr: broker, FastAddr: fast, NamesrvAddr: nameserver, OnError: b.fatal,
	})
	if err != nil {
		return err
	}
	b.server = server
	b.transactions.Recover()
	if err := server.Start(ctx); err != nil {
		b.server = nil // Stop has nothing more to end than what Recover began
		return err
	}
	b.delays.Start()
	b.transactions.Start()
	go b.keepTime()
	return nil
}

// Stop takes no new connection, answers what is in flight, makes everything durable and says whether the stop was clean:
// every record is in its queue and on disk.
func (b *Broker) Stop(drain time.Duration) (clean bool) {
	deadline := time.Now().Add(drain)
	if b.server != nil {
		b.produce.Shutdown()
		b.server.Stop(drain)
		b.delays.Stop()
		if err := b.transactions.Stop(); err != nil {
			b.logger.Warn("ended transactions will be checked once more", "err", err)
		}
		close(b.stopTimers)
		<-b.timersDone
	}
	if err := errors.Join(b.engine.Stop(deadline), b.delays.Persist(), b.offsets.Persist(), b.groups.Save(), b.topics.Save()); err != nil {
		b.logger.Error("the stop is not clean, the next start recovers", "err", err)
		return false
	}
	return true
}

func (b *Broker) buildTransactions() *transaction.Service {
	cfg := b.live.Get()
	return transaction.New(transaction.Options{
		Settings: transactionSettings(cfg),
		Store:    b.store, Log: b.produce, Progress: b.offsets, Producers: b.clients, CaughtUp: b.engine.WaitDispatched,
		DiscardTopic: func() *wire.Error {
			_, refusal := b.topics.CreateDiscardTopic()
			return refusal
		},
		Host: b.storeHost, Logger: b.logger, Now: now,
	})
}

// keepTime does what comes round: expiry of clients and brokers, persisting of offsets.
func (b *Broker) keepTime() {
	defer close(b.timersDone)
	scan := time.NewTicker(scanInterval)
	defer scan.Stop()
	sample := time.NewTicker(sampleInterval)
	defer sample.Stop()
	persist := time.NewTicker(max(time.Duration(b.cfg.FlushConsumerOffsetInterval)*time.Millisecond, time.Second))
	defer persist.Stop()
	b.persist() // from now on a state file that is not there was lost
	for {
		select {
		case <-b.stopTimers:
			return
		case <-sample.C:
			b.server.SampleRates()
			b.stats.Sample(now())
		case t := <-scan.C:
			b.clients.Scan(now())
			b.locks.Scan(now())
			if b.namesrv != nil {
				b.namesrv.Scan(t)
			}
		case <-persist.C:
			b.persist()
		}
	}
}

// persist writes the state files that changed and that no other goroutine writes.
func (b *Broker) persist() {
	if err := errors.Join(b.topics.Save(), b.groups.Save(), b.offsets.Persist()); err != nil {
		b.logger.Error("state files could not be written", "err", err)
	}
}

// announcer passes on what dispatch made visible.
type announcer struct{ *Broker }

func (a announcer) Arrived(q *store.Queue, first message.QueueOffset, units []store.Unit) {
	a.polls.Arrived(q, first, units)
	if q.Topic() == message.ScheduleTopic {
		a.delays.Arrived(q.ID())
	}
}
