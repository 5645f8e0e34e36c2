package cli

import (
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"os"
	"slices"
	"sync/atomic"

	"github.com/spf13/cobra"

	"peregrine/broker/acl"
	"peregrine/cli/cmdline"
	"peregrine/cli/commands"
	"peregrine/controller"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/sysio"
	"peregrine/perf"
	"peregrine/wire"
)

// standaloneControllerConnections bounds the connections of a controller without a broker.
const standaloneControllerConnections = 4096

// embeddedController is the controller of a process, which has none unless
// enableControllerInNamesrv is set.
type embeddedController struct {
	running atomic.Pointer[controller.Controller]
	users   atomic.Pointer[acl.Table] // of the latest broker, which may have stopped
	storage *controller.Storage       // Machine.Controller
}

// start starts the controller if it is enabled. The caller must call stop.
func (e *embeddedController) start(cfg *config.Config, s secured, connections int, logger *slog.Logger, fatal func(error)) (int, error) {
	addr, on := cfg.ControllerAddrToListen()
	if !on {
		return exit.OK, nil
	}
	listener, err := sysio.Listen(s.security.Network, addr)
	if err != nil {
		return exit.Port, fmt.Errorf("cannot open the controller's port: %w; change controllerDLegerPeers", err)
	}
	options := controller.Options{Config: cfg, Listener: listener, TLS: s.tls.WithPeers(s.security.Peers, logger), Security: s.security,
		MaxConnections: connections, Logger: logger, Fatal: fatal, Storage: e.storage}
	if cfg.Authenticates() {
		options.Authorize = e.authorize
	}
	c, err := controller.Start(options)
	if err != nil {
		return exit.Store, err
	}
	e.running.Store(c)
	logger.Info("controller started", "id", cfg.ControllerDLegerSelfId, "addr", c.Addr(), "dir", cfg.ControllerDir())
	return exit.OK, nil
}

func (e *embeddedController) stop() {
	if c := e.running.Swap(nil); c != nil {
		c.Stop()
	}
}

// authorize is a controller.Authorizer.
func (e *embeddedController) authorize(request *wire.Command, from netip.AddrPort, isChange bool) (func(wire.ResponseCode), *wire.Error) {
	users := e.users.Load()
	if users == nil {
		return nil, wire.NewError(wire.ResponseServiceNotAvailable, "the users are not loaded yet")
	}
	call, denial := users.Controller(request, from, isChange)
	return func(code wire.ResponseCode) { call.Audit(request, code) }, denial
}

// vouches is namesrv.Options.Vouches.
func (e *embeddedController) vouches(broker, addr string, epoch int64) (isMaster, known bool) {
	if c := e.running.Load(); c != nil {
		return c.Vouches(broker, addr, epoch)
	}
	return false, false
}

// register registers the controller's metrics, which have no series unless it runs.
func (e *embeddedController) register(r *perf.Registry) {
	status := perf.RegisterFields(r, func(add func(string, *controller.Status)) {
		if c := e.running.Load(); c != nil {
			add("", new(c.Status()))
		}
	})
	status.Computed("controller_has_leader", "1 if this controller knows a leader; without one there is no failover",
		func(s *controller.Status) float64 { return oneIf(s.LeaderID != "") })
}

func oneIf(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// startController runs the broker's controller, which does not depend on broker or store.
func (s *service) startController() (int, error) {
	return s.controller.start(s.cfg, s.secured, max(budget.Files().Other/2, 32), s.logger,
		func(err error) { s.fatalOnce.Do(func() { s.fatal <- err }) })
}

func controllerCommand(version string) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "controller [flags] [key=value ...]",
		Short: "Run only a controller, or manage running ones",
		Long: "Run only a controller, which elects the masters of peregrine and Apache RocketMQ brokers.\n\n" +
			"The keys are those of Apache's controller. The state is kept in controllerStorePath, by default\n~/DledgerController.",
	}
	cmd.AddCommand(commands.ControllerCommands()...)
	flags := cmd.Flags()
	flags.SortFlags = false
	flags.SetNormalizeFunc(cmdline.Flags().GetNormalizeFunc())
	file := flags.StringP("config", "c", "", "read this Apache RocketMQ controller properties `FILE`")
	flags.String("bind", "0.0.0.0", "listen on this `IP`")
	flags.String("http", config.NamesrvHTTP, "serve metrics and health on `ADDR`: HOST:PORT, PORT or off")
	printOnly := flags.BoolP("print-config", "p", false, "print the configuration and exit")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		for flag, key := range map[string]string{"bind": "bindAddress", "http": "peregrine.http"} {
			if flags.Changed(flag) {
				args = append(args, key+"="+flags.Lookup(flag).Value.String())
			}
		}
		// The port is that of controllerDLegerPeers.
		cfg, unused, report, err := config.LoadNamesrv(*file, append(args, "enableControllerInNamesrv=true", "listenPort=0"), os.ReadFile)
		if err == nil {
			err = resolveBindAddress(cfg)
		}
		if err != nil {
			return exit.With(exit.Usage, err)
		}
		if *printOnly {
			return cfg.WriteNamesrv(cmd.OutOrStdout(), nil)
		}
		return exit.With(runController(cmd, version, cfg, report, slices.Sorted(maps.Keys(unused))))
	}
	return cmd
}

// runController serves until a signal or a fatal error and returns the exit code.
func runController(cmd *cobra.Command, version string, cfg *config.Config, report config.Report, unused []string) (int, error) {
	p := startProcess(cmd.ErrOrStderr(), version, cfg, report)
	defer p.log.Close()
	if len(unused) > 0 {
		p.logger.Warn("controller settings have no effect", "keys", unused)
	}
	if err := p.loadSecurity(); err != nil {
		return exit.Usage, err
	}
	s, code, err := p.startStandalone()
	if err != nil {
		return code, err
	}
	defer s.stop()

	c := p.controller.running.Load()
	return s.serve(cmd.OutOrStdout(), standaloneServer{
		name:      "controller",
		addr:      fmt.Sprint(c.Addr()),
		bootLog:   "controller.log",
		bootLine:  bootLine("Controller Server"),
		metrics:   perf.NewRegistry(),
		live:      s.ctx.Err,
		ready:     c.Err,
		notReady:  "no_leader",
		fatalCode: exit.Store,
	})
}
