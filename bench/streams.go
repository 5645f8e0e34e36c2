package bench

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"

	"peregrine/bench/workload"
	"peregrine/internal/sysio"
)

// A workload is one run for each of its streams. The runs share a clock and begin together, and
// each has its own workers, so a stream that the broker holds up does not delay the other streams.

// streamOptions returns the options of each stream of a workload. shared says where the broker is.
func streamOptions(w *workload.Workload, shared Options) (all []Options, _ error) {
	total := 0.0
	for _, s := range w.Streams {
		total += s.Rate * s.Shape.Peak()
	}
	for _, s := range w.Streams {
		o := optionsOfStream(shared, &s)
		o.Warmup = w.Warmup
		o.Duration = w.Duration
		if threads := cmp.Or(shared.Threads, sysio.CPUCount()/2); total > 0 {
			o.Threads = max(1, int(float64(threads)*s.Rate*s.Shape.Peak()/total))
		}
		if len(all) > 0 {
			o.ProfileDir = "" // one profile covers all streams
			o.ProbeDir = ""
		}
		checked := o
		if err := checked.check(); err != nil {
			return nil, usageErrorf("%s: line %d: this generator cannot drive the stream %s: %s", w.File, s.Line, s.Name,
				keysOfFlags.Replace(err.Error()))
		}
		all = append(all, o)
	}
	return all, nil
}

// keysOfFlags turns an error of Options.check into an error about a workload file.
var keysOfFlags = strings.NewReplacer("--pull-connections, --pull-batch", "consumers", "--pull-connections", "consumers",
	"--connections", "producers", "--batch, --compression", "batch", "--protocol ", "protocol: ", "--", "")

func optionsOfStream(o Options, s *workload.Stream) Options {
	o.Mode = s.Name
	o.Kind = s.Kind
	o.Protocol = s.Protocol
	if s.Protocol != ProtocolGRPC {
		o.GRPCAddr = ""
	}
	o.Topic = cmp.Or(s.Topic, o.Topic+"_"+s.Name)
	o.Topics = s.Topics
	o.Queues = s.Queues
	o.Group += "_" + s.Name

	o.Rate = s.Rate
	o.Poisson = !s.IsEven
	o.Shape = s.Shape
	// A burst may wait for a second or two, as it would in an application, before it is skipped.
	o.MaxInflight = min(max(o.MaxInflight, int(2*s.Rate*s.Shape.Peak())/s.Batch), inflightSumMax/8)
	o.Connections = s.Producers
	o.Batch = s.Batch
	o.Size = 0
	for _, b := range s.Bodies {
		o.SizeMix = append(o.SizeMix, SizeShare{Bytes: b.Bytes, Weight: b.Weight, content: b.Content})
		o.Size = max(o.Size, b.Bytes)
	}
	o.Tags = s.Tags
	o.Keys = s.HasKeys
	o.Delay = s.Delay
	o.Drain += s.Delay

	o.Groups = s.Groups
	o.consumes = consumeNothing
	if s.Groups > 0 {
		o.consumes = consumeArriving
		o.PullConnections = s.Consumers
		o.Filter = s.Filter
		o.Processing = s.Processing
		o.Backlog = s.Backlog
		o.laggingGroups = s.LaggingGroups
	}
	return o
}

// runStreams is Run for the streams of a workload.
func runStreams(ctx context.Context, name string, streams []Options, notes io.Writer) (*WorkloadReport, error) {
	inStream := func(o *Options, err error) error { return fmt.Errorf("stream %s: %w", o.Mode, err) }
	base := time.Now()
	var runs []*run
	for _, o := range streams {
		r := newRun(o, base)
		defer r.close()
		if err := r.prepare(ctx, notes); err != nil {
			return nil, inStream(&o, err)
		}
		runs = append(runs, r)
	}
	for _, r := range runs {
		if err := r.connect(ctx); err != nil {
			return nil, inStream(&r.opts, err)
		}
	}

	fmt.Fprintf(notes, "running %s for %v, after %v of warm-up\n", name, streams[0].Duration, streams[0].Warmup)
	if delay := slices.MaxFunc(streams, func(a, b Options) int { return cmp.Compare(a.Delay, b.Delay) }).Delay; delay > 0 {
		fmt.Fprintf(notes, "the last delayed messages are due %v after that\n", delay)
	}
	if streams[0].Started != nil {
		streams[0].Started()
	}
	startNs := runs[0].nowNs() + int64(streamsStartTime)
	for _, r := range runs {
		r.startNs = startNs
		if last := runs[len(runs)-1]; last.opts.isNeighbour && r != last {
			r.neighbour = last
		}
	}
	reports := make([]*Report, len(runs))
	running, ctx := errgroup.WithContext(ctx)
	for i, r := range runs {
		running.Go(func() (err error) {
			reports[i], err = r.measure(ctx, &progress{})
			if err != nil {
				return inStream(&r.opts, err)
			}
			return nil
		})
	}
	if err := running.Wait(); err != nil {
		return nil, err
	}
	return workloadReportOf(name, streams, reports), nil
}

// streamsStartTime lets all workers start before the first message is due.
const streamsStartTime = 50 * time.Millisecond

// workloadMode has the flags that a workload file leaves to the command line.
var workloadMode = mode{name: "run", change: func(*Options) {}}

// bindWorkloadFlags adds those flags to fs. After parsing, the returned function reads a file.
func bindWorkloadFlags(fs *pflag.FlagSet) func(file string) (*workload.Workload, []Options, error) {
	shared := workloadMode.bindFlags(fs, []string{"protocol", "topics", "tags", "queues", "size", "hdr"})
	fs.Lookup("topic").Usage = "prefix of the topics; only topics whose names begin with " + DefaultTopic + " are created"
	fs.Lookup("grpc").Usage = "gRPC port of the broker or its proxy, host:port (default: the broker's own port, or 8081)"
	for _, name := range []string{"duration", "warmup"} {
		fs.Lookup(name).Usage += " (default: as in the file)"
		fs.Lookup(name).DefValue = "0s"
	}
	return func(file string) (*workload.Workload, []Options, error) {
		o, err := shared()
		if err != nil {
			return nil, nil, err
		}
		return loadWorkload(file, o, fs)
	}
}

// loadWorkload reads a file. fs has the flags from which o comes.
func loadWorkload(file string, o Options, fs *pflag.FlagSet) (*workload.Workload, []Options, error) {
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
	streams, err := streamOptions(w, o)
	return w, streams, err
}

// cleanUpStreams is cleanUpLater for the streams of a workload.
func cleanUpStreams(streams []Options, notes io.Writer) func() {
	var finishes []func()
	for i := range streams {
		finishes = append(finishes, streams[i].cleanUpLater(notes))
	}
	return func() {
		for _, finish := range finishes {
			finish()
		}
	}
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
		defer cleanUpStreams(streams, stderr)()
		var all workloadRuns
		for len(all.Rounds) < rounds && ctx.Err() == nil {
			rep, err := runStreams(ctx, w.Name, streams, stderr)
			if err != nil && len(all.Rounds) == 0 {
				return err
			} else if err != nil {
				all.Ended = err.Error()
				break
			}
			all.Rounds = append(all.Rounds, rep)
		}
		all.Spread = spreads(all.Rounds)
		return cmp.Or(out.write(stdout, stderr, all.write, &all, all.page), failIf(len(all.failures()) > 0))
	})
}
