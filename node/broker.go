package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"peregrine/broker"
	"peregrine/broker/tables/acl"
	"peregrine/flush"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/sysio"
	"peregrine/node/namesrv"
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

// run checks the machine, opens the HTTP ports and runs a broker until a signal or a fatal error.
func (n *Node) run() (failure Failure, err error) {
	began := time.Now()
	if err := n.resolveFile(); err != nil {
		return ConfigFailure, err
	}
	if err := n.resolveAddr(); err != nil {
		return ConfigFailure, err
	}
	if err := n.loadSecurity(); err != nil {
		return ConfigFailure, err
	}
	defer n.trustNetworks()()
	if err := CheckFormat(n.machine.FS, n.cfg); err != nil {
		return StoreFailure, n.explainStore(err)
	}
	if err := CheckMembership(n.cfg, n.origins); err != nil {
		return StoreFailure, n.explainStore(err)
	}
	if err := acl.CheckStillSecured(n.machine.FS, n.cfg, n.origins); err != nil {
		return ConfigFailure, err
	}
	n.chooseNamesrv()
	defer n.followAddressServer()()
	if err := n.claimStore(); err != nil {
		return StoreFailure, n.explainStore(err)
	}
	served := n.endpoints()
	web, err := n.startHTTP(served)
	if err != nil {
		return PortFailure, err
	}
	defer closeWeb(web)
	exporter, err := startExporter(n.cfg, served, n.logger)
	if err != nil {
		return PortFailure, err
	}
	defer closeWeb(exporter)
	stopPushing, err := n.startPushing(served.metrics)
	if err != nil {
		return ConfigFailure, err
	}
	defer stopPushing()

	// Report a port conflict now, not after a long recovery.
	if err := n.probePorts(); err != nil {
		return PortFailure, err
	}
	if err := n.checkDirs(); err != nil {
		return StoreFailure, n.explainStore(err)
	}
	if err := tiered.Check(n.machine.FS, n.cfg); err != nil {
		return StoreFailure, err
	}
	n.syncTime = n.probeSync()
	return n.runBrokers(func() {
		n.recordFormat()
		n.started(web.Addr(), time.Since(began))
	})
}

// runBrokers runs the controller and a broker, until a signal or a fatal error. Whenever a change
// of role needs the store to be reopened, it replaces the broker by a new broker. It calls started
// when the first broker listens. From here on, files, network and clock are reached only through
// n.machine, so that a simulation can run the same code.
func (n *Node) runBrokers(started func()) (failure Failure, err error) {
	if failure, err := n.startController(); err != nil {
		// The controller's directory is by default in the store's, and is the first to be created.
		if failure == StoreFailure && n.cfg.ControllerStorePath == "" {
			err = n.explainStore(err)
		}
		return failure, err
	}
	defer n.controller.stop()
	defer n.haAllow.FollowDNS(net.DefaultResolver.LookupNetIP, n.logger)()
	defer n.security.Peers.FollowDNS(n.logger)()
	if err := n.newManager(); err != nil {
		return StoreFailure, err
	}
	if n.manager != nil {
		// Stop the manager only after the broker. The end of its heartbeats leads to an election,
		// and the successor should have all of this broker's records by then.
		defer n.manager.Stop()
	}
	n.reopen = loop.NewSignal()
	defer n.unregister()
	// These tasks go on when the broker is replaced.
	tasks := loop.NewGroup(context.Background())
	defer tasks.Stop()
	signals := n.afterLeaving(tasks, n.stopSignals)
	ready := sync.OnceFunc(func() {
		if n.namesrv != nil {
			tasks.Go(n.namesrv.Run)
		}
		if n.manager != nil {
			n.manager.Start()
			tasks.Go(n.awaitJoined)
		}
		if n.manager != nil && n.options.OwnsProcess {
			tasks.Go(n.watchLoops)
		}
		started()
	})
	for {
		if failure, err := n.runBroker(signals, ready); err != errReopen {
			return failure, err
		}
	}
}

var errReopen = errors.New("the broker must reopen its store to change its role")

