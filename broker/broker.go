package broker

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"path/filepath"
	"time"

	"peregrine/broker/filter"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	"peregrine/broker/front/remoting"
	"peregrine/broker/monitor"
	"peregrine/broker/progress"
	"peregrine/broker/replica/ha"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/topics"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
	"peregrine/store"
	"peregrine/store/tiered/objstore"
	"peregrine/wire"
	"peregrine/wire/client"
)

// Options are the dependencies of a Broker.
type Options struct {
	Config     *config.Live
	ConfigFile string // the broker.conf to which setting changes are saved; may be empty
	Release    string // of peregrine, such as 0.1.0
	FS         sysio.FS
	Store      *store.Store
	// Gateway is that of the Broker which this one replaces, with its ports and clients, or nil.
	Gateway    *gateway.Gateway
	Nameserver remoting.Nameserver // nil if this process is not a name server
	Registrar  topics.Registrar    // notified of every change to the topic table; may be nil
	// NameServers returns the addresses at which other brokers can be found. It is not called
	// before Start, and may be nil.
	NameServers func() []string
	// ConsoleView returns the response body of GET_CONSOLE_VIEW. It may be nil.
	ConsoleView func(wire.ConsoleViewRequestHeader, *acl.Call) ([]byte, error)
	TLS         *tlsconfig.Server // of the Remoting ports; nil disables TLS
	Security    client.Security   // of connections to name servers and other brokers
	Addr        string            // host:port advertised to clients
	StoreHost   netip.AddrPort    // Addr resolved, for records and message ids
	Logger      *slog.Logger
	// Fatal is called, from any goroutine, when a sync or the network engine fails and the broker
	// cannot continue.
	Fatal   func(error)
	Limits  frontend.Limits // optional
	Ledgers *budget.Ledgers // optional; those that the process already has, for its name server
	Objects objstore.Store  // optional; replaces the store that peregrine.tier names
	// Network, if set, replaces the system's sockets for the Remoting and gRPC ports and for all
	// outgoing connections. The HA port is given as a listener.
	Network sysio.Network
	// SyncTime is how long a sync took before the store was opened, or 0 if that is not known.
	SyncTime time.Duration
}

// Broker is a complete broker. Call New, Recover, Start and Stop in that order.
//
// Its parts are built in the order below, and each uses only those before it. Where one must call a
// later one, it is given a function.
type Broker struct {
	environment
	tables
	storage
	services
	role *role
	frontEnds

	losses    *losses
	monitor   *monitor.Monitor
	progress  *progress.Tracker
	scheduler *loop.Group
	unwatch   func() // ends the calls of configure
}

// environment is what the process gives to a Broker.
type environment struct {
	cfg       *config.Config // as of the start, for keys that cannot change
	live      *config.Live
	file      string // Options.ConfigFile
	console   func(wire.ConsoleViewRequestHeader, *acl.Call) ([]byte, error)
	fs        sysio.FS
	store     *store.Store
	storeHost message.Host
	limits    frontend.Limits
	ledgers   *budget.Ledgers
	logger    *slog.Logger
	fatal     func(error)
	bootTime  message.Millis
	release   string
	syncTime  time.Duration // Options.SyncTime
}

func (e *environment) configDir() string { return filepath.Join(e.cfg.StorePathRootDir, "config") }

func (e *environment) statePath(name string) string { return filepath.Join(e.configDir(), name) }

