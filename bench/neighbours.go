package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/wire"
	"peregrine/wire/client"
)

// Limits of the flags of `bench neighbours`. The first two bound a deliveryLog.
const (
	applicationRateMax   = 20_000
	neighbourDurationMax = 5 * time.Minute
	neighbourMiBMin      = 16
	neighbourMiBMax      = 1 << 18
)

// uncollectedBytesMax is the memory at which garbage is collected even during a run.
const uncollectedBytesMax = 1 << 30

// neighboursOptions holds the flags of `bench neighbours`, and what its runs have created.
type neighboursOptions struct {
	addr, grpc              string
	control, controlGRPC    string
	security                client.Security
	protocol, filter, tags  string
	topic, group            string
	topics, groups          int
	profileDir, profileHTTP string
	only                    []string
	rate, rounds, maxMiB    int
	warmup, duration        time.Duration
	pid                     int
	commitLog               string
	keep                    bool

	cleanups []*cleanup
}

func neighboursCommand() *cobra.Command {
	var list strings.Builder
	for _, n := range Neighbours {
		fmt.Fprintf(&list, "\n  %-12s %s", n.Name, n.Title)
	}
	cmd := &cobra.Command{Use: "neighbours", Short: "Measure the latency of a small application while others load its broker",
		Long: `A small application sends messages of 1 KiB to four queues and waits for them, while a neighbour loads the broker.
The same application runs at the same time against a control, which shows the delays of this machine.
The neighbours can slow down the broker's real clients. They are:
` + list.String()}
	var o neighboursOptions
	var out outputs
	fs := cmd.Flags()
	o.flags(fs)
	setSecurity := securityFlags(fs, &o.security)
	out.flags(fs)
	return withRun(cmd, func(ctx context.Context, stdout, stderr io.Writer) error {
		if o.grpc != "" && !fs.Changed("protocol") {
			o.protocol = ProtocolGRPC
		}
		if o.protocol == ProtocolGRPC && !fs.Changed("rate") {
			o.rate = applicationGRPCRate
		}
		selected, err := o.selected()
		if err := cmp.Or(err, setSecurity(), o.check()); err != nil {
			return usageErrorf("%v", err)
		}
		out.keepWithProfiles(o.profileDir)
		defer o.cleanUp(stderr)
		rep, err := o.measureAll(ctx, selected, stderr)
		if len(rep.Runs) > 0 {
			err = errors.Join(err, out.write(stdout, stderr, rep.write, rep, rep.page))
		}
		return cmp.Or(err, failIf(len(rep.Failures) > 0))
	})
}

func (o *neighboursOptions) flags(fs *pflag.FlagSet) {
	fs.StringVar(&o.addr, "addr", DefaultOptions().Addr, "broker, host:port")
	fs.StringSliceVar(&o.only, "only", nil, "the competing loads (neighbours) to run (default: "+
		"all, but the neighbour disk only with --pid and --commitlog)")
	fs.StringVar(&o.control, "control", "", "use this idle broker as the control, which shows the machine's own delays, "+
		"instead of a local relay that stores nothing")
	fs.StringVar(&o.grpc, "grpc", "", grpcUsage)
	fs.StringVar(&o.controlGRPC, "control-grpc", "", "like --grpc, for --control")
	fs.StringVar(&o.protocol, "protocol", ProtocolPull, protocolUsage+"; for the application and its neighbours")
	fs.IntVar(&o.topics, "topics", 1, "number of topics of each neighbour")
	fs.IntVar(&o.groups, "groups", 1, "consumer groups of each neighbour that reads a backlog")
	fs.StringVar(&o.filter, "filter", "", "for the neighbours that read a backlog: "+filterUsage)
	fs.StringVar(&o.tags, "tags", DefaultOptions().Tags, tagsUsage)
	fs.StringVar(&o.profileDir, "profile", "", "save the broker's profiles beside each neighbour, and a report, in this directory")
	fs.StringVar(&o.profileHTTP, "profile-http", "", profileHTTPUsage)
	fs.IntVar(&o.rate, "rate", applicationRate,
		fmt.Sprintf("messages per second of the application; with gRPC the default is %d", applicationGRPCRate))
	fs.DurationVar(&o.duration, "duration", 4*time.Second, "how long to measure latency beside each competing load (neighbour)")
	fs.DurationVar(&o.warmup, "warmup", 500*time.Millisecond, "how long a competing load runs before latency is measured")
	fs.IntVar(&o.rounds, "rounds", 1, "benchmark runs beside each competing load; several are interleaved and reported as medians")
	fs.IntVar(&o.maxMiB, "max-mib", 2048, "end a run early when the competing load has added this many MiB to the commit log")
	fs.IntVar(&o.pid, "pid", 0, "for the neighbour disk: process id of the broker, which must be local")
	fs.StringVar(&o.commitLog, "commitlog", "", "for the neighbour disk: the broker's commitlog directory, to evict from the page cache; "+
		"needs root")
	fs.StringVar(&o.topic, "topic", DefaultTopic, "prefix of the topics; must begin with "+DefaultTopic)
	fs.StringVar(&o.group, "group", wire.BenchGroup, "prefix of the groups")
	fs.BoolVar(&o.keep, "keep", false, keepUsage)
}

