// Package cmdline parses the flags of serve, which proxy, doctor, dump and restore share. It is
// separate from package config so that a program that embeds the broker links no flag parser.
package cmdline

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"peregrine/internal/config"
)

// ErrHelp is returned by Load for -h and --help.
var ErrHelp = pflag.ErrHelp

// Flags returns a new set of the flags that Load accepts.
func Flags() *pflag.FlagSet {
	flags := pflag.NewFlagSet("serve", pflag.ContinueOnError)
	flags.SetOutput(io.Discard)
	flags.Usage = func() {}
	flags.SortFlags = false
	flags.SetNormalizeFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
		for _, spec := range config.FlagSpecs {
			if name == spec.ApacheName && name != "" {
				name = spec.Name
			}
		}
		return pflag.NormalizedName(name)
	})
	for _, spec := range config.FlagSpecs {
		if !strings.Contains(spec.Usage, "`") {
			flags.BoolP(spec.Name, spec.Short, false, spec.Usage)
		} else {
			flags.StringP(spec.Name, spec.Short, "", spec.Usage)
		}
	}
	return flags
}

// ProxyFlags returns the flags of LoadProxy, for its help.
func ProxyFlags() *pflag.FlagSet {
	flags := Flags()
	for _, name := range []string{"store", "port", "enable-proxy", "print-important"} {
		flags.Lookup(name).Hidden = true
	}
	flags.Lookup("namesrv").Usage = "find the brokers through the name servers in `LIST`, separated by ;"
	flags.Lookup("http").Usage = "serve metrics and health on `ADDR`: HOST:PORT, PORT or off (default " + config.ProxyHTTP + ")"
	return flags
}

// proxyArguments rewrites the proxy's option -pc, which would otherwise be read as -p -c.
func proxyArguments(args []string) []string {
	args = slices.Clone(args)
	if i := slices.Index(args, "-pc"); i >= 0 {
		args[i] = "--proxy-config"
	}
	return args
}

// Load is config.Arguments.Load for the arguments after "serve".
func Load(args []string, env func(string) string, readFile func(string) ([]byte, error)) (*config.Config, config.Report, error) {
	parsed, err := parse(Flags(), args)
	if err != nil {
		return nil, config.Report{}, err
	}
	return parsed.Load(env, readFile)
}

// LoadProxy is config.Arguments.LoadProxy for the arguments after "proxy".
func LoadProxy(args []string, env func(string) string, readFile func(string) ([]byte, error)) (*config.Config, config.Report, error) {
	parsed, err := parse(Flags(), args)
	if err != nil {
		return nil, config.Report{}, err
	}
	return parsed.LoadProxy(env, readFile)
}

// RestoreFlags returns the flags of LoadRestore.
func RestoreFlags() *pflag.FlagSet {
	flags := Flags()
	flags.String("from", "", "restore the backup that \"peregrine backup\" has written to this `DIRECTORY`")
	return flags
}

// LoadRestore is Load for the arguments after "restore". It also returns the value of --from.
func LoadRestore(args []string, env func(string) string, readFile func(string) ([]byte, error)) (_ *config.Config, from string, _ error) {
	parsed, err := parse(RestoreFlags(), args)
	if err != nil {
		return nil, "", err
	}
	from, isGiven := parsed.Flags["from"]
	if isGiven && from == "" {
		// A script's variable may be unset, and a restore from the tier would take the tier over.
		return nil, "", errors.New("--from is empty; pass the directory of a backup")
	}
	delete(parsed.Flags, "from")
	cfg, _, err := parsed.Load(env, readFile)
	return cfg, from, err
}

func parse(flags *pflag.FlagSet, args []string) (config.Arguments, error) {
	err := flags.Parse(proxyArguments(args))
	if errors.Is(err, ErrHelp) {
		return config.Arguments{}, ErrHelp
	}
	if err != nil {
		return config.Arguments{}, fmt.Errorf("%w; see peregrine serve --help", err)
	}
	parsed := config.Arguments{Flags: map[string]string{}, Settings: flags.Args()}
	flags.Visit(func(f *pflag.Flag) { parsed.Flags[f.Name] = f.Value.String() })
	return parsed, nil
}
