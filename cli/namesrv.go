package cli

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"peregrine/broker/cluster"
	"peregrine/broker/frontend"
	"peregrine/broker/gateway"
	"peregrine/broker/remoting"
	"peregrine/broker/statefile"
	"peregrine/cli/cmdline"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/namesrv"
	"peregrine/perf"
)

func namesrvCommand(version string) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "namesrv [flags] [key=value ...]",
		Short: "Run only the name server",
		Long: "Run only the name server, for peregrine and Apache RocketMQ brokers.\n\n" +
			"The keys are those of Apache's name server. The KV table is kept in kvConfigPath, by default\n~/namesrv/kvConfig.json.",
	}
	flags := cmd.Flags()
	flags.SortFlags = false
	flags.SetNormalizeFunc(cmdline.Flags().GetNormalizeFunc())
	file := flags.StringP("config", "c", "", "read this Apache RocketMQ name server properties `FILE`")
	flags.String("port", "9876", "serve clients and brokers on `PORT`")
	flags.String("bind", "0.0.0.0", "listen on this `IP`")
	flags.String("http", config.NamesrvHTTP, "serve metrics and health on `ADDR`: HOST:PORT, PORT or off")
	printOnly := flags.BoolP("print-config", "p", false, "print the configuration and exit")
	flags.StringP("namesrv", "n", "", "accepted for scripts written for mqnamesrv, which does not use the `LIST` either")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		for flag, key := range map[string]string{"port": "listenPort", "bind": "bindAddress", "http": "peregrine.http"} {
			if flags.Changed(flag) {
				args = append(args, key+"="+flags.Lookup(flag).Value.String())
			}
		}
		cfg, settings, report, err := config.LoadNamesrv(*file, args, os.ReadFile)
		if err == nil {
			err = resolveBindAddress(cfg)
		}
		if err != nil {
			return exit.With(exit.Usage, err)
		}
		if *printOnly {
			return exit.With(printNamesrv(cmd, cfg, report, settings))
		}
		return exit.With(runNamesrv(cmd, version, cfg, report, settings))
	}
	return cmd
}

// takeKVPath removes kvConfigPath from settings and returns it or its default.
func takeKVPath(settings map[string]string) string {
	defer delete(settings, "kvConfigPath")
	return cmp.Or(settings["kvConfigPath"], filepath.Join(config.Getenv("HOME"), "namesrv", "kvConfig.json"))
}

// printNamesrv prints the configuration that runNamesrv would use, including the settings that
// mqadmin has saved, and returns the exit code. It writes no file.
func printNamesrv(cmd *cobra.Command, cfg *config.Config, report config.Report, settings map[string]string) (int, error) {
	log := perf.NewLog(cmd.ErrOrStderr(), slog.LevelWarn)
	defer log.Close()
	for _, line := range report.Lines() {
		log.Warn(line)
	}
	names, err := newNamesrv(sysio.OS{}, takeKVPath(settings), fmt.Sprint(cfg.ListenPort),
		namesrv.Options{Initial: settings, Logger: log.Logger})
	if err != nil {
		return exit.Store, err
	}
	if err := cfg.WriteNamesrv(cmd.OutOrStdout(), names.Config()); err != nil {
		return exit.Failed, err
	}
	return exit.OK, nil
}

// runNamesrv serves until a signal or a fatal error and returns the exit code.
func runNamesrv(cmd *cobra.Command, version string, cfg *config.Config, report config.Report, settings map[string]string) (int, error) {
	p := startProcess(cmd.ErrOrStderr(), version, cfg, report)
	defer p.log.Close()
	if err := p.loadSecurity(); err != nil {
		return exit.Usage, err
	}
	kvPath := takeKVPath(settings)
	if err := checkStatePath("kvConfigPath", kvPath, config.Volumes(), "namesrv"); err != nil {
		return exit.Store, err
	}
	var server *remoting.Server // set before any broker can register, and so before Close is called
	names, err := newNamesrv(sysio.OS{}, kvPath, fmt.Sprint(cfg.ListenPort), namesrv.Options{
		Initial: settings, Logger: p.logger, Vouches: p.controller.vouches, Ledgers: p.ledgers(),
		Close: func(conn any, reason string) { server.CloseConn(conn, reason) },
	})
	if err != nil {
		return exit.Store, err
	}
	s, code, err := p.startStandalone()
	if err != nil {
		return code, err
	}
	defer s.stop()

	ports := gateway.New(gateway.Options{Config: cfg, Cluster: cluster.New(nil, p.security), TLS: p.tls, Security: p.security,
		Ledgers: p.ledgers(), Logger: p.logger, OnError: s.fail})
	if err := ports.Prepare(gateway.Ports{Namesrv: cfg.BrokerAddr()}); err != nil {
		return exit.Usage, err
	}
	front := frontend.New(frontend.Options{Config: config.NewLive(cfg, nil), Net: ports.Net(), Logger: p.logger})
	server = remoting.NewNameserver(front, names, s.access, p.logger)
	front.Start()
	defer front.Stop()
	ports.Attach(&gateway.Broker{Front: front, Access: s.access})
	if err := ports.Start(s.ctx); err != nil {
		return exit.Port, err
	}
	defer ports.Stop(time.Duration(cfg.DrainMs) * time.Millisecond)
	defer names.Stopping()
	scanner := loop.NewGroup(s.ctx)
	scanner.Go(names.Run)
	defer scanner.Stop()

	metrics := perf.NewRegistry()
	registerNamesrv(metrics, names.Counts)
	return s.serve(cmd.OutOrStdout(), standaloneServer{
		name:      "name server",
		addr:      ports.NamesrvAddr(),
		bootLog:   "namesrv.log",
		bootLine:  bootLine("Name Server") + ", address " + cfg.BrokerAddr(),
		logAttrs:  []any{"kvConfigPath", kvPath},
		metrics:   metrics,
		live:      front.Stuck,
		ready:     front.Stuck,
		notReady:  "stuck",
		fatalCode: exit.Network,
	})
}

// newNamesrv completes o and opens a name server whose files are kvPath and one beside it.
func newNamesrv(fs sysio.FS, kvPath, listen string, o namesrv.Options) (*namesrv.Server, error) {
	settingsPath := filepath.Join(filepath.Dir(kvPath), "namesrv.properties")
	o.KV = newStateFile(fs, kvPath, o.Logger)
	o.Settings = newStateFile(fs, settingsPath, o.Logger)
	o.Facts = map[string]string{"kvConfigPath": kvPath, "configStorePath": settingsPath, "listenPort": listen}
	o.Now = message.SteadyNow
	return namesrv.New(o)
}

// stateFile adapts statefile.File for the name server.
type stateFile struct {
	fs   sysio.FS
	dir  string // created by the first save, so that a name server can run on a read-only disk
	file *statefile.File
}

func newStateFile(fs sysio.FS, path string, logger *slog.Logger) *stateFile {
	return &stateFile{fs: fs, dir: filepath.Dir(path), file: statefile.New(fs, path, logger)}
}

func (f *stateFile) Load(valid func([]byte) error) (used []byte, err error) {
	_, err = f.file.Load(func(data []byte) error {
		if err := valid(data); err != nil {
			return err
		}
		used = data
		return nil
	})
	return used, err
}

func (f *stateFile) Save(data []byte) error {
	if err := errors.Join(f.fs.MkdirAll(f.dir, sysio.DirMode), f.fs.SyncDir(filepath.Dir(f.dir))); err != nil {
		return err
	}
	return f.file.Replace(data)
}
