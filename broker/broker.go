// Package broker assembles a broker from its sub-packages, and starts and stops them in order. It
// serves no requests itself.
//
//	remoting   the Remoting front end
//	grpc       the gRPC front end
//	acl        users and policies; authenticates and authorizes for every front end
//	produce    validates, routes and appends messages
//	fetch      validates pulls and scans queues; longpoll holds the pulls that wait
//	pop        hands out messages until they are acknowledged
//	engine     flusher, dispatcher, checkpointer, indexer and the acknowledgement gate
//	ha, slavesync  replicate the log and the other state; role.go explains the roles
//	monitor    read-only views for metrics and the console
//	delay, timer, transaction                      background services that append messages
//	topics, groups, offsets, clients, locks, stats the tables
//
// Lock order: the tables, then the store's append lock, then a longpoll stripe, then a mailbox. No
// lock is held during a callback into another package, unless its package documents it.
package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"path/filepath"
	"time"

	"peregrine/broker/acl"
	"peregrine/broker/clients"
	"peregrine/broker/cluster"
	"peregrine/broker/delay"
	"peregrine/broker/engine"
	"peregrine/broker/fetch"
	"peregrine/broker/groups"
	"peregrine/broker/grpc"
	"peregrine/broker/locks"
	"peregrine/broker/longpoll"
	"peregrine/broker/monitor"
	"peregrine/broker/offsets"
	"peregrine/broker/pop"
	"peregrine/broker/produce"
	"peregrine/broker/remoting"
	"peregrine/broker/remoting/processor"
	"peregrine/broker/stats"
	"peregrine/broker/timer"
	"peregrine/broker/topics"
	"peregrine/broker/transaction"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
	"peregrine/store"
	"peregrine/store/apachetier"
	"peregrine/store/compaction"
	"peregrine/store/light"
	"peregrine/store/tiered"
	"peregrine/store/tiered/objstore"
	"peregrine/wire"
	"peregrine/wire/client"
)

// Options are the dependencies of a Broker.
type Options struct {
	Config     *config.Live
	ConfigFile string // the broker.conf to which setting changes are saved; may be empty
	FS         sysio.FS
	Store      *store.Store
	Nameserver remoting.Nameserver // nil if this process is not a name server
	Registrar  topics.Registrar    // notified of every change to the topic table; may be nil
	// NameServers returns the addresses at which other brokers can be found. It is not called
	// before Start, and may be nil.
	NameServers func() []string
	TLS         *tlsconfig.Server // of the Remoting ports; nil disables TLS
	Security    client.Security   // of connections to name servers and other brokers
	Addr        string            // host:port advertised to clients
	StoreHost   netip.AddrPort    // Addr resolved, for records and message ids
	Logger      *slog.Logger
	// Fatal is called, from any goroutine, when a sync or the network engine fails and the broker
	// cannot continue.
	Fatal   func(error)
	Limits  remoting.Limits // optional
	Objects objstore.Store  // optional; replaces the store that peregrine.tier names
}

// Broker is a complete broker. Call New, Recover, Start and Stop in that order.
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
	access  *acl.Table // nil without access control
	groups  *groups.Table
	clients *clients.Registry
	offsets *offsets.Table
	pulled  *offsets.Positions
	locks   *locks.Table
	polls   *longpoll.Table
	stats   *stats.Table
	losses  *losses
	monitor *monitor.Monitor
	role    *role
	unwatch func() // ends the calls of configure

	store        *store.Store
	compactor    *compaction.Service
	tier         *tiered.Service  // nil without a tier
	light        *light.Service   // nil without enableLmq
	apacheTier   *apachetier.Tier // nil without messageStorePlugIn
	engine       *engine.Engine
	produce      *produce.Service
	fetch        *fetch.Service
	pops         *pop.Service
	delays       *delay.Service
	timers       *timer.Service
	transactions *transaction.Service
	cluster      *cluster.Client
	namesrv      remoting.Nameserver
	server       *remoting.Server // nil until Start
	tls          *tlsconfig.Server
	limits       remoting.Limits
	endpoint     grpc.Endpoint
	grpc         *grpc.Server // nil until Start, and without an endpoint

	stopScheduler chan struct{}
	schedulerDone chan struct{}
}