// New reads the state files and builds everything except the front ends. It modifies no existing
// file but those of the light message queues, and catalog.json.
func New(o Options) (_ *Broker, err error) {
	o.Security.Network = o.Network
	b := &Broker{
		environment: environment{
			cfg: o.Config.Get(), live: o.Config, file: o.ConfigFile, console: o.ConsoleView, fs: o.FS, store: o.Store,
			storeHost: message.HostOf(o.StoreHost), limits: o.Limits, logger: o.Logger, fatal: o.Fatal, bootTime: o.Store.Now(),
			release: o.Release, syncTime: o.SyncTime,
		},
		frontEnds: frontEnds{namesrv: o.Nameserver, gateway: newGateway(o), network: o.Network, peers: o.Security.Peers},
		scheduler: loop.NewGroup(context.Background()),
	}
	b.ledgers = b.gateway.Ledgers()
	b.ledgers.Open(budget.Caches).SetUsed(b.ledgers.Memory().Caches().Sum(b.cfg.Tier != ""))
	if err := b.makeConfigDir(); err != nil {
		return nil, err
	}
	if err := ha.RecallSlave(b.fs, b.cfg); err != nil {
		return nil, err
	}
	// The compactor is the exception to the order: the topic table tells it the kind of each topic
	// while it loads.
	if err := b.openCompactor(); err != nil {
		return nil, err
	}
	if err := b.openTables(o.Registrar); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			_ = b.light.Close() // its database runs goroutines from the moment it is open
		}
	}()
	if err := b.openStorage(o.Objects); err != nil {
		return nil, err
	}
	b.losses = newLosses(b.offsets, b.hasGroup, b.hasLostOnlyUnwanted, b.logger)
	if err := b.openServices(); err != nil {
		return nil, err
	}
	b.role, err = b.newRole(o.Security)
	if err != nil {
		return nil, err
	}
	b.progress = &progress.Tracker{Config: b.live, Store: b.store, Topics: b.topics, Groups: b.groups, Clients: b.clients,
		Offsets: b.offsets, Pulled: b.pulled, Pops: b.pops, Lite: b.lite, Filters: filter.NewCache(), Leads: b.state.Leads}
	b.monitor = b.newMonitor()
	b.connectRetention()
	b.unwatch = b.live.Watch(b.configure)
	return b, nil
}

// makeConfigDir also syncs the parent, or a power cut could lose the directory and its files.
func (e *environment) makeConfigDir() error {
	return errors.Join(e.fs.MkdirAll(e.configDir(), sysio.DirMode), e.fs.SyncDir(e.cfg.StorePathRootDir))
}

// Start opens the ports and starts the background services. The addresses are host:port; an empty
// one is not opened. Call Stop also after an error.
func (b *Broker) Start(ctx context.Context, broker, fast, nameserver string) error {
	b.access.Start()
	b.store.BeginServing()
	b.reviewDisk() // the first sends must leave room for the waiting messages of earlier runs
	// A configured master admits clients before its ports open, so that it does not reject the
	// first sends. Its background services start only once the ports are open. A broker that cannot
	// listen may be a second instance of a running broker, and must not take the tier over from
	// that broker.
	if !b.cfg.StartsAsSlave() {
		b.role.admitClients()
	}
	if err := b.startFrontEnds(ctx, gateway.Ports{Broker: broker, Fast: fast, Namesrv: nameserver, GRPC: b.endpoint}); err != nil {
		return err
	}
	b.scheduler.Go(b.runScheduler)
	return b.role.start()
}

// Stop drains the requests in flight and makes everything durable. It reports whether the shutdown
// was clean: every record is synced, dispatched and indexed, and the state files are saved.
func (b *Broker) Stop(drain time.Duration) (clean bool) { return b.stop(drain, false) }

// AbortRecovery takes the place of Stop after Recover has failed. It ends the goroutines that read
// the store, so that the caller can close that. It saves no table, since those may be incomplete.
func (b *Broker) AbortRecovery() {
	b.unwatch()
	// Errors are ignored here. The caller reports the error of Recover, and the next start repeats
	// whatever these calls fail to do.
	_ = b.timers.Close()
	_ = b.engine.Stop(time.Now().Add(catchUpMax))
	_ = b.compactor.Close()
	_ = b.light.Close()
}

// StopForReplacement is Stop, except that the ports stay open and go on forwarding. The caller must
// pass Gateway to another Broker, or stop it.
func (b *Broker) StopForReplacement(drain time.Duration) (clean bool) { return b.stop(drain, true) }

func (b *Broker) stop(drain time.Duration, keepPorts bool) (clean bool) {
	deadline := time.Now().Add(drain)
	b.unwatch()
	b.role.stopFollowing() // the role must not change under the steps below
	b.access.Stop()
	b.locks.KeepOnClose()

	// First the writers stop: clients, then the broker's own services.
	stuck := b.stopFrontEnds(drain, keepPorts)
	b.store.StopDeletions()
	b.idempotence.Stop()
	if b.role.started {
		b.reviewActivity() // the latest commits count too
	}
	b.role.stopServices()
	if b.live.Get().TimerHandOver && b.role.inOffice() && b.server != nil {
		took := b.handOverTimers()
		// The handover has appended records, so give the queues and the index more time to catch
		// up.
		deadline = time.Now().Add(drain + took)
	}

	// Then the slaves get what was written. The scheduler is cancelled first but awaited last,
	// because one of its saves may be waiting for a slave. That wait fails once replication has
	// ended.
	b.scheduler.Cancel()
	b.role.stop(time.Now().Add(min(drain, catchUpMax)))
	b.scheduler.Stop()
	b.role.snapshots.Stop()

	if err := b.saveAndClose(deadline.Add(catchUpMax)); err != nil {
		b.logger.Error("unclean shutdown; the next start runs recovery", "err", err)
		return false
	}
	return stuck == nil
}

