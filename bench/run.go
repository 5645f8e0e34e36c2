package bench

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/bench/generator"
	"peregrine/bench/report"
	"peregrine/bench/workload"
)

// workloadMode has the flags that a workload file leaves to the command line.
var workloadMode = mode{name: "run", change: func(*generator.Options) {}}

// bindWorkloadFlags adds those flags to fs. After parsing, the returned function reads a file.
func bindWorkloadFlags(fs *pflag.FlagSet) func(file string) (*workload.Workload, []generator.Options, error) {
	shared := workloadMode.bindFlags(fs, []string{"protocol", "topics", "tags", "queues", "size", "hdr"})
	fs.Lookup("topic").Usage = "prefix of the topics; only topics whose names begin with " + generator.DefaultTopic + " are created"
	fs.Lookup("grpc").Usage = "gRPC port of the broker or its proxy, host:port (default: the broker's own port, or 8081)"
	for _, name := range []string{"duration", "warmup"} {
		fs.Lookup(name).Usage += " (default: as in the file)"
		fs.Lookup(name).DefValue = "0s"
	}
	return func(file string) (*workload.Workload, []generator.Options, error) {
		o, err := shared()
		if err != nil {
			return nil, nil, err
		}
		return loadWorkload(file, o, fs)
	}
}

// loadWorkload reads a file. fs has the flags from which o comes.
func loadWorkload(file string, o generator.Options, fs *pflag.FlagSet) (*workload.Workload, []generator.Options, error) {
	w, err := workload.Load(file)
	if err != nil {
		return nil, nil, usageErrorf("%v", err)
	}
	if fs.Changed("duration") && w.Streams[0].Shape != nil {
		return nil, nil, usageErrorf("--duration: %s has phases, and lasts as long as those; change the file instead", file)
	}
	if fs.Changed("duration") {
		w.Duration = o.Duration
	}
	if fs.Changed("warmup") {
		w.Warmup = o.Warmup
	}
	streams, err := generator.StreamOptions(w, o)
	if err != nil {
		return nil, nil, usageErrorf("%v", err)
	}
	return w, streams, nil
}

func runCommand() *cobra.Command {
	rounds := 1
	var out outputs
	cmd := &cobra.Command{
		Use:   "run WORKLOAD",
		Short: "Run the streams of a workload file together, and check each for loss and order",
		Long: "Run a workload file, in peregrine's format or in that of OpenMessaging Benchmark. See docs/reference/workloads.md.\n" +
			"In place of a file, WORKLOAD can be one of the examples: " + workload.Examples + ".",
	}
	fs := cmd.Flags()
	load := bindWorkloadFlags(fs)
	fs.IntVar(&rounds, "rounds", rounds, roundsUsage)
	out.flags(fs)
	return withArguments(cmd, func(ctx context.Context, args []string, stdout, stderr io.Writer) error {
		if len(args) != 1 {
			return usageErrorf("expected one workload: a file, or the example %s", workload.Examples)
		}
		w, streams, err := load(args[0])
		if err != nil {
			return err
		}
		if err := checkRounds(rounds, &streams[0]); err != nil {
			return err
		}
		out.keepWithProfiles(streams[0].ProfileDir)
		defer generator.CleanUpStreams(streams, stderr)()
		var all report.WorkloadRuns
		for len(all.Rounds) < rounds && ctx.Err() == nil {
			announce(stderr, w.Name, streams)
			rep, err := generator.RunStreams(ctx, w.Name, streams, stderr)
			if err != nil && len(all.Rounds) == 0 {
				return err
			} else if err != nil {
				all.Ended = err.Error()
				break
			}
			all.Rounds = append(all.Rounds, rep)
		}
		all.Spread = report.Spreads(all.Rounds)
		return cmp.Or(out.write(stdout, stderr, all.Write, &all, all.Page), failIf(len(all.Failures()) > 0))
	})
}

// announce says how long the user has to wait.
func announce(notes io.Writer, name string, streams []generator.Options) {
	fmt.Fprintf(notes, "running %s for %v, after %v of warm-up\n", name, streams[0].Duration, streams[0].Warmup)
	if delay := slices.MaxFunc(streams, func(a, b generator.Options) int { return cmp.Compare(a.Delay, b.Delay) }).Delay; delay > 0 {
		fmt.Fprintf(notes, "the last delayed messages are due %v after that\n", delay)
	}
}
