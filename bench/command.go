package bench

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"peregrine/bench/generator"
	"peregrine/internal/exit"
	"peregrine/wire"
)

// errChecksFailed ends a command whose report lists failures.
var errChecksFailed = exit.Error{Code: exit.Failed}

// failIf returns errChecksFailed if a report has failures, and otherwise nil.
func failIf(hasFailures bool) error {
	if hasFailures {
		return errChecksFailed
	}
	return nil
}

func usageErrorf(format string, args ...any) error {
	return exit.Error{Code: exit.Usage, Text: fmt.Sprintf(format, args...)}
}

// commandError prefixes err with the name of the command and gives it an exit code if it has none.
func commandError(cmd *cobra.Command, err error) error {
	if err == nil || errors.Is(err, errChecksFailed) {
		return err
	}
	code := exit.Failed
	if coded, ok := errors.AsType[exit.Error](err); ok {
		code = coded.Code
	}
	return exit.Error{Code: code, Text: cmd.CommandPath() + ": " + err.Error()}
}

// Command returns `peregrine bench`, ready to be executed once by exit.Run.
func Command() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Generate load and measure a broker",
		Long: `A load generator for RocketMQ-compatible brokers. --protocol chooses its clients: pull, pop or grpc.
At its end, a command deletes the topic and groups that it has created, unless --keep is set.

Exit codes: 0 success; 1 errors, a missed target or a failed check; 2 invalid usage.`,
		Args:          cobra.ArbitraryArgs,
		SilenceErrors: true,
		SilenceUsage:  true,
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case len(args) == 0:
				return commandError(cmd, usageErrorf("missing command\n\n%s", cmd.UsageString()))
			case args[0] == "help":
				return cmd.Help()
			}
			return commandError(cmd, usageErrorf("unknown command %q\n\n%s", args[0], cmd.UsageString()))
		},
	}
	cmd.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		return commandError(cmd, usageErrorf("%v (see --help)", err))
	})
	sweep, compare := sweepCommand("sweep", &sendMode), compareCommand("compare", &sendMode)
	for _, m := range modes {
		cmd.AddCommand(m.command())
		addWorkload(compare, compareCommand(m.name, &m))
		if m.sends {
			addWorkload(sweep, sweepCommand(m.name, &m))
		}
	}
	cmd.AddCommand(runCommand(), sweep, compare, diffCommand(), planCommand(), profileCommand(), neighboursCommand(), relayCommand())
	return cmd
}

func addWorkload(parent, workload *cobra.Command) {
	workload.Short = fmt.Sprintf("Use the workload of `bench %s`", workload.Name())
	parent.AddCommand(workload)
}

// withRun is withArguments for a command that takes only flags.
func withRun(cmd *cobra.Command, run func(ctx context.Context, stdout, stderr io.Writer) error) *cobra.Command {
	return withArguments(cmd, func(ctx context.Context, args []string, stdout, stderr io.Writer) error {
		if len(args) > 0 {
			return usageErrorf("unexpected argument %q (see --help)", args[0])
		}
		return run(ctx, stdout, stderr)
	})
}

// withArguments completes cmd as a command that calls run. The first signal cancels ctx, so that
// partial results are reported; the second terminates the process.
func withArguments(cmd *cobra.Command, run func(ctx context.Context, args []string, stdout, stderr io.Writer) error) *cobra.Command {
	cmd.Flags().SortFlags = false
	cmd.SilenceErrors = true
	cmd.SilenceUsage = true
	cmd.Args = cobra.ArbitraryArgs
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		ctx, stop := signal.NotifyContext(cmd.Context(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGQUIT)
		defer stop()
		context.AfterFunc(ctx, stop)
		// Catch SIGPIPE. If the output goes to a command that exits early, such as head, the signal
		// would otherwise end the process before it has deleted its topics and groups.
		brokenPipe := make(chan os.Signal, 1)
		signal.Notify(brokenPipe, syscall.SIGPIPE)
		defer signal.Stop(brokenPipe)
		stdout := &errWriter{w: cmd.OutOrStdout()}
		err := run(ctx, args, stdout, cmd.ErrOrStderr())
		if stdout.err != nil && (err == nil || errors.Is(err, errChecksFailed)) {
			err = fmt.Errorf("the report is incomplete: %w", stdout.err)
		}
		return commandError(cmd, err)
	}
	return cmd
}

// withWorkload is withRun for a command that runs a workload. It adds the flags of out. options is
// the result of mode.bindFlags. After run, the command deletes the topics and groups that the
// workload has created.
func withWorkload(cmd *cobra.Command, options func() (generator.Options, error), out *outputs,
	run func(ctx context.Context, o generator.Options, stdout, stderr io.Writer) error) *cobra.Command {
	out.flags(cmd.Flags())
	return withRun(cmd, func(ctx context.Context, stdout, stderr io.Writer) error {
		o, err := options()
		if err != nil {
			return err
		}
		out.keepWithProfiles(o.ProfileDir)
		defer o.CleanUpLater(stderr)()
		return run(ctx, o, stdout, stderr)
	})
}

// errWriter remembers the first write error.
type errWriter struct {
	w   io.Writer
	err error
}

func (e *errWriter) Write(p []byte) (n int, err error) {
	if n, err = e.w.Write(p); e.err == nil {
		e.err = err
	}
	return n, err
}

func encodingOf(name string) (wire.Encoding, error) {
	switch strings.ToLower(name) {
	case "json":
		return wire.EncodingJSON, nil
	case "binary", "rocketmq":
		return wire.EncodingBinary, nil
	}
	return 0, fmt.Errorf("--encoding %q: expected json or binary", name)
}

func writeJSON(w io.Writer, doc any) error {
	encoder := json.NewEncoder(w)
	encoder.SetIndent("", "  ")
	return encoder.Encode(doc)
}