func now() message.Millis { return message.Millis(time.Now().UnixMilli()) }

// New reads the state files and builds everything except the front end. It modifies no existing
// file but those of the light message queues.
func New(o Options) (_ *Broker, err error) {
	cfg := o.Config.Get()
	b := &Broker{
		cfg: cfg, live: o.Config, file: o.ConfigFile, fs: o.FS, addr: o.Addr, logger: o.Logger, fatal: o.Fatal, store: o.Store,
		namesrv:       o.Nameserver,
		stopScheduler: make(chan struct{}), schedulerDone: make(chan struct{}), bootTime: now(),
		storeHost: message.HostOf(o.StoreHost), limits: o.Limits, tls: o.TLS,
	}
	if err := b.openTables(o); err != nil {
		return nil, err
	}
	if err := b.openLight(); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			_ = b.light.Close()
		}
	}()
	b.engine, err = engine.New(b.store, cfg, engine.Options{Announcer: announcer{b}, OnSyncError: o.Fatal,
		Logger: b.logger})
	if err != nil {
		return nil, err
	}
	if err := b.openTier(o); err != nil {
		return nil, err
	}
	b.produce = produce.New(produce.Options{
		Config: cfg, Store: b.store, Engine: b.engine, Topics: b.topics, Groups: b.groups, Locks: b.locks, Stats: b.stats,
		StoreHost: b.storeHost, Light: b.light,
	})
	b.fetch = fetch.New(fetch.Options{
		Config: cfg, Store: b.store, Topics: b.topics, Groups: b.groups, Clients: b.clients, Offsets: b.offsets, Pulled: b.pulled,
		Polls: b.polls, Stats: b.stats, MemoryBytes: budget.TotalMemory(),
	})
	b.transactions = b.buildTransactions()
	if err := b.openDelays(); err != nil {
		return nil, err
	}
	b.timers, err = timer.Open(timer.Options{FS: b.fs, Root: cfg.StorePathRootDir, Store: b.store, Appender: b.produce,
		ReadQueues: b.readQueues, SetFull: b.produce.SetTimersFull, Slave: cfg.StartsAsSlave(), Logger: b.logger, Now: now})
	if err != nil {
		return nil, err
	}
	b.cluster = cluster.New(o.NameServers, o.Security)
	if o.Nameserver != nil {
		b.cluster.SetEmbedded(cluster.Embedded{Addr: b.NamesrvAddr,
			Process: func(cmd *wire.Command) wire.Reply { return o.Nameserver.Process(cmd, b, o.StoreHost) }})
	}
	b.pops, err = pop.Open(pop.Options{
		Config: cfg, FS: b.fs, Dir: b.configDir(), Store: b.store, Appender: b.produce, Topics: b.topics, Groups: b.groups,
		Offsets: b.offsets, Stats: b.stats, Host: b.storeHost, MemoryWindow: b.fetch.MemoryWindow,
		BytesMax: cmp.Or(b.limits.Memory.Pops, budget.Process().Pops), Logger: b.logger,
	})
	if err != nil {
		return nil, err
	}
	b.role, err = b.newRole(o.Security)
	if err != nil {
		return nil, err
	}
	b.monitor = b.newMonitor()
	b.losses = newLosses(b.offsets, b.logger)
	b.store.OnTrim(b.losses.trimmed)
	b.unwatch = b.live.Watch(b.configure)
	return b, nil
}

