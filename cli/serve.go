package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"peregrine/broker"
	"peregrine/broker/gateway"
	"peregrine/cli/cmdline"
	"peregrine/console"
	"peregrine/flush"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/loop"
	"peregrine/internal/sysio"
	"peregrine/namesrv"
	"peregrine/perf"
	"peregrine/store"
	"peregrine/store/kv/pebbledb"
	"peregrine/store/tiered"
)

// fatalGrace is how long the broker keeps sending error responses after a fatal error.
const fatalGrace = 2 * time.Second

// reopenDrain is how long a broker that is being replaced may take for its requests, and for
// dispatching and indexing its log.
const reopenDrain = 10 * time.Second

func serveCommand(version string) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "serve [flags] [key=value ...]",
		Short: "Run the broker and name server",
		Long: "Run the broker and name server.\n\n" +
			"A key=value argument overrides that key of broker.conf. Every flag can also be set in the\n" +
			"environment: --store as PEREGRINE_STORE, for example.",
		DisableFlagParsing: true, // cmdline.Load parses them, to merge them with environment and file
		RunE: func(cmd *cobra.Command, args []string) error {
			return serve(cmd, args, version, withDefaults(cmdline.Load, withImageHTTP))
		},
	}
	cmd.Flags().SortFlags = false
	cmd.Flags().AddFlagSet(cmdline.Flags())
	return cmd
}

// loader is cmdline.Load or cmdline.LoadProxy.
type loader func(args []string, getenv func(string) string, readFile func(string) ([]byte, error)) (*config.Config, config.Report, error)

// loadConfig returns a resolved configuration. That is nil if the command is done, because it has
// failed or was only to print something.
func loadConfig(cmd *cobra.Command, args []string, load loader) (*config.Config, config.Report, error) {
	cfg, report, err := load(args, config.Getenv, os.ReadFile)
	if errors.Is(err, cmdline.ErrHelp) {
		return nil, report, cmd.Help()
	}
	if err == nil {
		err = resolveBindAddress(cfg)
	}
	if err != nil {
		return nil, report, exit.With(exit.Usage, err)
	}
	cfg.Resolve(config.ThisMachine())
	if report.Print == config.PrintNothing {
		return cfg, report, nil
	}
	for _, line := range report.Lines() {
		fmt.Fprintln(cmd.ErrOrStderr(), "peregrine: warning:", line)
	}
	if err := cfg.Write(cmd.OutOrStdout(), report.Print == config.PrintImportant); err != nil {
		return nil, report, exit.With(exit.Failed, err)
	}
	return nil, report, nil
}

// serve runs the broker until a signal or a fatal error.
func serve(cmd *cobra.Command, args []string, version string, load loader) error {
	cfg, report, err := loadConfig(cmd, args, load)
	if cfg == nil {
		return err
	}
	p := startProcess(cmd.ErrOrStderr(), version, cfg, report)
	defer p.log.Close()
	s := newService(p, Machine{FS: sysio.OS{}})
	if report.File != "" {
		s.file, err = filepath.EvalSymlinks(report.File)
		if errors.Is(err, os.ErrNotExist) {
			// The .bak was read instead.
			s.file = report.File
			err = nil
		}
		if err == nil {
			s.file, err = filepath.Abs(s.file)
		}
		if err != nil {
			return exit.With(exit.Usage, err)
		}
	}
	if cfg.FlushDiskType == config.SyncFlush {
		sysio.AddSpareProcessors(2) // flusher and prewriter spend most of their time in system calls
	} else {
		sysio.AddSpareProcessors(1) // rarely is more than one goroutine in a long system call
	}
	began := time.Now()
	return exit.With(s.run(sync.OnceValue(stopSignals), func(web string) { s.announce(cmd.OutOrStdout(), web, time.Since(began)) }))
}

