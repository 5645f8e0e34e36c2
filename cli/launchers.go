package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/cli/cmdline"
	"peregrine/cli/commands"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/node"
)

const (
	// apacheProxyPort is the default of ProxyConfig.remotingListenPort.
	apacheProxyPort = 8080
	// imageHTTP is the default HTTP address of serve and proxy in the image, where a published port
	// does not reach loopback.
	imageHTTP = "0.0.0.0:10920"
)

// launcher returns the command behind one of the scripts in deploy/rocketmq, or nil.
func launcher(name, version string) (cmd *cobra.Command) {
	switch name {
	case "mqnamesrv":
		cmd = namesrvCommand(version)
	case "mqcontroller":
		cmd = controllerCommand(version)
		// Here the command is the root. Without this line, cobra would take a setting such as
		// key=value for the name of an unknown subcommand.
		cmd.Args = cobra.ArbitraryArgs
	case "mqbroker", "mqproxy":
		cmd = &cobra.Command{Short: "Run in place of Apache RocketMQ's " + name, DisableFlagParsing: true}
		cmd.Flags().AddFlagSet(launcherFlags())
		cmd.RunE = func(cmd *cobra.Command, args []string) error { return launch(cmd, args, version) }
	case "mqshutdown":
		return shutdownCommand()
	case "mqadmin":
		return commands.Mqadmin()
	case "tools.sh":
		return commands.Tools()
	default:
		return nil
	}
	cmd.Use = name + " [flags] [key=value ...]"
	return cmd
}

func runLauncher(cmd *cobra.Command, args []string, stdout, stderr io.Writer) int {
	if !config.InImage() {
		_ = os.Setenv(config.LayoutEnv, config.LayoutArchive) // fails only for an invalid name
	}
	cmd.CompletionOptions.DisableDefaultCmd = true
	return exit.Run(cmd, commands.MqadminArguments(args), stdout, stderr)
}

// launcherFlags returns the flags of serve and those that only ProxyStartup has.
func launcherFlags() *pflag.FlagSet {
	flags := cmdline.Flags()
	flags.Lookup("store").Usage = "keep the data in `DIR` (default ~/store)"
	flags.Lookup("enable-proxy").Usage = "also open the proxy's ports, 8081 and 8080"
	flags.String("proxyMode", "", "the `MODE` of mqproxy: cluster runs only the proxy, and local runs a broker too; also -pm")
	flags.String("brokerConfigPath", "", "the broker.conf `FILE` of the local mode; also -bc")
	return flags
}

// twoLetterFlags are the options of ProxyStartup that pflag would read as two options.
var twoLetterFlags = map[string]string{"-pc": "--proxy-config", "-pm": "--proxyMode", "-bc": "--brokerConfigPath"}

// launchOptions is the command line of mqbroker or mqproxy.
type launchOptions struct {
	flags *pflag.FlagSet
	args  []string // without the flags that serve lacks
}

func (o launchOptions) get(name string) string { return o.flags.Lookup(name).Value.String() }

func parseLaunchOptions(args []string) (launchOptions, error) {
	args = slices.Clone(args)
	for i, arg := range args {
		name, _, _ := strings.Cut(arg, "=")
		if long, ok := twoLetterFlags[name]; ok {
			args[i] = long + arg[len(name):]
		}
	}
	o := launchOptions{flags: launcherFlags()}
	if err := o.flags.Parse(args); err != nil {
		return o, err
	}
	shared := cmdline.Flags()
	o.flags.Visit(func(f *pflag.Flag) {
		if shared.Lookup(f.Name) != nil {
			o.args = append(o.args, "--"+f.Name+"="+f.Value.String())
		}
	})
	o.args = append(o.args, o.flags.Args()...)
	return o, nil
}

// proxyStartup is the part of rmq-proxy.json that decides what ProxyStartup starts.
type proxyStartup struct{ ProxyMode, BrokerConfigPath, NamesrvAddr string }

// readProxyStartup ignores errors, because cmdline.Load reads the file again and reports them.
func readProxyStartup(path string) (file proxyStartup) {
	conf := filepath.Join(cmp.Or(config.Getenv("RMQ_PROXY_HOME"), config.Getenv("ROCKETMQ_HOME")), "conf")
	if _, err := os.Stat(filepath.Join(conf, "broker.conf")); err == nil {
		file.BrokerConfigPath = filepath.Join(conf, "broker.conf")
	}
	data, _ := os.ReadFile(cmp.Or(path, config.Getenv("PEREGRINE_PROXY_CONFIG"), filepath.Join(conf, "rmq-proxy.json")))
	_ = config.UnmarshalProxyFile(data, &file)
	return file
}

