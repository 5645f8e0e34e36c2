// Command compare benchmarks peregrine against its targets and against Apache RocketMQ on the same
// machine. Run it with `make bench NAME=MODE`, or without arguments to list the modes.
//
// Apache runs with its shipped broker.conf, the GC options of its start script and a 4 GiB heap,
// and is warmed up first. Both stores are on one disk. Except in recovery mode, both brokers stay
// up and are loaded one at a time, in alternating order. A rate is valid only if dispatch catches
// up within a second.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"peregrine/bench"
	"peregrine/interop"
)

const apacheVersion = "5.5.0"

// apacheJVM returns the options of Apache's bin/runbroker.sh for Java 9 and later, except the heap
// size.
func apacheJVM() []string {
	return []string{"-XX:+UseG1GC", "-XX:G1HeapRegionSize=16m", "-XX:G1ReservePercent=25", "-XX:InitiatingHeapOccupancyPercent=30",
		"-XX:SoftRefLRUPolicyMSPerMB=0", "-XX:-OmitStackTraceInFastThrow", "-XX:+AlwaysPreTouch", "-XX:MaxDirectMemorySize=15g",
		"-XX:-UseLargePages"}
}

type options struct {
	binary   string
	dir      string
	heap     string
	warm     time.Duration
	duration time.Duration
	rounds   int
	segments int
	topics   int
	burst    time.Duration
	jsonFile string
	memory   *memoryFiller
	only     string
	results  string
	proxy    bool // Apache runs with its gRPC proxy
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, os.Args[1:])
	stop()
	os.Exit(code)
}

// mode is a benchmark. Its defaults are flags that the command line can override.
type mode struct{ name, about, defaults string }

var modes = []mode{
	{"speed", "send rate and latency against Apache", ""},
	{"budget", "all performance targets, against Apache and a bare gnet server", "--rounds=5 --duration=5s"},
	{"grpc", "CPU per gRPC send and receive against Apache with its proxy", "--duration=5s --warm=30s"},
	{"producer", "Apache's benchmark Producer against both brokers", "--duration=20s"},
	{"memory", "anonymous memory against Apache: idle, 1,000 connections, 10,000 queues", ""},
	{"recovery", "startup time on a large store against Apache", ""},
	{"dispatch", "catch-up time of the queues and the index after a full-rate load", ""},
	{"burst", "delivery latency at 80 % of the maximum sustained rate", "--burst=5m"},
	{"tails", "p99.9 delivery latency during background work", "--rounds=5 --duration=5s"},
	{"delay", "lateness of delayed messages, idle and under load", ""},
	{"hotkey", "sends and queries with one very frequent key", "--rounds=9 --duration=3s"},
	{"longpoll", "wakeup latency of a held pull", ""},
	{"idle", "startup time, CPU and memory of an idle broker", ""},
	{"limits", "the machine's network, disk and memory limits", "--duration=5s"},
}