func (b *Broker) openTables(o Options) (err error) {
	cfg, dir := b.cfg, b.configDir()
	if err := errors.Join(o.FS.MkdirAll(dir, sysio.DirMode), o.FS.SyncDir(cfg.StorePathRootDir)); err != nil {
		return err // without the sync, a power cut could lose the directory and its files
	}
	b.compactor, err = compaction.Open(compaction.Options{FS: o.FS, Config: cfg, Store: b.store, Logger: b.logger,
		Now: now, Replica: cfg.StartsAsSlave()})
	if err != nil {
		return err
	}
	b.topics, err = topics.Open(topics.Options{
		FS: o.FS, Path: filepath.Join(dir, "topics.json"), Queues: b.store, Registrar: o.Registrar, Logger: b.logger, Now: now,
		Settings: topicSettings(cfg), Kinds: kinds{b},
	})
	if err != nil {
		return err
	}
	b.groups, err = groups.Open(groups.Options{
		FS: o.FS, Path: filepath.Join(dir, "subscriptionGroup.json"), Logger: b.logger, Now: now,
		AutoCreate: cfg.AutoCreateSubscriptionGroup, AutoCreateSystem: cfg.EnableCreateSysGroup, Light: cfg.EnableLmq,
	})
	if err != nil {
		return err
	}
	b.offsets, err = offsets.Open(offsets.Options{FS: o.FS, Path: filepath.Join(dir, "consumerOffset.json"), Logger: b.logger,
		Now: now, VersionStep: cfg.ConsumerOffsetUpdateVersionStep, Light: cfg.EnableLmq})
	if err != nil {
		return err
	}
	b.access, err = acl.Open(acl.Options{Config: cfg, FS: o.FS, Dir: dir, Logger: b.logger})
	if err != nil {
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
		Appender: b.produce, Levels: b.engine.DelayLevels(), ReadQueues: b.readQueues,
		PersistInterval: time.Duration(b.cfg.FlushDelayOffsetInterval) * time.Millisecond,
		VersionStep:     b.cfg.DelayOffsetUpdateVersionStep, Logger: b.logger, Now: now,
		Crashed: !b.store.Recovery().Clean || b.cfg.StartsAsSlave()})
	return err
}

func (b *Broker) readQueues(topic []byte) int32 {
	if t := b.topics.Lookup(topic); t != nil {
		return t.Config().ReadQueueNums
	}
	return 0
}

// Recover starts the engine and returns when every record of the log is in its queue. The index may
// take longer.
func (b *Broker) Recover(report store.RecoveryReport) error {
	for _, topic := range report.TopicsWithoutDir {
		if b.topics.Find(topic) != nil || topics.IsUnlisted(topic) || b.topics.Found() != sysio.SourceMain || b.cfg.StartsAsSlave() ||
			b.tier.Restored() != nil {
			continue // not deleted, or topics.json may be out of date
		}
		b.logger.Info("skipping records of deleted topic", "topic", topic, "reason", "not in topics.json or consumequeue/")
		if err := b.store.DeleteTopic(topic); err != nil {
			return err
		}
	}
	if err := b.engine.Start(); err != nil {
		return err
	}
	b.light.Start()
	if err := b.engine.WaitDispatched(b.store.Confirmed(), time.Time{}); err != nil {
		return fmt.Errorf("dispatching the recovered log: %w", err)
	}
	b.store.EndRecovery()
	if err := b.tier.Recover(); err != nil {
		return fmt.Errorf("recovering the catalog of the tier: %w", err)
	}
	if err := b.reconcile(); err != nil {
		return err
	}
	// Timers compare their checkpoint with the end of the log, so they come before POP, whose
	// retries append to it.
	if err := b.timers.Recover(); err != nil {
		return err
	}
	if b.cfg.StartsAsSlave() {
		b.clampOffsets(false)
		return nil
	}
	return b.role.recoverAsMaster()
}

// reconcile reports lost state files and rebuilds what it can from the store and the remaining
// files.
func (b *Broker) reconcile() error {
	for _, lost := range []struct {
		name        string
		found       sysio.Source
		consequence string
	}{
		{"topics.json", b.topics.Found(), "topics that have messages are restored"},
		{"subscriptionGroup.json", b.groups.Found(), "groups that have offsets or a retry topic are restored with default settings"},
		{"consumerOffset.json", b.offsets.Found(), "all offsets are lost; each group starts at its consumeFromWhere"},
		{"delayOffset.json", b.delays.Found(), "the log is scanned for delayed messages that were already delivered"},
	} {
		if lost.found == sysio.SourceNone && b.store.Wrote() > 0 {
			b.logger.Warn("state file is missing or corrupt",
				"file", filepath.Join(b.configDir(), lost.name), "consequence", lost.consequence)
		}
	}
	restored := b.tier.Restored()
	b.topics.Reconcile(restored != nil)
	b.groups.Reconcile(append(b.offsets.Groups(), b.topics.GroupsNamed()...))
	if err := b.compactor.Recover(b.topics.Found() == sysio.SourceMain && !b.cfg.StartsAsSlave()); err != nil {
		return err
	}
	var err error
	b.apacheTier, err = apachetier.Open(apachetier.Options{FS: b.fs, Config: b.cfg, Store: b.store, Logger: b.logger, Now: now,
		Exists: func(topic string) bool { return b.topics.Find(topic) != nil }})
	if err != nil {
		return err
	}
	if restored != nil {
		return b.endRestore(restored)
	}
	return nil
}

