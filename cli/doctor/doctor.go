// Package doctor implements the doctor command, which checks whether a machine, a configuration
// and a store directory are fit to run the broker.
package doctor

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/cli/cmdline"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/internal/sysio"
	"peregrine/node"
	"peregrine/wire/client"
)

// Verdicts.
const (
	ok      = "ok"
	skipped = "skipped"
	warn    = "warn"
	fail    = "fail" // the broker would not start, or would not serve
)

// finding is the result of a check.
type finding struct {
	Check   string `json:"check"`
	Verdict string `json:"verdict"`
	Detail  string `json:"detail"`
	Fix     string `json:"fix,omitempty"`
}

// doctor is one run of the command.
type doctor struct {
	fs       sysio.FS
	probeDir string

	cfg      *config.Config
	report   config.Report
	security client.Security // of the broker's own connections
	running  bool            // a broker holds the store's lock
	findings []finding

	hasWhiteList bool // checkAccounts has found addresses that need no password
}

func (d *doctor) add(check, verdict, detail, fix string) {
	d.findings = append(d.findings, finding{check, verdict, detail, fix})
}

// isSet reports whether the user has given a key a value.
func (d *doctor) isSet(key string) bool {
	_, set := d.report.Origins[key]
	return set
}

// Command returns the doctor command.
func Command() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "doctor [flags] [key=value ...]",
		Short: "Check the machine, the configuration and the store directory",
		Long: "Check limits, disk, sync latency, ports, security and the advertised address for a broker that\n" +
			"is started with the same flags and settings. The exit code is 1 if a check fails; warnings\nleave it 0.\n\n" +
			"With -c, this is the check before a migration from Apache RocketMQ, which may keep running. It\n" +
			"then writes nothing, and so measures syncs only if --probe-dir is given.",
	}
	flags := cmd.Flags()
	flags.SortFlags = false
	settings := cmdline.Flags()
	settings.VisitAll(func(f *pflag.Flag) {
		if !strings.HasPrefix(f.Name, "print-") {
			flags.AddFlag(f)
		}
	})
	d := &doctor{fs: sysio.OS{}}
	flags.StringVar(&d.probeDir, "probe-dir", "", "measure the latency of disk syncs with a temporary file in `DIR` (default: "+
		"where the commit log is)")
	asJSON := flags.Bool("json", false, "print JSON, one object per line")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if i := slices.IndexFunc(args, func(arg string) bool { return !strings.Contains(arg, "=") }); i >= 0 {
			return fmt.Errorf("argument %q: expected key=value", args[i])
		}
		flags.Visit(func(f *pflag.Flag) {
			if settings.Lookup(f.Name) != nil {
				args = append(args, "--"+f.Name+"="+f.Value.String())
			}
		})
		d.examine(args)
		return d.print(output.New(cmd.OutOrStdout(), *asJSON))
	}
	return cmd
}

func (d *doctor) examine(args []string) {
	if d.checkConfig(args); d.cfg == nil {
		return
	}
	d.cfg.Resolve(config.ThisMachine())
	if err := node.CheckFormat(d.fs, d.cfg); err != nil {
		// The other checks would misread the store.
		d.add("store", fail, err.Error(), "follow the advice in the message; the broker refuses the directory until then")
		return
	}
	fileBytes := d.checkStore()
	if err := node.CheckMembership(d.cfg, d.report.Origins); err != nil {
		d.add("cluster", fail, err.Error(), "correct the configuration, or the broker will not start")
	}
	d.checkPrivacy()
	d.checkDisks(fileBytes)
	d.checkSync()
	d.checkLimits(readLimits(), fileBytes)
	d.checkOwnPorts()
	d.checkAddress(d.checkPorts())
	d.checkReplication()
	d.checkStoreOfRocketMQ4()
	d.checkAccounts()
	d.checkTLS()
	d.checkIdentity()
	d.checkExposure()
	d.checkTier()
	d.checkNameServers()
}

func (d *doctor) print(out *output.Printer) error {
	counts := map[string]int{}
	out.Table("CHECK", "VERDICT", "DETAIL")
	for _, f := range d.findings {
		counts[f.Verdict]++
		if out.Row(f, f.Check, f.Verdict, f.Detail); f.Fix != "" {
			out.Row(nil, " ", " ", "fix: "+f.Fix)
		}
	}
	out.Line("")
	out.Line("%s, %s", plural.Count(counts[fail], "failure"), plural.Count(counts[warn], "warning"))
	if err := out.Flush(); err != nil || counts[fail] > 0 {
		return exit.With(exit.Failed, err)
	}
	return nil
}

// checkConfig sets d.cfg, unless the configuration is unreadable.
func (d *doctor) checkConfig(args []string) {
	const check = "configuration"
	var err error
	d.cfg, d.report, err = cmdline.Load(args, config.Getenv, os.ReadFile)
	problems := []error{err}
	if joined, several := err.(interface{ Unwrap() []error }); several {
		problems = joined.Unwrap()
	}
	keys := config.Keys()
	for _, problem := range problems {
		if invalid, isSetting := errors.AsType[*config.Error](problem); isSetting {
			d.add(check, fail, problem.Error(), "change the setting; docs/reference/configuration.md lists the keys and their values")
			if i := slices.IndexFunc(keys, func(k config.Key) bool { return k.Name == invalid.Key }); i >= 0 {
				args = append(args, invalid.Key+"="+keys[i].Default)
			}
		} else if problem != nil {
			d.add(check, fail, problem.Error(), "correct the file or its path")
		}
	}
	for _, note := range d.report.Notes {
		d.add(check, warn, note, "correct the file")
	}
	for _, r := range d.report.Warnings {
		d.add(check, warn, r.String(), "change the line unless that is what you want")
	}
	for _, r := range d.report.Unknown {
		d.add(check, warn, strings.TrimSuffix(r.Setting.String()+": unknown key, ignored; "+r.Text, "; "), "correct or remove the line")
	}
	for _, r := range d.report.Pending {
		d.add(check, warn, r.Setting.String()+": not implemented: "+r.Text, "make sure that no client depends on it")
	}
	for _, r := range d.report.NotApplicable {
		d.add(check, ok, r.Setting.String()+": no effect: "+r.Text, "")
	}
	if err == nil {
		d.add(check, ok, "the broker accepts it ("+plural.Count(len(d.report.Origins), "setting")+" in effect)", "")
		return
	}
	// One run should show all obstacles, so go on with defaults for the rejected settings.
	d.cfg, _, err = cmdline.Load(args, config.Getenv, os.ReadFile)
	if err != nil {
		d.add("other checks", skipped, "they need a valid configuration", "correct it and run the command again")
	}
}