// runBroker opens the store and serves it until a signal, a fatal error or errReopen.
func (n *Node) runBroker(signals func() <-chan os.Signal, ready func()) (failure Failure, err error) {
	if failure, err := n.open(); err != nil {
		return failure, err
	}
	stop := signals()
	if failure, err := n.listen(); err != nil {
		// Close cleanly, so that the next start need not recover.
		_ = n.store.Close(n.broker.Stop(time.Second))
		return failure, err
	}
	defer n.live.Watch(func(*config.Config) { n.registrar.configure() })()
	if n.manager == nil {
		n.registrar.list()
	}
	n.state.Store(&perf.Readiness{Ready: true, Percent: 100})
	withdraw := n.publish()
	stopHistory := n.recordHistory()
	ready()
	select {
	case err := <-n.fatal:
		// Do not wait for the sampler, which may be blocked on the disk that has failed.
		go stopHistory()
		n.state.Store(&perf.Readiness{Code: reasonCode(err), Reason: err.Error(), Percent: -1})
		n.logger.Error("fatal error, exiting", "err", err)
		n.registrar.Stop()
		if n.manager != nil {
			n.manager.Stop()
		}
		n.abandoned = true
		time.Sleep(fatalGrace) // let the event loops fail the waiting requests
		if errors.Is(err, flush.ErrFlushFailed) {
			return SyncFailure, err
		}
		return NetworkFailure, err
	case sig := <-stop:
		n.state.Store(&perf.Readiness{Code: "shutting_down", Reason: "shutting down", Percent: -1})
		n.logger.Info("stopping", "signal", sig.String())
		n.registrar.Stop() // first, so that producers turn to other brokers
		return stopWithin(shutdownLimit(n.live.Get()), func() (Failure, error) {
			stopHistory()
			return n.stopBroker()
		})
	case <-n.reopen:
		n.state.Store(&perf.Readiness{Code: "recovering", Reason: "reopening the store as a slave", Percent: 0})
		if n.manager != nil {
			n.registrar.stepDown(n.manager.ID())
		}
		withdraw()
		return stopWithin(shutdownLimit(n.live.Get()), func() (Failure, error) {
			stopHistory()
			return n.stopToReopen()
		})
	}
}

// stopToReopen stops the broker and closes its store, for a change of role. It returns errReopen,
// which makes runBrokers start a new broker, unless goroutines may still be using the store or
// closing it fails.
func (n *Node) stopToReopen() (Failure, error) {
	if !n.broker.StopForReplacement(reopenDrain) {
		return ShutdownFailure, errors.New("the broker did not stop for its change of role (see the log); start it again")
	}
	if err := n.store.Close(true); err != nil {
		return ShutdownFailure, fmt.Errorf("closing the store for a change of role: %w", err)
	}
	return NoFailure, errReopen
}

// resolveFile finds the file in which the broker saves changes of its configuration.
func (n *Node) resolveFile() error {
	given := n.options.Report.File
	if given == "" {
		return nil
	}
	path, err := filepath.EvalSymlinks(given)
	if errors.Is(err, os.ErrNotExist) {
		path = given // The file is missing, so the configuration was read from its .bak copy.
	} else if err != nil {
		return err
	}
	n.file, err = filepath.Abs(path)
	return err
}

// resolveAddr determines the advertised address. Records and message ids need it in numeric form.
func (n *Node) resolveAddr() error {
	// Derive the VIP port before a listenPort of 0 is replaced below. The VIP port is computed from
	// listenPort, and the neighbour of a randomly chosen free port may be taken.
	n.fastAddr, _ = n.cfg.FastAddr()
	if n.cfg.ListenPort == 0 {
		// The store needs the port now, but the listener opens only after recovery.
		port, err := sysio.ReservePort(n.cfg.BindAddress)
		if err != nil {
			return err
		}
		n.cfg.ListenPort = port
	}
	n.addr = n.cfg.Advertised.HostPort(n.cfg.ListenPort)
	resolved, err := net.ResolveTCPAddr("tcp", n.addr)
	if err != nil {
		// Fall back on the local address instead of failing. The advertised name may resolve only
		// for clients, or only once this pod is ready.
		local := n.cfg.LocalAddress(config.ThisMachine())
		n.logger.Warn("cannot resolve the advertised address; message ids will hold the local one", "local", local.Host, "err", err)
		if resolved, err = net.ResolveTCPAddr("tcp", local.HostPort(n.cfg.ListenPort)); err != nil {
			return err
		}
	}
	n.storeHost = resolved.AddrPort()
	return nil
}

