package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/bench/generator"
	"peregrine/bench/measure"
	"peregrine/bench/report"
	"peregrine/bench/workload"
)

// `bench neighbours` is a series of workloads. Each workload has up to three streams: a small
// application, the same application on a control, and a neighbour that loads the broker.

const (
	// The default rates of the application. A message by gRPC costs the broker several times as
	// much.
	applicationRate     = 2000
	applicationGRPCRate = 500

	neighbourMiBMin = 16
	neighbourMiBMax = 1 << 18
	// recordOverheadMax covers what a stored record has besides its body and its topic.
	recordOverheadMax = 256
)

// Neighbour is a load that shares a broker with the small application of `bench neighbours`.
type Neighbour struct {
	Name, Title string

	stream     func(*generator.Options) // describes its stream; nil if it has no topic
	handshakes bool
}

// Neighbours lists the neighbours in the order in which they run. It must not be modified.
var Neighbours = []*Neighbour{
	{Name: noNeighbour, Title: "no neighbour"},
	{Name: "memory", Title: "a backlog read from memory", stream: reads(generator.ConsumeRepeatedly, 100_000)},
	{Name: coldNeighbour, Title: "a backlog read from disk", stream: reads(generator.ConsumeOnce, 1_000_000)},
	{Name: "large", Title: "30 messages/s of 3 MB", stream: sends(1, 1, 3_000_000, 30)},
	{Name: "handshakes", Title: "TLS handshakes, 5 ms apart", handshakes: true},
	{Name: "pipelines", Title: "4 connections × 256 sends of 1 KiB", stream: sends(4, 256, 1024, 0)},
	{Name: "connections", Title: "200 connections × 256 sends of 128 B", stream: sends(200, 256, 128, 0)},
}

const (
	noNeighbour   = "none"
	coldNeighbour = "disk" // it finds the log evicted from the page cache
)

func reads(kind generator.ConsumeKind, backlog int) func(*generator.Options) {
	return func(o *generator.Options) {
		o.Consumes = kind
		o.Connections = 0
		o.Backlog = backlog
	}
}

func sends(connections, inflight, size int, rate float64) func(*generator.Options) {
	return func(o *generator.Options) {
		o.Consumes = generator.ConsumeNothing
		o.Groups = 0
		o.Filter = ""
		o.Connections = connections
		o.Inflight = inflight
		o.Size = size
		o.Rate = rate
	}
}

var neighboursMode = mode{name: "neighbours", sends: true, consumes: true, change: func(o *generator.Options) {
	o.Consumes = generator.ConsumeArriving
	o.Groups = 1
	o.Size = 1024
	o.Rate = applicationRate
	o.Warmup = 500 * time.Millisecond
	o.Duration = 4 * time.Second
}}

// neighbourhood holds the flags that only `bench neighbours` has.
type neighbourhood struct {
	only                 []string
	control, controlGRPC string
	rounds, maxMiB       int
	commitLog            string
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
	var h neighbourhood
	var out outputs
	fs := cmd.Flags()
	options := h.bindFlags(fs)
	out.flags(fs)
	return withRun(cmd, func(ctx context.Context, stdout, stderr io.Writer) error {
		o, err := options()
		if err != nil {
			return err
		}
		if !fs.Changed("rate") {
			o.Rate = applicationRate
			if o.Protocol == workload.ProtocolGRPC {
				o.Rate = applicationGRPCRate
			}
		}
		selected, err := h.selected(&o)
		if err := cmp.Or(err, h.check(&o)); err != nil {
			return usageErrorf("%v", err)
		}
		out.keepWithProfiles(o.ProfileDir)
		rep, err := h.measureAll(ctx, o, selected, stderr)
		if len(rep.Runs) > 0 {
			err = errors.Join(err, out.write(stdout, stderr, rep.write, rep, rep.page))
		}
		return cmp.Or(err, failIf(len(rep.Failures) > 0))
	})
}