func (b *Broker) configDir() string { return filepath.Join(b.cfg.StorePathRootDir, "config") }

// EnableGRPC makes Start serve gRPC on e.
func (b *Broker) EnableGRPC(e grpc.Endpoint) { b.endpoint = e }

// Start opens the ports and starts the background services. The addresses are host:port; an empty
// one is not opened.
func (b *Broker) Start(ctx context.Context, broker, fast, nameserver string) error {
	if err := b.access.Start(); err != nil {
		return err
	}
	// A configured master takes its role before the ports open, so that it rejects no early send.
	if !b.cfg.StartsAsSlave() {
		if err := b.role.becomeMaster(0); err != nil {
			return err
		}
	}
	server, err := remoting.New(remoting.Options{
		Deps: processor.Deps{
			Config: b.live, ConfigFile: b.file, FS: b.fs, Store: b.store, Topics: b.topics, Groups: b.groups, Clients: b.clients,
			Offsets: b.offsets, Locks: b.locks, Stats: b.stats, Pulled: b.pulled, Delays: b.delays, Transactions: b.transactions,
			Timers: b.timers, Cluster: b.cluster, Access: b.access,
			Light: b.light,
			Pops:  b.pops, Addr: b.addr, GRPCAddr: b.endpoint.Addr, Boot: b.bootTime, Logger: b.logger, Replication: b.role,
		},
		Engine: b.engine, Produce: b.produce, Fetch: b.fetch, Polls: b.polls, Nameserver: b.namesrv, StoreHost: b.storeHost,
		BrokerAddr: broker, FastAddr: fast, NamesrvAddr: nameserver, OnError: b.fatal, Limits: b.limits, TLS: b.tls,
	})
	if err != nil {
		return err
	}
	b.server = server
	if err := server.Start(ctx); err != nil {
		b.server = nil // Stop must stop only the engine
		return err
	}
	if b.endpoint.Listener != nil {
		b.grpc = grpc.Start(grpc.Deps{Config: b.live, Topics: b.topics, Groups: b.groups, Clients: b.clients, Produce: b.produce,
			Cluster: b.cluster, Pop: b.pops, Transactions: b.transactions, Calls: &b.stats.Calls,
			Access: b.access, IsMaster: b.role.IsMaster, Logger: b.logger}, b.endpoint)
	}
	go b.runScheduler()
	return b.role.start()
}