// saveAndClose stops the engine and saves all state. The error covers only what makes the shutdown
// unclean. Whatever the next start can derive from the log without recovery gets a warning.
func (b *Broker) saveAndClose(deadline time.Time) error {
	// The checkpoints of the timers and of POP refer to the end of the log. Save them before the
	// engine stops, because they need its flusher to sync the log first.
	if err := unlessFenced(b.timers.Close()); err != nil {
		b.logger.Warn("saving timers failed; the next start recovers them from the log", "err", err)
	}
	if err := unlessFenced(b.pops.Close()); err != nil {
		b.logger.Warn("saving the POP state failed; the next start reads it from the log", "err", err)
	}
	err := errors.Join(b.engine.Stop(deadline), unlessFenced(b.delays.Persist()))

	// The light queues and the compactor follow the log and the queues, which are complete only now
	// that the engine has stopped.
	if err := b.light.Close(); err != nil {
		b.logger.Warn("saving the light message queues failed; the next start reads them from the log", "err", err)
	}
	b.apacheTier.Close()
	if err := b.compactor.Close(); err != nil {
		b.logger.Warn("copying the last messages of compaction topics failed; the next start continues", "err", err)
	}

	// The tier is last, so that its final upload has the files that were just saved.
	if err := unlessFenced(b.state.Checkpoint()); err != nil {
		b.logger.Error("saving state files failed", "err", err, "hint", "start peregrine again before Apache RocketMQ")
	}
	upload := err == nil && b.role.inOffice()
	if err := b.tier.Close(upload); err != nil {
		b.logger.Warn("saving the manifest of the tier failed; the next start updates it", "err", err)
	}
	return err
}

// unlessFenced drops the error for a state file that refers to unconfirmed records. Its previous
// version is still valid.
func unlessFenced(err error) error {
	if errors.Is(err, store.ErrRole) {
		return nil
	}
	return err
}

// runScheduler runs the periodic tasks: sampling, expiry and saving of state files.
func (b *Broker) runScheduler(ctx context.Context) {
	scan := time.NewTicker(scanInterval)
	defer scan.Stop()
	sample := time.NewTicker(sampleInterval)
	defer sample.Stop()
	persist := time.NewTicker(max(time.Duration(b.cfg.FlushConsumerOffsetInterval)*time.Millisecond, time.Second))
	defer persist.Stop()
	// Save the state files once at the start. From then on, a missing file means that it was lost,
	// and not that it was never written.
	b.reviewActivity()
	b.persist()
	b.role.snapshots.KeepBases()
	for {
		select {
		case <-ctx.Done():
			return
		case <-sample.C:
			b.reviewDisk()
			b.server.SampleRates()
			b.stats.Sample(b.store.Now())
			b.forgetAbsentGroups()
		case <-b.accessChanged:
			b.gateway.UsersChanged()
			b.grpc.EndRevoked()
			b.clients.RemoveRevoked()
		case <-scan.C:
			b.clients.Scan(message.SteadyNow())
			b.locks.Scan(message.SteadyNow())
			b.quotas.Prune()
			b.lite.Prune()
			b.tryLite()
			b.reviewActivity()
		case <-persist.C:
			if b.role.IsMaster() {
				b.finishDeletions(ctx)
			}
			b.persist()
		}
	}
}

// finishDeletions completes the deletions that a crash, a failover or an error has interrupted.
func (b *Broker) finishDeletions(context.Context) {
	if err := b.deletions.Finish(); err != nil {
		b.logger.Warn("finishing the deletion of a topic failed; will retry", "err", err)
	}
}

// persist saves the changed state files that have no writer of their own.
func (b *Broker) persist() {
	if err := errors.Join(b.state.Checkpoint(), b.pops.Persist()); err != nil {
		b.logger.Error("saving state files failed", "err", err)
	}
}