func run(ctx context.Context, args []string) int {
	selected := slices.IndexFunc(modes, func(m mode) bool { return len(args) > 0 && m.name == args[0] })
	if selected < 0 {
		fmt.Fprintln(os.Stderr, "usage: compare MODE [flags]; compare MODE --help lists the flags\n\nmodes:")
		for _, m := range modes {
			fmt.Fprintf(os.Stderr, "  %-9s %s\n", m.name, m.about)
		}
		return 2
	}
	o := options{proxy: args[0] == "grpc"}
	fs := pflag.NewFlagSet("compare "+args[0], pflag.ContinueOnError)
	fs.StringVar(&o.binary, "binary", filepath.Join("bin", "peregrine"), "peregrine's binary")
	fs.StringVar(&o.dir, "dir", os.TempDir(), "parent directory of the temporary stores")
	fs.StringVar(&o.heap, "heap", "4g", "heap size of the Apache broker (-Xms and -Xmx)")
	fs.DurationVar(&o.warm, "warm", 60*time.Second, "warm-up time for Apache (per row in budget mode)")
	fs.DurationVar(&o.duration, "duration", 10*time.Second, "measured time of one run")
	fs.IntVar(&o.rounds, "rounds", 3, "runs of each row on each broker")
	fs.IntVar(&o.segments, "segments", 3, "recovery: number of 1 GiB log segments")
	fs.IntVar(&o.topics, "topics", 1250, "memory: topics with a message in each of their 8 queues")
	fs.DurationVar(&o.burst, "burst", 60*time.Second, "dispatch, burst: duration of the measured load")
	fs.StringVar(&o.only, "only", "", "budget, tails: run only rows whose name contains this text")
	fs.StringVar(&o.results, "results", filepath.Join("perf", "results"), "budget, limits: directory for results; empty disables saving")
	fs.StringVar(&o.jsonFile, "json", "", "write all reports to this file")
	fill := fs.Bool("fill-memory", true, "fill free memory with page cache before each load")
	if err := fs.Parse(strings.Fields(modes[selected].defaults)); err != nil {
		panic("BUG: " + err.Error())
	}
	fs.Visit(func(f *pflag.Flag) { f.DefValue = f.Value.String() }) // for --help
	if err := fs.Parse(args[1:]); err != nil {
		if !errors.Is(err, pflag.ErrHelp) {
			fmt.Fprintln(os.Stderr, err)
		}
		return 2
	}
	dir, err := os.MkdirTemp(o.dir, "peregrine-compare-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	if *fill {
		if o.memory, err = newMemoryFiller(dir); err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 1
		}
	}
	if o.binary, err = filepath.Abs(o.binary); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	alone := map[string]func() (bool, error){
		"idle":     func() (bool, error) { return measureIdle(ctx, o.binary, dir) },
		"recovery": func() (bool, error) { return compareRecovery(ctx, o, dir) },
		"tails":    func() (bool, error) { return measureTails(ctx, o, dir) },
		"limits":   func() (bool, error) { return true, measureLimits(ctx, o, dir) },
	}
	if measure := alone[args[0]]; measure != nil {
		return exitCode(measure())
	}
	ours, err := startPeregrine(o.binary, filepath.Join(dir, "peregrine"), nil)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer stopBroker(ours)
	if args[0] == "longpoll" {
		return bench.Main([]string{"longpoll", "--addr", ours.Addr()}, os.Stdout, os.Stderr)
	}
	oursOnly := map[string]func() (bool, error){
		"delay":    func() (bool, error) { return measureDelays(ctx, ours.Addr()) },
		"hotkey":   func() (bool, error) { return measureHotKey(ctx, o, ours.Addr()) },
		"dispatch": func() (bool, error) { return measureDispatch(ctx, o, ours) },
		"burst":    func() (bool, error) { return measureBurst(ctx, o, ours) },
	}
	if measure := oursOnly[args[0]]; measure != nil {
		return exitCode(measure())
	}
	theirs, err := startApache(o, filepath.Join(dir, "apache"))
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer stopBroker(theirs)
	switch args[0] {
	case "budget":
		return exitCode(compareBudget(ctx, o, dir, theirs, ours))
	case "grpc":
		return exitCode(compareGRPC(ctx, o, theirs, ours))
	case "producer":
		return exitCode(compareProducer(ctx, o, dir, theirs, ours))
	case "memory":
		return exitCode(compareMemory(ctx, o, dir, theirs, ours))
	default:
		return exitCode(compareSpeed(ctx, o, theirs, ours))
	}
}

// exitCode prints err, if any, and returns the process exit code.
func exitCode(passed bool, err error) int {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
	if err != nil || !passed {
		return 1
	}
	return 0
}

func startPeregrine(binary, dir string, settings map[string]string) (*interop.Peregrine, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	return interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: dir, Settings: settings})
}

func toolchain() (*interop.Toolchain, error) {
	root, err := filepath.Abs("interop")
	return &interop.Toolchain{Root: root}, err
}

func startApache(o options, dir string) (*interop.Apache, error) {
	tools, err := toolchain()
	if err != nil {
		return nil, err
	}
	classPathOf := tools.ServerClassPath
	if o.proxy {
		classPathOf = tools.ProxyClassPath
	}
	classPath, err := classPathOf(apacheVersion)
	if err != nil {
		return nil, fmt.Errorf("resolving Apache RocketMQ (run from the repository root): %w", err)
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	return interop.StartApache(interop.ApacheOptions{ClassPath: classPath, Dir: dir, Heap: o.heap, JVM: apacheJVM(), Proxy: o.proxy})
}

func stopBroker(b interop.Broker) {
	if err := b.Stop(syscall.SIGTERM); err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
}