// Stop drains the requests in flight and makes everything durable. It reports whether the shutdown
// was clean: every record is synced, dispatched and indexed, and the state files are saved.
func (b *Broker) Stop(drain time.Duration) (clean bool) {
	deadline := time.Now().Add(drain)
	var stuck error
	b.unwatch()
	b.role.stopFollowing()
	b.access.Stop()
	b.pops.Shutdown()
	if b.server != nil {
		b.produce.Shutdown()
		grpcStuck := make(chan error, 1)
		go func() { grpcStuck <- b.grpc.Stop(drain) }()
		if stuck = errors.Join(b.server.Stop(drain), <-grpcStuck); stuck != nil {
			b.logger.Error("abandoning requests at shutdown", "err", stuck)
		}
		b.cluster.Close()
		close(b.stopScheduler)
	}
	b.role.stopServices()
	if b.server != nil && b.live.Get().TimerHandOver && b.role.IsMaster() {
		took := b.handOverTimers()
		deadline = time.Now().Add(drain + took) // queues and index have its records to catch up on
	}
	b.role.stop(time.Now().Add(min(drain, catchUpMax)))
	if b.server != nil {
		<-b.schedulerDone
	}
	if err := unlessFenced(b.timers.Close()); err != nil {
		b.logger.Warn("saving timers failed; the next start recovers them from the log", "err", err)
	}
	if err := unlessFenced(b.pops.Close()); err != nil {
		b.logger.Warn("saving the POP state failed; the next start reads it from the log", "err", err)
	}
	deadline = deadline.Add(catchUpMax)
	err := errors.Join(b.engine.Stop(deadline), unlessFenced(b.delays.Persist()), unlessFenced(b.offsets.Persist()))
	if err := b.light.Close(); err != nil {
		b.logger.Warn("saving the light message queues failed; the next start reads them from the log", "err", err)
	}
	b.apacheTier.Close()
	if err := b.compactor.Close(); err != nil {
		b.logger.Warn("copying the last messages of compaction topics failed; the next start continues", "err", err)
	}
	err = errors.Join(err, b.groups.Save(), b.topics.Save())
	if err := b.tier.Close(err == nil && b.role.IsMaster()); err != nil {
		b.logger.Warn("saving the catalog of the tier failed; the next start updates it", "err", err)
	}
	if err != nil {
		b.logger.Error("unclean shutdown; the next start runs recovery", "err", err)
		return false
	}
	return stuck == nil
}

// unlessFenced drops the error for a state file that refers to unconfirmed records. Its previous
// version is still valid.
func unlessFenced(err error) error {
	if errors.Is(err, store.ErrRole) {
		return nil
	}
	return err
}

func (b *Broker) handOverTimers() (took time.Duration) {
	began := time.Now()
	if err := b.timers.HandOver(); err != nil {
		b.logger.Error("handing timers over failed", "err", err, "hint", "start peregrine again before Apache RocketMQ")
	}
	return time.Since(began)
}

func (b *Broker) buildTransactions() *transaction.Service {
	cfg := b.live.Get()
	return transaction.New(transaction.Options{
		Settings: transactionSettings(cfg), ReadQueues: b.readQueues,
		Store: b.store, Log: b.produce, Progress: b.offsets, Producers: b.clients, CaughtUp: b.engine.WaitDispatched,
		DiscardTopic: func() *wire.Error {
			_, rejection := b.topics.CreateDiscardTopic()
			return rejection
		},
		Ended: b.countTransaction, Host: b.storeHost, Logger: b.logger, Now: now,
	})
}

// runScheduler runs the periodic tasks: sampling, expiry and saving of state files.
func (b *Broker) runScheduler() {
	defer close(b.schedulerDone)
	scan := time.NewTicker(scanInterval)
	defer scan.Stop()
	sample := time.NewTicker(sampleInterval)
	defer sample.Stop()
	persist := time.NewTicker(max(time.Duration(b.cfg.FlushConsumerOffsetInterval)*time.Millisecond, time.Second))
	defer persist.Stop()
	b.persist() // so that from now on a missing state file is a lost one
	for {
		select {
		case <-b.stopScheduler:
			return
		case <-sample.C:
			b.server.SampleRates()
			b.stats.Sample(now())
		case <-scan.C:
			b.clients.Scan(message.SteadyNow())
			b.locks.Scan(message.SteadyNow())
		case <-persist.C:
			b.persist()
		}
	}
}

// persist saves the changed state files that have no writer of their own.
func (b *Broker) persist() {
	if err := errors.Join(b.topics.Save(), b.groups.Save(), b.offsets.Persist(), b.pops.Persist()); err != nil {
		b.logger.Error("saving state files failed", "err", err)
	}
}

// announcer notifies held pulls and the delay and timer services of newly visible units.
type announcer struct{ *Broker }

func (a announcer) Arrived(q *store.Queue, first message.QueueOffset, units []store.Unit) {
	a.polls.Arrived(q, first, units)
	a.pops.Arrived(q)
	a.light.Wake()
	if q.Topic() == message.ScheduleTopic {
		a.delays.Arrived(q.ID())
	} else if q.Topic() == message.TimerTopic {
		a.timers.Arrived()
	}
}