// service holds the components of a running process.
type service struct {
	*process
	live *config.Live
	file string // path of broker.conf with symbolic links resolved, or ""

	machine Machine

	addr      string         // advertised host:port, as of the start
	storeHost netip.AddrPort // addr, resolved
	fastAddr  string         // of the VIP port, or ""

	store     *store.Store
	broker    *broker.Broker
	gateway   *gateway.Gateway // of the first broker, and then of all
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

func newService(p *process, m Machine) *service {
	s := &service{process: p, live: config.NewLive(p.cfg, p.origins), machine: m, fatal: make(chan error, 1)}
	s.security.Network = m.Network
	s.controller.storage = m.Controller
	s.state.Store(&perf.Readiness{Code: "starting", Reason: "starting", Percent: 0})
	return s
}

// run serves until a signal or a fatal error. It calls started with the address of the HTTP port,
// or "". It changes nothing about the process, which may be another program's.
func (s *service) run(signals func() <-chan os.Signal, started func(web string)) (code int, err error) {
	if err := s.resolveAddr(); err != nil {
		return exit.Usage, err
	}
	if err := s.loadSecurity(); err != nil {
		return exit.Usage, err
	}
	s.chooseNamesrv()
	if err := s.claimStore(); err != nil {
		return exit.Store, s.explainStore(err)
	}
	served := s.endpoints()
	web, err := s.startHTTP(served)
	if err != nil {
		return exit.Port, err
	}
	defer closeWeb(web)
	exporter, err := startExporter(s.cfg, served, s.logger)
	if err != nil {
		return exit.Port, err
	}
	defer closeWeb(exporter)

	// Report a port conflict now, not after a long recovery.
	if err := s.probePorts(); err != nil {
		return exit.Port, err
	}
	if err := s.checkDirs(); err != nil {
		return exit.Store, s.explainStore(err)
	}
	if err := tiered.Check(s.machine.FS, s.cfg); err != nil {
		return exit.Store, err
	}
	return s.runBrokers(signals, func() { started(web.Addr()) })
}

// runBrokers runs the controller and one broker after another, until a signal or a fatal error. It
// calls started when the first one listens. From here on, all goes through s.machine.
func (s *service) runBrokers(signals func() <-chan os.Signal, started func()) (code int, err error) {
	if code, err := s.startController(); err != nil {
		return code, err
	}
	defer s.controller.stop()
	defer s.followHAAllow()()
	defer s.security.Peers.FollowDNS(s.logger)()
	if err := s.newManager(); err != nil {
		return exit.Store, err
	}
	if s.manager != nil {
		defer s.manager.Stop() // after the broker, so that the successor has all its records
	}
	s.reopen = loop.NewSignal()
	defer s.unregister()
	tasks := loop.NewGroup(context.Background()) // they outlive a broker
	defer tasks.Stop()
	signals = s.afterLeaving(tasks, signals)
	ready := sync.OnceFunc(func() {
		if s.namesrv != nil {
			tasks.Go(s.namesrv.Run)
		}
		if s.manager != nil {
			s.manager.Start()
			tasks.Go(s.awaitJoined)
		}
		started()
	})
	for {
		if code, err := s.runBroker(signals, ready); err != errReopen {
			return code, err
		}
	}
}

var errReopen = errors.New("the broker must be replaced")

// runBroker opens the store and serves it until a signal, a fatal error or errReopen.
func (s *service) runBroker(signals func() <-chan os.Signal, ready func()) (code int, err error) {
	if code, err := s.open(); err != nil {
		return code, err
	}
	stop := signals()
	if code, err := s.listen(); err != nil {
		// Close cleanly, so that the next start need not recover.
		_ = s.store.Close(s.broker.Stop(time.Second))
		return code, err
	}
	defer s.live.Watch(func(*config.Config) { s.registrar.configure() })()
	if s.manager == nil {
		s.registrar.list()
	}
	s.state.Store(&perf.Readiness{Ready: true, Percent: 100})
	withdraw := s.publish()
	stopHistory := s.recordHistory()
	ready()
	select {
	case err := <-s.fatal:
		go stopHistory() // it may be waiting for the disk that has failed
		s.state.Store(&perf.Readiness{Code: reasonCode(err), Reason: err.Error(), Percent: -1})
		s.logger.Error("fatal error, exiting", "err", err)
		s.registrar.Stop()
		if s.manager != nil {
			s.manager.Stop()
		}
		s.abandoned = true
		time.Sleep(fatalGrace) // let the event loops fail the waiting requests
		if errors.Is(err, flush.ErrFlushFailed) {
			return exit.Sync, err
		}
		return exit.Network, err
	case sig := <-stop:
		s.state.Store(&perf.Readiness{Code: "shutting_down", Reason: "shutting down", Percent: -1})
		s.logger.Info("stopping", "signal", sig.String())
		s.registrar.Stop() // first, so that producers turn to other brokers
		return stopWithin(shutdownLimit(s.live.Get()), func() (int, error) {
			stopHistory()
			return s.stop()
		})
	case <-s.reopen:
		s.state.Store(&perf.Readiness{Code: "recovering", Reason: "reopening the store as a slave", Percent: 0})
		if s.manager != nil {
			s.registrar.stepDown(s.manager.ID())
		}
		withdraw()
		return stopWithin(shutdownLimit(s.live.Get()), func() (int, error) {
			stopHistory()
			return s.stopToReopen()
		})
	}
}

// stopToReopen returns errReopen unless goroutines may still be using the store.
func (s *service) stopToReopen() (int, error) {
	if !s.broker.StopForReplacement(reopenDrain) {
		return exit.NotClean, errors.New("the broker did not stop for its change of role (see the log); start it again")
	}
	if err := s.store.Close(true); err != nil {
		return exit.NotClean, fmt.Errorf("closing the store for a change of role: %w", err)
	}
	return exit.OK, errReopen
}

// resolveBindAddress replaces a host name in bindAddress by its IP address.
func resolveBindAddress(cfg *config.Config) error {
	ip, err := net.ResolveIPAddr("ip", cfg.BindAddress)
	if err != nil {
		return fmt.Errorf("bindAddress: %w; set it to an IP address of this machine", err)
	}
	cfg.BindAddress = ip.String()
	return nil
}

// resolveAddr determines the advertised address. Records and message ids need it in numeric form.
func (s *service) resolveAddr() error {
	s.fastAddr, _ = s.cfg.FastAddr() // first, because the neighbour of a free port may be taken
	if s.cfg.ListenPort == 0 {
		// The store needs the port now, but the listener opens only after recovery.
		port, err := sysio.ReservePort(s.cfg.BindAddress)
		if err != nil {
			return err
		}
		s.cfg.ListenPort = port
	}
	s.addr = s.cfg.Advertised.HostPort(s.cfg.ListenPort)
	resolved, err := net.ResolveTCPAddr("tcp", s.addr)
	if err != nil {
		// The name may exist only for clients, or only once this pod is ready.
		local := config.Config{ServerConfig: s.cfg.ServerConfig}
		local.Resolve(config.ThisMachine())
		s.logger.Warn("cannot resolve the advertised address; message ids will hold the local one", "local", local.BrokerIP1, "err", err)
		if resolved, err = net.ResolveTCPAddr("tcp", local.Advertised.HostPort(s.cfg.ListenPort)); err != nil {
			return err
		}
	}
	s.storeHost = resolved.AddrPort()
	return nil
}

// listenAddrs returns the addresses of the Remoting ports.
func (s *service) listenAddrs() []string {
	addrs := []string{s.cfg.BrokerAddr()}
	if s.fastAddr != "" {
		addrs = append(addrs, s.fastAddr)
	}
	if nameserver, ok := s.cfg.NamesrvAddrToListen(); ok {
		addrs = append(addrs, nameserver)
	}
	if proxy, _ := s.cfg.ProxyAddrs(); proxy != "" {
		addrs = append(addrs, proxy)
	}
	return addrs
}

// checkDirs fails if an existing store directory is not writable. Otherwise the broker would start
// and then reject every send, or accept messages that it cannot dispatch.
func (s *service) checkDirs() error {
	root := s.cfg.StorePathRootDir
	for _, dir := range append([]string{root, filepath.Join(root, "consumequeue"), filepath.Join(root, "config"),
		filepath.Join(root, "index"), filepath.Join(root, "namesrv")}, s.cfg.LogDirs()...) {
		if err := sysio.Writable(dir); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}

// open locks and recovers the store, and dispatches the log to its end.
func (s *service) open() (int, error) {
	progress := func(p store.RecoveryProgress) {
		percent := 0
		if span := p.End - p.From; span > 0 {
			percent = int((p.At - p.From) * 100 / span)
		}
		s.state.Store(&perf.Readiness{Code: "recovering", Reason: "recovering the CommitLog", Percent: percent})
		s.logger.Info("recovering the CommitLog", "from", p.From, "at", p.At, "end", p.End, "records", p.Checked)
	}
	st, err := store.Open(store.Options{FS: s.machine.FS, Config: s.live.Get(), Logger: s.logger, KV: pebbledb.Open, Progress: progress,
		Now: s.machine.Now, IntN: s.machine.IntN})
	if err != nil {
		return exit.Store, s.explainStore(err)
	}
	s.store = st
	recovered := st.Recovery()
	close := func(err error) (int, error) {
		// No request was served, so a store that was clean still is.
		_ = st.Close(recovered.Clean && recovered.RedispatchFrom >= recovered.End)
		return exit.Store, s.explainStore(err)
	}
	if err := s.openNamesrv(); err != nil {
		return close(err)
	}
	if s.registrar == nil {
		s.registrar = s.newRegistration()
	}
	options := broker.Options{Config: s.live, ConfigFile: s.file, FS: s.machine.FS, Store: st, Logger: s.logger, Addr: s.addr,
		Ledgers:   s.ledgers(),
		StoreHost: s.storeHost, Registrar: s.registrar, Security: s.security, TLS: s.tls, Network: s.machine.Network,
		Objects: s.machine.Objects,
		Fatal:   func(err error) { s.fatalOnce.Do(func() { s.fatal <- err }) }}
	if s.namesrv != nil {
		options.Nameserver = s.namesrv
		options.Registrar = registrars{s.namesrv, s.registrar}
	}
	options.Gateway = s.gateway
	options.NameServers = s.nameServers
	options.ConsoleView = s.consoleView
	s.broker, err = broker.New(options)
	if err != nil {
		return close(err)
	}
	if s.gateway == nil {
		s.gateway = s.broker.Gateway()
	}
	s.registrar.broker.Store(s.broker)
	s.state.Store(&perf.Readiness{Code: "recovering", Reason: "dispatching the log to the queues", Percent: 99})
	if err := s.broker.Recover(recovered); err != nil {
		s.broker.AbortRecovery()
		return close(err)
	}
	s.controller.users.Store(s.broker.Access())
	s.logger.Info("log recovered", "clean", recovered.Clean, "records", recovered.Checked, "from", recovered.From, "end", recovered.End,
		"redispatched", s.broker.DispatchedRecords(), "redispatchedFrom", recovered.RedispatchFrom,
		"cutBytes", recovered.TruncatedBytes, "queues", recovered.Queues, "took", recovered.Took)
	return exit.OK, nil
}

// openNamesrv opens the name server with the first store, whose lock also covers its files. It
// outlives the broker, so that a change of role costs no other broker its routes.
func (s *service) openNamesrv() (err error) {
	if _, on := s.cfg.NamesrvAddrToListen(); !on || s.namesrv != nil {
		return nil
	}
	kvPath := filepath.Join(s.cfg.StorePathRootDir, "namesrv", "kvConfig.json")
	s.namesrv, err = newNamesrv(s.machine.FS, kvPath, s.cfg.NamesrvListen, namesrv.Options{Ledgers: s.ledgers(),
		Logger: s.logger, Vouches: s.controller.vouches, BeforeRoute: s.beforeRoute(), Close: func(conn any, reason string) {
			s.handlers.RLock()
			defer s.handlers.RUnlock()
			if s.running.Load() {
				s.broker.CloseConn(conn, reason)
			}
		},
	})
	if err == nil && s.manager != nil {
		s.beginWarmUp()
	}
	return err
}

// listen registers with the embedded name server before it opens the ports, so that the first
// client gets complete routes.
func (s *service) listen() (int, error) {
	nameserver, _ := s.cfg.NamesrvAddrToListen()
	if s.manager == nil {
		s.registrar.registerEmbedded(s.cfg.BrokerId)
	}
	if err := s.join(s.registrar); err != nil {
		return exit.Port, err
	}
	s.broker.EnableGRPC(s.grpcEndpoint())
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if err := s.broker.Start(ctx, s.cfg.BrokerAddr(), s.fastAddr, nameserver); err != nil {
		return exit.Port, err
	}
	return exit.OK, nil
}

// announce logs the startup summary and prints the ready line.
func (s *service) announce(stdout io.Writer, web string, took time.Duration) {
	s.announceGRPC()
	advertised := s.cfg.Advertised
	console := ""
	if web == "" {
		web = perf.Off
	} else {
		console = "; console at " + s.consoleURL(web)
	}
	nameserver := "off"
	if addr := s.broker.NamesrvAddr(); addr != "" {
		nameserver = addr
	}
	s.logger.Info("started", "version", s.version, "machine", perf.Fingerprint(), "flush", s.cfg.FlushDiskType,
		"store", s.cfg.StorePathRootDir,
		"advertised", s.addr, "why", advertised.Reason)
	if advertised.Warning != "" && !s.cfg.Dev {
		s.logger.Warn("check the advertised address", "hint", advertised.Warning)
	}
	if ip, _ := netip.ParseAddr(s.cfg.BindAddress); !ip.IsLoopback() && !s.cfg.Authenticates() {
		s.logger.Warn("listening without authentication", "bind", s.cfg.BindAddress,
			"hint", "set authenticationEnabled, use a trusted network, or --bind 127.0.0.1")
	}
	s.logger.Info("loss window", "what", s.lossWindow())
	fmt.Fprintf(stdout, "ready: clients will be told broker %s (%s of %s), name server listens on %s, http on %s, started in %s%s\n",
		s.addr, s.cfg.BrokerName, s.cfg.BrokerClusterName, nameserver, web, took.Round(time.Millisecond), console)
	s.printBootLines(stdout)
}

// lossWindow describes what a power cut can lose. See docs/storage.md.
func (s *service) lossWindow() string {
	if s.cfg.SyncFlushed() {
		return "SYNC_FLUSH: acknowledged messages survive kill -9 and power cuts"
	}
	return "ASYNC_FLUSH: acknowledged messages survive kill -9; a power cut can lose the last " +
		strconv.FormatInt(s.cfg.FlushIntervalCommitLog, 10) + " ms, or " + strconv.FormatInt(s.cfg.FlushCommitLogThoroughInterval, 10) +
		" ms at low message rates"
}

// stop drains requests, syncs all state and records a clean shutdown.
func (s *service) stop() (int, error) {
	if s.namesrv != nil {
		s.namesrv.Stopping()
	}
	clean := s.broker.Stop(time.Duration(s.cfg.DrainMs) * time.Millisecond)
	if err := s.store.Close(clean); err != nil {
		return exit.NotClean, fmt.Errorf("unclean shutdown: %w", err)
	}
	if !clean {
		return exit.NotClean, errors.New("unclean shutdown (see the log); the next start recovers")
	}
	s.logger.Info("stopped")
	return exit.OK, nil
}

func (s *service) liveness() error {
	if !s.running.Load() {
		return nil
	}
	return s.broker.Stuck()
}

func (s *service) readiness() perf.Readiness {
	state := *s.state.Load()
	if leaving, ok := s.leaving.readiness(); ok && (state.Ready || state.Code == "recovering") {
		return leaving
	}
	if state.Ready && s.running.Load() {
		if err := s.liveness(); err != nil {
			return perf.Readiness{Code: "stuck", Reason: err.Error(), Percent: -1}
		}
		if err := s.broker.Err(); err != nil {
			return perf.Readiness{Code: reasonCode(err), Reason: err.Error(), Percent: -1}
		}
		if err := s.broker.RoleErr(); err != nil {
			return perf.Readiness{Code: roleCode(err), Reason: err.Error(), Percent: -1}
		}
		if joining := s.joining.Load(); joining != nil {
			return *joining
		}
	}
	return state
}

// roleCode is reasonCode for an error of broker.Broker.RoleErr.
func roleCode(err error) string {
	if errors.Is(err, broker.ErrNoLease) {
		return "no_lease"
	}
	return "not_replicating"
}

// reasonCode maps a broker error to the readiness code documented in docs/operations.md.
func reasonCode(err error) string {
	switch {
	case errors.Is(err, store.ErrSyncFailed), errors.Is(err, flush.ErrFlushFailed):
		return "sync_failed"
	case errors.Is(err, store.ErrDiskFull):
		return "disk_full"
	case errors.Is(err, store.ErrShutdown):
		return "shutting_down"
	case errors.Is(err, store.ErrWriteFailed):
		return "write_failed"
	}
	return "failed"
}

// explainStore adds a remedy to common file system errors.
func (s *service) explainStore(err error) error {
	if errors.Is(err, os.ErrPermission) {
		root := s.cfg.StorePathRootDir
		remedy := fmt.Sprintf("chown -R %d %s", os.Getuid(), root)
		if _, err := os.Stat(root); err != nil {
			remedy = fmt.Sprintf("mkdir -p %s && %s", root, remedy)
		}
		return fmt.Errorf("the store directory %s needs read, write and search permission for uid %d: %w; try: %s",
			root, os.Getuid(), err, remedy)
	}
	if errors.Is(err, syscall.ENOTDIR) {
		return fmt.Errorf("%w; move the file or restore the directory", err)
	}
	if errors.Is(err, syscall.EROFS) {
		return fmt.Errorf("the store directory %s is on a read-only file system: %w; choose another one with --store",
			s.cfg.StorePathRootDir, err)
	}
	return err
}