func (o *neighboursOptions) check() error {
	reader := o.neighbourWorkload("pull", "check")
	switch {
	case !isBenchTopic(o.topic):
		return fmt.Errorf("--topic %s: must begin with %s", o.topic, DefaultTopic)
	case o.duration < 10*time.Millisecond || o.duration > neighbourDurationMax:
		return fmt.Errorf("--duration %v: expected 10ms to %v", o.duration, neighbourDurationMax)
	case o.warmup < 0 || o.warmup > neighbourDurationMax:
		return fmt.Errorf("--warmup %v: expected 0s to %v", o.warmup, neighbourDurationMax)
	case o.controlGRPC != "" && (o.control == "" || o.protocol != ProtocolGRPC):
		return errors.New("--control-grpc needs --control and --protocol grpc")
	case o.control != "" && o.control == o.addr:
		return errors.New("--control must be another broker than --addr")
	}
	return cmp.Or(checkAddress("addr", o.addr), within("rate", o.rate, 1, applicationRateMax), within("rounds", o.rounds, 1, roundsMax),
		within("max-mib", o.maxMiB, neighbourMiBMin, neighbourMiBMax), reader.check())
}

func (o *neighboursOptions) selected() (selected []*Neighbour, err error) {
	cannotRun := func(n *Neighbour) bool { return n.isCold && (o.pid == 0 || o.commitLog == "") }
	if len(o.only) == 0 {
		return slices.DeleteFunc(slices.Clone(Neighbours), cannotRun), nil
	}
	for _, name := range o.only {
		n, err := neighbourNamed(name)
		if err != nil {
			return nil, err
		}
		if cannotRun(n) {
			return nil, fmt.Errorf("--only %s: needs --pid and --commitlog, to evict the log from the page cache", name)
		}
		selected = append(selected, n)
	}
	return selected, nil
}

// workload returns the options of a mode, with a topic and a group that end in name.
func (o *neighboursOptions) workload(mode, name string) Options {
	w, _ := OptionsOf(mode)
	w.Addr = o.addr
	w.Protocol = o.protocol
	w.GRPCAddr = o.grpc
	w.Security = o.security
	w.Topic = o.topic + "-" + name
	w.Group = o.group + "_" + name
	w.Size = 1024
	w.Warmup = 0
	return w
}

// neighbourWorkload is like workload, with the flags that shape only the neighbours.
func (o *neighboursOptions) neighbourWorkload(mode, name string) Options {
	w := o.workload(mode, name)
	w.Topics = o.topics
	w.Tags = o.tags
	if w.consumes != consumeNothing {
		w.Groups = o.groups
		w.Filter = o.filter
	}
	return w
}

func (o *neighboursOptions) newApplication(name, addr, grpc string) *application {
	w := o.workload("e2e", name)
	w.Addr = addr
	w.GRPCAddr = grpc
	w.Queues = applicationQueues
	w.Connections = 1
	w.PullConnections = 1
	w.Threads = 1
	w.Rate = float64(o.rate)
	// Send at random times. With even spacing, the two applications could stay in step, and one of
	// them would wait for the other at every message.
	w.Poisson = true
	w.Duration = time.Hour // the neighbour's end stops it
	w.cleanup = o.cleanupOf(&w)
	return &application{opts: w}
}

// cleanupOf returns the record of what the runs on a topic create, or nil with --keep.
func (o *neighboursOptions) cleanupOf(w *Options) *cleanup {
	if o.keep {
		return nil
	}
	for _, c := range o.cleanups {
		if c.topic == w.Topic {
			return c
		}
	}
	c := newCleanup(w)
	o.cleanups = append(o.cleanups, c)
	return c
}

func (o *neighboursOptions) cleanUp(notes io.Writer) {
	for _, c := range o.cleanups {
		c.finish(notes)
	}
}

