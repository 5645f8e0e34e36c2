package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"peregrine/broker/acl"
	"peregrine/broker/frontend"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/sysio"
	"peregrine/perf"
)

// process is what the commands serve, proxy, namesrv and controller have in common.
type process struct {
	version string
	isProxy bool
	cfg     *config.Config // the configuration at startup
	origins map[string]config.Origin
	log     *perf.Log
	logger  *slog.Logger

	secured    // set by loadSecurity
	controller embeddedController
	memory     *budget.Ledgers
}

// ledgers returns those that the name server, the ports and each broker of the process share.
func (p *process) ledgers() *budget.Ledgers {
	if p.memory == nil {
		p.memory = frontend.Limits{}.NewLedgers(p.cfg)
	}
	return p.memory
}

// startProcess prepares the process to run a server, and logs the warnings about its configuration.
// The caller must close the log.
func startProcess(stderr io.Writer, version string, cfg *config.Config, report config.Report) *process {
	signal.Ignore(syscall.SIGHUP, syscall.SIGPIPE) // outlive the terminal and the log reader
	p := newProcess(stderr, version, cfg, report)
	if _, err := sysio.RaiseNoFile(); err != nil {
		p.logger.Warn("cannot raise the open file limit", "err", err)
	}
	budget.LimitHeap()
	return p
}

// newProcess is the part of startProcess that leaves signals and limits alone.
func newProcess(stderr io.Writer, version string, cfg *config.Config, report config.Report) *process {
	level := slog.LevelInfo
	if cfg.LogDebug {
		level = slog.LevelDebug
	}
	log := perf.NewLog(stderr, level)
	for _, line := range report.Lines() {
		log.Warn(line)
	}
	return &process{version: version, cfg: cfg, origins: report.Origins, log: log, logger: log.Logger}
}

// explicit reports whether key was set rather than defaulted.
func (p *process) explicit(key string) bool {
	_, set := p.origins[key]
	return set
}

// registerProcess registers the metrics that every process has.
func (p *process) registerProcess(r *perf.Registry) {
	p.registerTLS(r)
	p.controller.register(r)
}

// stopSignals returns the signals that request a clean shutdown.
func stopSignals() <-chan os.Signal {
	signals := make(chan os.Signal, 2) // the second one ends the grace period
	signal.Notify(signals, syscall.SIGTERM, syscall.SIGINT)
	return signals
}

// standalone is a process without a broker: a proxy, a name server or a controller.
type standalone struct {
	*process
	access  *acl.Table      // nil without access control
	ctx     context.Context // ends with a fatal error, which is its cause
	fail    context.CancelCauseFunc
	signals <-chan os.Signal
	stopDNS func()
}

// startStandalone starts the access control and, if it is enabled, the controller. After an error
// it returns the exit code, and otherwise the caller must call stop.
func (p *process) startStandalone() (_ *standalone, code int, err error) {
	if p.cfg.EnableControllerInNamesrv {
		usual := []string{"DledgerController", "DLedgerController", "jRaftController"}
		if err := checkStatePath("controllerStorePath", p.cfg.ControllerDir(), config.Volumes(), usual...); err != nil {
			return nil, exit.Store, err
		}
	}
	s := &standalone{process: p}
	s.access, err = p.startAccess()
	if err != nil {
		return nil, exit.Usage, err
	}
	s.ctx, s.fail = context.WithCancelCause(context.Background())
	s.signals = stopSignals()
	s.stopDNS = p.security.Peers.FollowDNS(p.logger)
	p.controller.users.Store(s.access)

	// Without a broker, the descriptors for its files are free for the controller.
	connections := min(max(budget.Files().MappedLog, 32), standaloneControllerConnections)
	if code, err := p.controller.start(p.cfg, p.secured, connections, p.logger, s.fail); err != nil {
		s.stop()
		return nil, code, err
	}
	return s, exit.OK, nil
}

func (s *standalone) stop() {
	s.controller.stop()
	s.fail(nil)
	s.access.Stop()
	s.stopDNS()
}

// standaloneServer describes the running server of a standalone process.
type standaloneServer struct {
	name, addr string // for the ready line
	bootLine   string // for printBootLine
	bootLog    string // the name of Apache's log file with that line
	logAttrs   []any  // for the log line "started"
	metrics    *perf.Registry
	live       func() error
	ready      func() error
	notReady   string // the code that /readyz reports if ready fails
	leave      func() // if set, runs after a signal, while the HTTP port is still open
	fatalCode  int    // the exit code after a fatal error
}

func (server standaloneServer) readiness() perf.Readiness {
	if err := server.ready(); err != nil {
		return perf.Readiness{Code: server.notReady, Reason: err.Error(), Percent: -1}
	}
	return perf.Readiness{Ready: true, Percent: 100}
}

// serve opens the HTTP port, prints the ready line and waits for a signal or a fatal error. It
// returns the exit code.
func (s *standalone) serve(stdout io.Writer, server standaloneServer) (int, error) {
	s.registerProcess(server.metrics)
	web, err := s.startHTTP(endpoints{metrics: server.metrics, live: server.live, ready: server.readiness, tls: s.tls,
		users: fixedUsers(s.access)})
	if err != nil {
		return exit.Port, err
	}
	defer closeWeb(web)

	s.logger.Info("started", append([]any{"version", s.version}, server.logAttrs...)...)
	fmt.Fprintf(stdout, "ready: %s listens on %s, http on %s\n", server.name, server.addr, cmp.Or(web.Addr(), perf.Off))
	s.printBootLine(stdout, server.bootLog, server.bootLine)
	select {
	case <-s.ctx.Done():
		return server.fatalCode, context.Cause(s.ctx)
	case sig := <-s.signals:
		s.logger.Info("stopping", "signal", sig.String())
		if server.leave != nil {
			server.leave()
		}
		return exit.OK, nil
	}
}
