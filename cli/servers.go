package cli

import (
	"errors"
	"fmt"
	"log/slog"
	"os"

	"github.com/spf13/cobra"

	"peregrine/cli/cmdline"
	"peregrine/cli/commands"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/node"
	"peregrine/perf"
)

// exitCodes has the exit code for each way in which a node can end.
var exitCodes = [...]int{
	node.NoFailure:       exit.OK,
	node.ConfigFailure:   exit.Usage,
	node.StoreFailure:    exit.Store,
	node.PortFailure:     exit.Port,
	node.SyncFailure:     exit.Sync,
	node.NetworkFailure:  exit.Network,
	node.ShutdownFailure: exit.NotClean,
}

// runNode gives the process to a node until a signal or a fatal error.
func runNode(cmd *cobra.Command, o node.Options) error {
	o.OwnsProcess = true
	o.Stdout = cmd.OutOrStdout()
	o.Log = cmd.ErrOrStderr()
	failure, err := node.New(o).Run()
	return exit.With(exitCodes[failure], err)
}

func serveCommand(version string) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "serve [flags] [key=value ...]",
		Short: "Run the broker and name server",
		Long: "Run the broker and name server.\n\n" +
			"A key=value argument overrides that key of broker.conf. Every flag can also be set in the\n" +
			"environment: --store as PEREGRINE_STORE, for example.",
		DisableFlagParsing: true, // cmdline.Load parses them, to merge them with environment and file
		RunE: func(cmd *cobra.Command, args []string) error {
			return serve(cmd, node.Broker, args, version, withDefaults(cmdline.Load, withImageHTTP))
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
		err = cfg.ResolveBindAddress()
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

// serve runs a broker or a proxy until a signal or a fatal error.
func serve(cmd *cobra.Command, kind node.Kind, args []string, version string, load loader) error {
	cfg, report, err := loadConfig(cmd, args, load)
	if cfg == nil {
		return err
	}
	if err := checkProvidedFiles(report, kind == node.Broker); err != nil {
		return exit.With(exit.Usage, err)
	}
	return runNode(cmd, node.Options{Kind: kind, Version: version, Config: cfg, Report: report})
}

func proxyCommand(version string) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "proxy -n NAMESRV [flags] [key=value ...]",
		Short: "Run only a proxy, which gives clients one address for a whole cluster",
		Long: "Run only a proxy, which gives clients one address for a whole cluster and stores no messages.\n\nIt passes each gRPC " +
			"request to the master of the broker that it is for, and with remotingListenPort\neach Remoting request too. The brokers " +
			"must be peregrine; they check users and permissions.\n" +
			"It reads the keys of serve that concern ports, connections, TLS and credentials.",
		DisableFlagParsing: true, // as for serve
	}
	cmd.Flags().SortFlags = false
	cmd.Flags().AddFlagSet(cmdline.ProxyFlags())
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return serve(cmd, node.Proxy, args, version, withDefaults(cmdline.LoadProxy, withImageHTTP))
	}
	return cmd
}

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
	flags.StringP("namesrv", "n", "", "ignored; accepted because scripts pass a `LIST` of name servers to mqnamesrv, which ignores it too")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		cfg, settings, report, err := loadNamesrv(cmd, *file, args)
		if err != nil {
			return exit.With(exit.Usage, err)
		}
		if *printOnly {
			return exit.With(printNamesrv(cmd, cfg, report, settings))
		}
		if err := config.NamesrvFile.CheckUnread(*file, config.Provided()); err != nil {
			return exit.With(exit.Usage, err)
		}
		return runNode(cmd, node.Options{Kind: node.NameServer, Version: version, Config: cfg, Report: report, NamesrvSettings: settings})
	}
	return cmd
}

// loadNamesrv is config.LoadNamesrv for a command line. The flags override the key=value arguments,
// and the forced settings override both. It also resolves the address to listen on.
func loadNamesrv(
	cmd *cobra.Command, file string, args []string, forced ...string,
) (*config.Config, map[string]string, config.Report, error) {
	for flag, key := range map[string]string{"port": "listenPort", "bind": "bindAddress", "http": "peregrine.http"} {
		if cmd.Flags().Changed(flag) {
			args = append(args, key+"="+cmd.Flag(flag).Value.String())
		}
	}
	cfg, settings, report, err := config.LoadNamesrv(file, append(args, forced...), os.ReadFile)
	if err == nil {
		err = cfg.ResolveBindAddress()
	}
	return cfg, settings, report, err
}

// printNamesrv prints the configuration that a name server would use, including the settings that
// mqadmin has saved, and returns the exit code. It writes no file.
func printNamesrv(cmd *cobra.Command, cfg *config.Config, report config.Report, settings map[string]string) (int, error) {
	log := perf.NewLog(cmd.ErrOrStderr(), slog.LevelWarn)
	defer log.Close()
	for _, line := range report.Lines() {
		log.Warn(line)
	}
	effective, err := node.NamesrvConfig(cfg, settings, log.Logger)
	if err != nil {
		return exit.Store, err
	}
	if err := cfg.WriteNamesrv(cmd.OutOrStdout(), effective); err != nil {
		return exit.Failed, err
	}
	return exit.OK, nil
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
		// A controller listens on the port of its entry in controllerDLegerPeers, and not on
		// listenPort.
		cfg, unused, report, err := loadNamesrv(cmd, *file, args, "enableControllerInNamesrv=true", "listenPort=0")
		if err != nil {
			return exit.With(exit.Usage, err)
		}
		if *printOnly {
			return cfg.WriteNamesrv(cmd.OutOrStdout(), nil)
		}
		if err := config.ControllerFile.CheckUnread(*file, config.Provided()); err != nil {
			return exit.With(exit.Usage, err)
		}
		return runNode(cmd, node.Options{Kind: node.Controller, Version: version, Config: cfg, Report: report, NamesrvSettings: unused})
	}
	return cmd
}
