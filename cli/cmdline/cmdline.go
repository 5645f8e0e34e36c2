// Package cmdline parses the flags of serve, which proxy, doctor, dump and restore share. It is
// separate from package config so that a program that embeds the broker links no flag parser.
package cmdline

import (
	"errors"
	"fmt"
	"io"
	"maps"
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
	parsed, err := parse(Flags(), args, "serve")
	if err != nil {
		return nil, config.Report{}, err
	}
	return parsed.Load(env, readFile)
}

// LoadProxy is config.Arguments.LoadProxy for the arguments after "proxy".
func LoadProxy(args []string, env func(string) string, readFile func(string) ([]byte, error)) (*config.Config, config.Report, error) {
	parsed, err := parse(Flags(), args, "serve")
	if err != nil {
		return nil, config.Report{}, err
	}
	return parsed.LoadProxy(env, readFile)
}

// Restore has the flags that only "restore" has.
type Restore struct {
	From, Until                 string
	SkipsDamaged, AcceptsWeaker bool
}

// Flags returns the flags that set r.
func (r *Restore) Flags() *pflag.FlagSet {
	flags := pflag.NewFlagSet("restore", pflag.ContinueOnError)
	flags.StringVar(&r.From, "from", "", "restore the backup that \"peregrine backup\" has written to this `DIRECTORY`")
	flags.StringVar(&r.Until, "until", "", "go back to this `TIME`, such as 2026-01-31T08:00:00, and not to the newest generation")
	flags.BoolVar(&r.SkipsDamaged, "skip-damaged", false, "if files of the backup are damaged, restore the other messages")
	flags.BoolVar(&r.AcceptsWeaker, "accept-weaker-settings", false, "restore although the settings protect data or access less")
	return flags
}

// LoadRestore is Load for the arguments after "restore".
func LoadRestore(args []string, env func(string) string, readFile func(string) ([]byte, error)) (_ *config.Config, r Restore, _ error) {
	flags, own := Flags(), r.Flags()
	flags.AddFlagSet(own)
	parsed, err := parse(flags, args, "restore")
	if err != nil {
		return nil, r, err
	}
	for _, name := range slices.Sorted(maps.Keys(parsed.Flags)) {
		switch {
		case own.Lookup(name) == nil:
			continue
		case parsed.Flags[name] == "":
			// A script's variable may be unset, and a restore from the tier would take the tier
			// over.
			return nil, r, fmt.Errorf("--%s is empty; see peregrine restore --help", name)
		case r.From == "" && name != "from":
			return nil, r, fmt.Errorf("--%s needs --from with the directory of a backup", name)
		}
		delete(parsed.Flags, name)
	}
	cfg, _, err := parsed.Load(env, readFile)
	return cfg, r, err
}

func parse(flags *pflag.FlagSet, args []string, command string) (config.Arguments, error) {
	err := flags.Parse(proxyArguments(args))
	if errors.Is(err, ErrHelp) {
		return config.Arguments{}, ErrHelp
	}
	if err != nil {
		return config.Arguments{}, fmt.Errorf("%w; see peregrine %s --help", err, command)
	}
	parsed := config.Arguments{Flags: map[string]string{}, Settings: flags.Args()}
	flags.Visit(func(f *pflag.Flag) { parsed.Flags[f.Name] = f.Value.String() })
	return parsed, nil
}