func (h *neighbourhood) bindFlags(fs *pflag.FlagSet) func() (generator.Options, error) {
	options := neighboursMode.bindFlags(fs, strings.Fields(`namesrv grpc-tls queues size size-mix compression connections inflight poisson
		max-inflight batch keys key properties check-dispatch pull-connections pull-batch backlog delayed delay-level drain threads
		probe-dir hdr encoding`))
	fs.Lookup("rate").Usage = fmt.Sprintf("messages per second of the application; with gRPC the default is %d", applicationGRPCRate)
	fs.Lookup("protocol").Usage += "; for the application and its neighbours"
	fs.Lookup("duration").Usage = "how long to measure latency beside each competing load (neighbour)"
	fs.Lookup("warmup").Usage = "how long a competing load runs before latency is measured"
	fs.Lookup("profile").Usage = "save the broker's profiles beside each neighbour, and a report, in this directory"
	fs.Lookup("topic").Usage = "prefix of the topics; must begin with " + generator.DefaultTopic
	fs.Lookup("topics").Usage = "number of topics of each neighbour"
	fs.Lookup("groups").Usage = "consumer groups of each neighbour that reads a backlog"
	fs.Lookup("filter").Usage = "for the neighbours that read a backlog: " + fs.Lookup("filter").Usage
	fs.Lookup("pid").Usage = "for the neighbour disk: process id of the broker, which must be local"
	fs.StringSliceVar(&h.only, "only", nil, "the competing loads (neighbours) to run (default: "+
		"all, but the neighbour disk only with --pid and --commitlog)")
	fs.StringVar(&h.control, "control", "", "use this idle broker as the control, which shows the machine's own delays, "+
		"instead of a local relay that stores nothing")
	fs.StringVar(&h.controlGRPC, "control-grpc", "", "like --grpc, for --control")
	fs.IntVar(&h.rounds, "rounds", 1, "benchmark runs beside each competing load; several are interleaved and reported as medians")
	fs.IntVar(&h.maxMiB, "max-mib", 2048, "end a run early when the competing load has added this many MiB to the commit log")
	fs.StringVar(&h.commitLog, "commitlog", "", "for the neighbour disk: the broker's commitlog directory, to evict from the page cache; "+
		"needs root")
	return options
}

func (h *neighbourhood) check(o *generator.Options) error {
	switch {
	case !generator.IsBenchTopic(o.Topic):
		return fmt.Errorf("--topic %s: must begin with %s", o.Topic, generator.DefaultTopic)
	case o.Rate == 0:
		return errors.New("--rate 0: the application needs a rate")
	case h.controlGRPC != "" && (h.control == "" || o.Protocol != workload.ProtocolGRPC):
		return errors.New("--control-grpc needs --control and --protocol grpc")
	case h.control == o.Addr:
		return errors.New("--control must be another broker than --addr")
	}
	return cmp.Or(generator.CheckRange("rounds", h.rounds, 1, roundsMax),
		generator.CheckRange("max-mib", h.maxMiB, neighbourMiBMin, neighbourMiBMax))
}

func (h *neighbourhood) selected(o *generator.Options) (selected []*Neighbour, err error) {
	cannotRun := func(n *Neighbour) bool { return n.Name == coldNeighbour && (o.PID == 0 || h.commitLog == "") }
	if len(h.only) == 0 {
		return slices.DeleteFunc(slices.Clone(Neighbours), cannotRun), nil
	}
	for _, name := range h.only {
		i := slices.IndexFunc(Neighbours, func(n *Neighbour) bool { return n.Name == name })
		if i < 0 {
			return nil, fmt.Errorf("--only %s: no such neighbour; --help lists the neighbours", name)
		}
		if cannotRun(Neighbours[i]) {
			return nil, fmt.Errorf("--only %s: needs --pid and --commitlog, to evict the log from the page cache", name)
		}
		selected = append(selected, Neighbours[i])
	}
	return selected, nil
}

// namedStream returns the options of the flags, with a topic and a group that end in name.
func namedStream(o generator.Options, name string) generator.Options {
	o.Mode = name
	o.Topic += "-" + name
	o.Group += "_" + name
	o.ProfileDir = ""
	o.PID = 0
	return o
}

// applications returns the streams of the small application and of its control.
func (h *neighbourhood) applications(o generator.Options) []generator.Options {
	small, control := applicationStream(o, "small"), applicationStream(o, "control")
	small.PID = o.PID
	control.Addr = h.control
	control.GRPCAddr = h.controlGRPC
	return []generator.Options{small, control}
}