// listenAddrs returns the addresses of the Remoting ports.
func (n *Node) listenAddrs() []string {
	addrs := []string{n.cfg.BrokerAddr()}
	if n.fastAddr != "" {
		addrs = append(addrs, n.fastAddr)
	}
	if nameserver, ok := n.cfg.NamesrvAddrToListen(); ok {
		addrs = append(addrs, nameserver)
	}
	if proxy, _ := n.cfg.ProxyAddrs(); proxy != "" {
		addrs = append(addrs, proxy)
	}
	return addrs
}

// checkDirs fails if an existing store directory is not writable. Otherwise the broker would start
// and then reject every send, or accept messages that it cannot dispatch.
func (n *Node) checkDirs() error {
	root := n.cfg.StorePathRootDir
	for _, dir := range append([]string{root, filepath.Join(root, "consumequeue"), filepath.Join(root, "config"),
		filepath.Join(root, "index"), filepath.Join(root, "namesrv")}, n.cfg.LogDirs()...) {
		if err := sysio.Writable(dir); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}

// open locks and recovers the store, and dispatches the log to its end.
func (n *Node) open() (Failure, error) {
	progress := func(p store.RecoveryProgress) {
		percent := 0
		if span := p.End - p.From; span > 0 {
			percent = int((p.At - p.From) * 100 / span)
		}
		n.state.Store(&perf.Readiness{Code: "recovering", Reason: "recovering the CommitLog", Percent: percent})
		n.logger.Info("recovering the CommitLog", "from", p.From, "at", p.At, "end", p.End, "records", p.Checked)
	}
	st, err := store.Open(store.Options{FS: n.machine.FS, Config: n.live.Get(), Logger: n.logger, KV: pebbledb.Open, Progress: progress,
		Now: n.machine.Now, IntN: n.machine.IntN})
	if err != nil {
		return StoreFailure, n.explainStore(err)
	}
	n.store = st
	recovered := st.Recovery()
	close := func(err error) (Failure, error) {
		// No request was served, so a store that was clean still is.
		_ = st.Close(recovered.Clean && recovered.RedispatchFrom >= recovered.End)
		return StoreFailure, n.explainStore(err)
	}
	if err := n.openNamesrv(); err != nil {
		return close(err)
	}
	if n.registrar == nil {
		n.registrar = n.newRegistration()
	}
	options := broker.Options{Config: n.live, ConfigFile: n.file, FS: n.machine.FS, Store: st, Logger: n.logger, Addr: n.addr,
		Ledgers:   n.ledgers(),
		StoreHost: n.storeHost, Registrar: n.registrar, Security: n.security, TLS: n.tls, Network: n.machine.Network,
		Objects: n.machine.Objects,
		Release: perf.Release(n.options.Version),
		Fatal:   func(err error) { n.fatalOnce.Do(func() { n.fatal <- err }) }}
	if n.namesrv != nil {
		options.Nameserver = n.namesrv
		options.Registrar = registrars{n.namesrv, n.registrar}
	}
	options.Gateway = n.gateway
	options.SyncTime = n.syncTime
	options.NameServers = n.nameServers
	options.ConsoleView = n.consoleView
	n.broker, err = broker.New(options)
	if err != nil {
		return close(err)
	}
	if n.gateway == nil {
		n.gateway = n.broker.Gateway()
	}
	n.registrar.broker.Store(n.broker)
	n.state.Store(&perf.Readiness{Code: "recovering", Reason: "dispatching the log to the queues", Percent: 99})
	if err := n.broker.Recover(recovered); err != nil {
		n.broker.AbortRecovery()
		return close(err)
	}
	n.controller.users.Store(n.broker.Access())
	n.logger.Info("log recovered", "clean", recovered.Clean, "records", recovered.Checked, "from", recovered.From, "end", recovered.End,
		"redispatched", n.broker.DispatchedRecords(), "redispatchedFrom", recovered.RedispatchFrom,
		"cutBytes", recovered.TruncatedBytes, "queues", recovered.Queues, "took", recovered.Took)
	return NoFailure, nil
}

// openNamesrv opens the embedded name server when the store is opened for the first time, since the
// store's lock also covers the name server's files. The name server stays when a change of role
// replaces the broker, so that the other brokers do not lose their routes.
func (n *Node) openNamesrv() (err error) {
	if _, on := n.cfg.NamesrvAddrToListen(); !on || n.namesrv != nil {
		return nil
	}
	kvPath := filepath.Join(n.cfg.StorePathRootDir, "namesrv", "kvConfig.json")
	n.namesrv, err = newNamesrv(n.machine.FS, kvPath, n.cfg.NamesrvListen, namesrv.Options{Ledgers: n.ledgers(), CutOff: n.isCutOff,
		Logger: n.logger, Vouches: n.controller.vouches, BeforeRoute: n.beforeRoute(), DirectAddr: n.directAddr(),
		Close: func(conn any, reason string) {
			n.withBroker(func(b *broker.Broker) { b.CloseConn(conn, reason) })
		},
	})
	if err == nil && n.manager != nil {
		n.beginWarmUp()
	}
	return err
}

// listen registers with the embedded name server before it opens the ports, so that the first
// client gets complete routes.
func (n *Node) listen() (Failure, error) {
	nameserver, _ := n.cfg.NamesrvAddrToListen()
	if n.manager == nil {
		n.registrar.registerEmbedded(n.cfg.BrokerId)
	}
	if err := n.join(n.registrar); err != nil {
		return PortFailure, err
	}
	n.broker.EnableGRPC(n.grpcEndpoint())
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if err := n.broker.Start(ctx, n.cfg.BrokerAddr(), n.fastAddr, nameserver); err != nil {
		return PortFailure, err
	}
	return NoFailure, nil
}

// stopBroker drains requests, syncs all state and records a clean shutdown.
func (n *Node) stopBroker() (Failure, error) {
	if n.namesrv != nil {
		n.namesrv.Stopping()
	}
	clean := n.broker.Stop(time.Duration(n.cfg.DrainMs) * time.Millisecond)
	if err := n.store.Close(clean); err != nil {
		return ShutdownFailure, fmt.Errorf("unclean shutdown: %w", err)
	}
	if !clean {
		return ShutdownFailure, errors.New("unclean shutdown (see the log); the next start recovers")
	}
	n.logger.Info("stopped")
	return NoFailure, nil
}

// explainStore adds a remedy to common file system errors.
func (n *Node) explainStore(err error) error {
	if errors.Is(err, os.ErrPermission) {
		root := n.cfg.StorePathRootDir
		remedy := fmt.Sprintf("chown -R %d %s", os.Getuid(), root)
		if _, err := os.Stat(root); err != nil {
			remedy = fmt.Sprintf("mkdir -p %s && %s", root, remedy)
		}
		// In Kubernetes, chown is no remedy, because no command can run in a pod that has stopped.
		if os.Getenv("KUBERNETES_SERVICE_HOST") != "" {
			remedy = fmt.Sprintf("set fsGroup: %d in the pod's securityContext", os.Getgid())
		}
		return fmt.Errorf("the store directory %s needs read, write and search permission for uid %d: %w; try: %s",
			root, os.Getuid(), err, remedy)
	}
	if errors.Is(err, syscall.ENOTDIR) {
		return fmt.Errorf("%w; move the file or restore the directory", err)
	}
	if errors.Is(err, syscall.EROFS) {
		return fmt.Errorf("the store directory %s is on a read-only file system: %w; choose another one with --store",
			n.cfg.StorePathRootDir, err)
	}
	return err
}
