package node

import (
	"io"
	"log/slog"
	"net/netip"
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"peregrine/broker"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/stalls"
	"peregrine/internal/sysio"
	"peregrine/node/console"
	"peregrine/node/namesrv"
	"peregrine/perf"
	"peregrine/store"
)

// Kind selects the server that a node runs.
type Kind int

// The kinds of nodes. The configuration can add a name server to a broker, and a controller to a
// broker or a name server.
const (
	Broker Kind = iota
	NameServer
	Controller
	Proxy
)

// Failure classifies the error that has ended a node. Each has an exit code of its own.
type Failure int

// The failures of Run.
const (
	NoFailure       Failure = iota
	ConfigFailure           // a setting, or a file that one names, is invalid
	StoreFailure            // the directory of the data is locked, inaccessible or unusable
	PortFailure             // a port cannot be opened
	SyncFailure             // a sync has failed at run time
	NetworkFailure          // the network engine has stopped unexpectedly
	ShutdownFailure         // not everything was made durable; the next start recovers
)

// Options describe a node.
type Options struct {
	Kind    Kind
	Version string
	// Config is owned by the node from here on, and the node changes it. For a broker or a proxy,
	// Config.Resolve must have been called.
	Config *config.Config
	// Report is what loading Config has returned. New logs its warnings.
	Report config.Report
	// NamesrvSettings is the map from config.LoadNamesrv. The node owns it from here on, and
	// changes it.
	NamesrvSettings map[string]string

	// Log gets the log, one line per Write.
	Log io.Writer
	// Stdout gets the ready line. Only a broker can do without it.
	Stdout io.Writer
	// OwnsProcess lets the node handle signals, and set the limits of the process and its runtime.
	OwnsProcess bool

	// Machine, if set, runs a broker in a simulation, which has no HTTP port. Config must then have
	// numeric addresses and fixed ports, and Logger takes the place of Log.
	Machine *Machine
	Logger  *slog.Logger
}

// Node is one server with all its components. It runs once.
type Node struct {
	options Options
	cfg     *config.Config // the configuration at startup
	origins map[string]config.Origin
	log     *perf.Log // nil in a simulation
	logger  *slog.Logger
	signals chan os.Signal // the first one stops the node, and the second ends its grace period

	secured    // set by loadSecurity
	controller embeddedController
	memory     *budget.Ledgers
	advertised *advertisedAddresses // nil with access control

	// The remaining fields are those of a broker.
	live    *config.Live
	file    string // path of broker.conf with symbolic links resolved, or ""
	machine Machine

	syncTime time.Duration // see probeSync

	listening chan struct{} // closed once addresses is set
	addresses Addrs
	wait      func() error // set by Start; it returns when the node has ended

	addr      string         // advertised host:port, as of the start
	storeHost netip.AddrPort // addr, resolved
	fastAddr  string         // of the VIP port, or ""

	store     *store.Store
	broker    *broker.Broker
	gateway   *gateway.Gateway // created by the first broker, and reused by its successors
	namesrv   *namesrv.Server  // nil without the embedded name server
	registrar *registration
	console   *console.Console // nil in a simulation
	replication

	state     atomic.Pointer[perf.Readiness]
	running   atomic.Bool // set once the ports are open and broker may be read
	fatal     chan error
	fatalOnce sync.Once
	abandoned bool // after a fatal error, broker and store are left to the end of the process
}

// New prepares a node. The caller must call Run.
func New(o Options) *Node {
	n := &Node{
		options:   o,
		cfg:       o.Config,
		origins:   o.Report.Origins,
		signals:   make(chan os.Signal, 2),
		live:      config.NewLive(o.Config, o.Report.Origins),
		machine:   Machine{FS: sysio.OS{WritesSteadily: true}},
		listening: make(chan struct{}),
		fatal:     make(chan error, 1),
	}
	n.haAllow.Prefixes, n.haAllow.Hosts, _ = o.Config.HAAllowList() // checked when the configuration was loaded
	n.state.Store(&perf.Readiness{Code: "starting", Reason: "starting", Percent: 0})
	if o.OwnsProcess {
		// Keep running when the terminal closes, or when the process that reads the log exits.
		signal.Ignore(syscall.SIGHUP, syscall.SIGPIPE)
	}
	if o.Machine == nil {
		n.openLog()
		return n
	}
	n.logger = o.Logger
	n.machine = *o.Machine
	n.security.Network = o.Machine.Network
	n.controller.storage = o.Machine.Controller
	return n
}