func applicationStream(o generator.Options, name string) generator.Options {
	o = namedStream(o, name)
	o.Topics = 1
	o.Queues = 4
	o.Tags = generator.DefaultOptions().Tags
	o.Groups = 1
	o.Filter = ""
	o.Connections = 1
	o.PullConnections = 1
	o.Threads = 1
	// Send at random times. With even spacing, the two applications could stay in step, and each
	// would wait for the other at every message.
	o.Poisson = true
	return o
}

// streamOf returns the stream of a neighbour that has a topic. The stream keeps within --max-mib.
func (h *neighbourhood) streamOf(n *Neighbour, o generator.Options) generator.Options {
	o = namedStream(o, n.Name)
	o.IsNeighbour = true
	o.Duration += o.Warmup
	o.Warmup = 0
	o.Rate = 0
	n.stream(&o)
	messages := int(int64(h.maxMiB) << 20 / int64(o.Size+len(o.Topic)+recordOverheadMax))
	switch {
	case o.Backlog > 0:
		o.Backlog = min(o.Backlog, messages)
	case o.Rate > 0:
		o.Duration = min(o.Duration, time.Duration(float64(messages)/o.Rate*1000)*time.Millisecond)
	default:
		o.MessageLimit = messages
	}
	return o
}

// measureAll returns the completed runs even with an error.
func (h *neighbourhood) measureAll(ctx context.Context, o generator.Options, selected []*Neighbour, notes io.Writer) (*NeighboursReport,
	error) {
	rep := &NeighboursReport{Addr: cmp.Or(o.GRPCAddr, o.Addr), Control: cmp.Or(h.controlGRPC, h.control, "a local relay, read by pulls"),
		Protocol: o.Protocol, Rate: o.Rate}
	applications := h.applications(o)
	defer generator.CleanUpStreams(applications, notes)()
	workloads := map[*Neighbour][]generator.Options{}
	for _, n := range selected {
		workloads[n] = slices.Clone(applications)
		if n.stream == nil {
			continue
		}
		stream := h.streamOf(n, o)
		if err := generator.ExpectWorkload(stream); err != nil { // before the first neighbour runs
			return rep, err
		}
		defer stream.CleanUpLater(notes)()
		workloads[n] = append(workloads[n], stream)
	}
	for round := range h.rounds {
		for _, n := range selected {
			result, err := h.measure(ctx, n, slices.Clone(workloads[n]), o.ProfileDir, notes)
			if ctx.Err() != nil {
				return rep, generator.ErrInterrupted
			}
			if err != nil {
				return rep, fmt.Errorf("beside %s: %w", n.Title, err)
			}
			fmt.Fprintf(notes, "round %d of %d, %s\n", round+1, h.rounds, result.line())
			rep.add(result, o.Duration)
		}
	}
	return rep, nil
}

// measure runs one workload, whose streams are the application, its control and perhaps a
// neighbour.
func (h *neighbourhood) measure(ctx context.Context, n *Neighbour, streams []generator.Options, profileDir string, notes io.Writer) (
	*NeighbourRun, error) {
	small, control := &streams[0], &streams[1]
	if profileDir != "" {
		small.ProfileDir = filepath.Join(profileDir, n.Name)
	}
	if h.control == "" {
		stop, err := generator.RelayFor(control)
		if err != nil {
			return nil, err
		}
		defer stop()
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	handshakes := make(chan report.NeighbourLoad, 1)
	restore := func() {}
	defer func() { restore() }()
	small.Started = func() {
		restore = generator.IsolateThreads()
		if n.handshakes {
			go func() { handshakes <- generator.ShakeHands(ctx, small) }()
		}
		if n.Name != coldNeighbour {
			return
		}
		if err := measure.EvictLog(small.PID, h.commitLog); err != nil {
			cancel(fmt.Errorf("evicting the log from the page cache: %w", err))
		}
	}
	rep, err := generator.RunStreams(ctx, n.Name, streams, notes)
	if err := cmp.Or(context.Cause(ctx), err); err != nil {
		return nil, err
	}
	result := neighbourRunOf(n.Name, rep)
	if result.Seconds <= 0 {
		return nil, errors.New("the competing load (neighbour) finished during the warm-up; lower --warmup, or raise --max-mib")
	}
	if n.handshakes {
		result.Neighbour = <-handshakes
	}
	return result, nil
}