// launch runs a broker, a proxy or both. In Apache, "mqbroker --enable-proxy" is another spelling
// of "mqproxy -pm local".
func launch(cmd *cobra.Command, args []string, version string) error {
	o, err := parseLaunchOptions(args)
	if err != nil {
		return err // cobra prints the help for pflag.ErrHelp
	}
	mode := o.get("proxyMode")
	if o.get("enable-proxy") == "true" {
		mode = cmp.Or(mode, "local")
	} else if cmd.Name() == "mqbroker" {
		if mode != "" || o.flags.Changed("brokerConfigPath") {
			return errors.New("-pm and -bc need --enable-proxy")
		}
		return serve(cmd, node.Broker, o.args, version, withDefaults(cmdline.Load, withoutNamesrv, withoutGRPC, withoutHTTP))
	}
	file := readProxyStartup(o.get("proxy-config"))
	mode = cmp.Or(mode, file.ProxyMode, "cluster")
	switch strings.ToLower(mode) {
	case "cluster":
		return serve(cmd, node.Proxy, o.args, version, withDefaults(cmdline.LoadProxy, withoutHTTP, withProxyPort))
	case "local":
		// The implied flags come before the user's own flags, so that the user's flags override
		// them.
		conf := cmp.Or(o.get("brokerConfigPath"), config.Getenv("PEREGRINE_CONFIG"), file.BrokerConfigPath)
		implied := []string{"--enable-proxy", "--config=" + conf}
		if file.NamesrvAddr != "" {
			implied = append(implied, "--namesrv="+file.NamesrvAddr)
		}
		args := append(implied, o.args...)
		return serve(cmd, node.Broker, args, version, withDefaults(loadLocalMode, withoutNamesrv, withoutHTTP, withProxyPort))
	}
	return fmt.Errorf("invalid proxy mode %q: expected cluster or local", mode)
}

// loadLocalMode is cmdline.Load without the remarks that the keys of proxyStartup have no effect.
func loadLocalMode(args []string, getenv func(string) string, read func(string) ([]byte, error)) (*config.Config, config.Report, error) {
	cfg, report, err := cmdline.Load(args, getenv, read)
	applied := func(r config.Remark) bool {
		inJSON := r.Origin.Rank == config.FromFile && r.Origin.Name != report.File
		return inJSON && slices.Contains([]string{"proxyMode", "brokerConfigPath", "namesrvAddr"}, r.Key)
	}
	report.Warnings = slices.DeleteFunc(report.Warnings, applied)
	report.NotApplicable = slices.DeleteFunc(report.NotApplicable, applied)
	return cfg, report, err
}

// otherDefault replaces the default of a key.
type otherDefault struct {
	key string
	set func(*config.Config)
}

// A launcher opens the ports of Apache's process. Otherwise mqbroker could take a port from an
// mqnamesrv, an mqproxy or a second broker that starts beside it.
var (
	withoutNamesrv = otherDefault{"peregrine.namesrvListen", func(c *config.Config) { c.NamesrvListen = config.Off }}
	withoutGRPC    = otherDefault{"peregrine.grpcListen", func(c *config.Config) { c.GRPCListen = config.Off }}
	withoutHTTP    = otherDefault{"peregrine.http", func(c *config.Config) { c.HTTP = config.Off }}
	withProxyPort  = otherDefault{"remotingListenPort", func(c *config.Config) { c.RemotingListenPort = apacheProxyPort }}
)

var withImageHTTP = otherDefault{"peregrine.http", func(c *config.Config) {
	switch {
	case config.InImage() && c.Dev:
		_, port, _ := net.SplitHostPort(imageHTTP)
		c.HTTP = net.JoinHostPort(c.BindAddress, port)
	case config.InImage():
		c.HTTP = imageHTTP
	}
}}

// withDefaults returns a loader that applies the defaults to the keys that the user has not set.
func withDefaults(load loader, defaults ...otherDefault) loader {
	return func(args []string, getenv func(string) string, readFile func(string) ([]byte, error)) (*config.Config, config.Report, error) {
		cfg, report, err := load(args, getenv, readFile)
		if err != nil {
			return nil, report, err
		}
		for _, d := range defaults {
			if _, set := report.Origins[d.key]; !set {
				d.set(cfg)
			}
		}
		return cfg, report, nil
	}
}