// openLog begins the log with the warnings about the configuration.
func (n *Node) openLog() {
	level := slog.LevelInfo
	if n.cfg.LogDebug {
		level = slog.LevelDebug
	}
	newLog := perf.NewLog
	if n.cfg.LogFormat == "json" {
		newLog = perf.NewJSONLog
	}
	n.log = newLog(n.options.Log, level)
	n.logger = n.log.Logger
	for _, line := range n.options.Report.Lines() {
		n.logger.Warn(line)
	}
}

// Run serves until a signal, Terminate or a fatal error. Unless the process exits then, the caller
// must call Release.
func (n *Node) Run() (Failure, error) {
	if n.options.Machine != nil {
		return n.runSimulated()
	}
	defer n.log.Close()
	if n.options.OwnsProcess {
		n.setLimits()
	}
	switch n.options.Kind {
	case NameServer:
		return n.runNamesrv()
	case Controller:
		return n.runController()
	case Proxy:
		return n.runProxy()
	default:
		return n.run()
	}
}

// setLimits prepares the process and its runtime for a server.
func (n *Node) setLimits() {
	if _, err := sysio.RaiseNoFile(); err != nil {
		n.logger.Warn("cannot raise the open file limit", "err", err)
	}
	budget.LimitHeap()
	if n.options.Kind != Broker {
		return
	}
	// Add processors for the goroutines that are often in a long system call: the flusher, and two
	// that prefetch while a consumer catches up. Of those two, one starts the reads and the other
	// waits for them.
	spare := 3
	if n.cfg.FlushDiskType == config.SyncFlush {
		spare++ // the prewriter
	}
	// An event loop keeps its processor while it waits for input. So add a processor for each loop
	// beyond the default number, which is half the CPUs. Otherwise four loops on two CPUs would
	// leave a single processor for all other work.
	spare += max(0, n.cfg.EventLoops-gateway.DefaultEventLoops())
	sysio.AddSpareProcessors(spare)
}

// stopSignals returns the requests for a clean shutdown. Until its first call a signal ends the
// process at once, so that a long recovery can be interrupted.
func (n *Node) stopSignals() <-chan os.Signal {
	if n.options.OwnsProcess {
		signal.Notify(n.signals, syscall.SIGTERM, syscall.SIGINT)
		stalls.WatchSignals()
	}
	return n.signals
}

// Terminate does what SIGTERM does. It does not wait, and may be called from any goroutine.
func (n *Node) Terminate() {
	select {
	case n.signals <- syscall.SIGTERM:
	default:
	}
}

// Release stops the broker, the ports and the store, if Run has left them to the exit of the
// process, as after a fatal error. Their goroutines may otherwise still write.
func (n *Node) Release() {
	if n.abandoned {
		n.broker.Stop(time.Second)
	}
	if n.gateway != nil {
		// Stop the gateway itself, because it has no broker to stop it if a reopen has failed.
		_ = n.gateway.Stop(0)
	}
	if n.store != nil {
		_ = n.store.Close(false) // does nothing if the store is already closed
	}
}

// Broker returns the latest broker in controller mode, which may have stopped, or nil.
func (n *Node) Broker() *broker.Broker { return n.elected.Load() }

// ledgers returns the memory ledgers, which it creates at the first call. The name server, the
// ports and each successive broker of the process share them.
func (n *Node) ledgers() *budget.Ledgers {
	if n.memory == nil {
		n.memory = frontend.Limits{}.NewLedgers(n.cfg)
	}
	return n.memory
}

// explicit reports whether key was set rather than defaulted.
func (n *Node) explicit(key string) bool {
	_, set := n.origins[key]
	return set
}

// registerProcess registers the metrics that every process has.
func (n *Node) registerProcess(r *perf.Registry) {
	r.Series("peregrine_build_info", "always 1, with the running release as the label version", false, func(add func(string, float64)) {
		add(perf.Labels("", "version", perf.Release(n.options.Version)), 1)
	})
	n.registerTLS(r)
	n.controller.register(r)
}