// measureAll returns the completed runs even with an error.
func (o *neighboursOptions) measureAll(ctx context.Context, selected []*Neighbour, notes io.Writer) (*NeighboursReport, error) {
	rep := &NeighboursReport{Addr: cmp.Or(o.grpc, o.addr), Control: cmp.Or(o.controlGRPC, o.control, "a local relay, read by pulls"),
		Protocol: o.protocol, Rate: o.rate}
	for _, n := range selected {
		if n.mode == "" {
			continue
		}
		if err := expectWorkload(n.workload(o)); err != nil { // before the first neighbour runs
			return rep, err
		}
	}
	if o.pid != 0 {
		if err := expectProcess("pid", o.pid, o.addr); err != nil {
			return rep, err
		}
	}
	for round := range o.rounds {
		for _, n := range selected {
			result, err := o.measure(ctx, n, notes)
			if ctx.Err() != nil {
				return rep, errInterrupted
			}
			if err != nil {
				return rep, fmt.Errorf("beside %s: %w", n.Title, err)
			}
			fmt.Fprintf(notes, "round %d of %d, %s\n", round+1, o.rounds, result.line())
			rep.add(result, o.duration)
		}
	}
	return rep, nil
}

func (o *neighboursOptions) measure(ctx context.Context, n *Neighbour, notes io.Writer) (*NeighbourRun, error) {
	if err := n.prepare(ctx, o, notes); err != nil {
		return nil, err
	}
	defer isolateThreads()()
	small := o.newApplication("small", o.addr, o.grpc)
	if o.profileDir != "" {
		small.opts.ProfileDir = filepath.Join(o.profileDir, n.Name)
		small.opts.ProfileHTTP = o.profileHTTP
		small.opts.profileFor = o.duration
	}
	control := o.newApplication("control", o.control, o.controlGRPC)
	if o.control == "" {
		relay, err := newRelay("127.0.0.1:0", "")
		if err != nil {
			return nil, err
		}
		// The relay outlives ctx, so that the control gets its last responses after an interrupt.
		// If the relay fails, the control reports its lost connections.
		relaying, stop := context.WithCancel(context.Background())
		defer stop()
		go func() { _ = relay.serve(relaying) }()
		control.opts.Addr = relay.addr
		control.opts.Protocol = ProtocolPull
		control.opts.Security = client.Security{}
		control.opts.cleanup = nil
	}
	load, err := o.runBeside(ctx, n, small, control)
	if err := cmp.Or(err, small.err, control.err); err != nil {
		return nil, err
	}

	from := load.Began.Add(o.warmup)
	if !load.Until.After(from) {
		return nil, errors.New("the competing load (neighbour) finished during the warm-up; lower --warmup, or raise --max-mib")
	}
	small.result.Delivery = small.log.between(from, load.Until)
	control.result.Delivery = control.log.between(from, load.Until)
	return &NeighbourRun{Name: n.Name, Seconds: load.Until.Sub(from).Seconds(), Application: small.result, Control: control.result,
		Neighbour: load, Profile: small.report.Profile, application: small.report}, nil
}

// runBeside runs the applications from before the neighbour's start until after its end.
func (o *neighboursOptions) runBeside(ctx context.Context, n *Neighbour, applications ...*application) (load NeighbourLoad, err error) {
	ctx, cancel := context.WithCancel(ctx)
	var started []*application
	defer func() {
		cancel()
		for _, a := range started {
			<-a.done
		}
	}()
	for _, a := range applications {
		if err := a.start(ctx); err != nil {
			return load, err
		}
		started = append(started, a)
	}
	return n.run(ctx, o)
}

// isolateThreads keeps the Go runtime from making the applications wait for the neighbour's
// threads, which the kernel may leave without a core for a long time. Each of those occupies one of
// GOMAXPROCS, and a garbage collection has to stop them all. A child process would need none of
// this, but the broker's binary must not be able to start one.
func isolateThreads() (restore func()) {
	const applicationThreads = 2
	runtime.GC()
	procs := runtime.GOMAXPROCS(2*runtime.GOMAXPROCS(0) + applicationThreads)
	limit := debug.SetMemoryLimit(min(debug.SetMemoryLimit(-1), uncollectedBytesMax))
	percent := debug.SetGCPercent(-1)
	return func() {
		debug.SetGCPercent(percent)
		debug.SetMemoryLimit(limit)
		runtime.GOMAXPROCS(procs)
	}
}
