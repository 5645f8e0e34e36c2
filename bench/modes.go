package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/bench/generator"
	"peregrine/bench/report"
	"peregrine/bench/requests"
	"peregrine/bench/workload"
	"peregrine/wire/client"
)

// mode is a named workload and its default options.
type mode struct {
	name    string
	summary string
	change  func(o *generator.Options)

	sends, consumes bool // select the producer and consumer flags
}

// sendMode is also the workload of a command that names none.
var sendMode = mode{name: "send", summary: "Measure sends at a fixed rate (open loop) or at full speed (closed loop)", sends: true,
	change: func(*generator.Options) {}}

var modes = []mode{
	sendMode,
	{name: "sync", summary: "Measure sends to a SYNC_FLUSH broker, and the sync latency of --probe-dir", sends: true,
		change: func(o *generator.Options) {
			o.Connections = 1
			o.Inflight = 1
			o.ProbeDir = "."
		}},
	{name: "pull", summary: "Measure consumers by reading a backlog repeatedly", consumes: true, change: func(o *generator.Options) {
		o.Consumes = generator.ConsumeRepeatedly
		o.Connections = 0
		o.Backlog = 200_000
	}},
	{name: "catchup", summary: "Measure how fast a backlog is read once, within --duration", consumes: true,
		change: func(o *generator.Options) {
			o.Consumes = generator.ConsumeOnce
			o.Connections = 0
			o.Backlog = 1_000_000
			o.Warmup = 0
			o.Duration = 10 * time.Minute
		}},
	{name: "e2e", summary: "Measure the latency from the intended send time to delivery", sends: true, consumes: true,
		change: func(o *generator.Options) {
			o.Consumes = generator.ConsumeArriving
			o.Rate = 20_000
		}},
	{name: "mixed", summary: "Measure delivery latency with several groups (one lagging), keys and delayed messages", sends: true,
		consumes: true, change: func(o *generator.Options) {
			o.Consumes = generator.ConsumeArriving
			o.Rate = 20_000
			o.Groups = 3
			o.Backlog = 1_000_000
			o.Keys = true
			o.Delayed = 0.05
		}},
}

const profileHTTPUsage = "address that serves the broker's /debug/pprof/; a local broker is asked for it"

// adaptDefaults changes the options whose flags were not given, and whose defaults do not suit the
// given flags.
func adaptDefaults(o *generator.Options, fs *pflag.FlagSet) {
	const costOfPop = 10 // roughly, in pulls
	if (o.GRPCAddr != "" || fs.Changed("grpc-tls")) && !fs.Changed("protocol") {
		o.Protocol = workload.ProtocolGRPC
	}
	if o.Mode == "plan" && o.Groups == 0 {
		o.Consumes = generator.ConsumeNothing
	}
	if o.Protocol == workload.ProtocolGRPC && !fs.Changed("delayed") {
		o.Delayed = 0
	}
	isCostly := o.Pops() && o.Consumes == generator.ConsumeArriving
	if isCostly && !fs.Changed("rate") {
		o.Rate /= costOfPop
	}
	if isCostly && !fs.Changed("backlog") {
		o.Backlog /= costOfPop
	}
}

// flags defines the mode's flags on fs.
func (m *mode) flags(fs *pflag.FlagSet, o *generator.Options) {
	fs.StringVar(&o.Addr, "addr", o.Addr, "the broker to measure, host:port")
	fs.StringVarP(&o.Namesrv,
		"namesrv", "n", "", "look up the topic's brokers at these name servers (host:port;host:port) instead of using --addr")
	fs.StringVar(&o.Protocol, "protocol", o.Protocol,
		"the clients: pull or pop for Remoting with that kind of consumer, or grpc for the SDKs of RocketMQ 5")
	fs.StringVar(&o.GRPCAddr, "grpc", "",
		"gRPC port of the broker or its proxy, host:port; implies --protocol grpc (default: the broker's own port, or 8081)")
	fs.BoolVar(&o.GRPCTLS, "grpc-tls", o.GRPCTLS, "use TLS for gRPC and accept any certificate, as the SDKs for Java and Go do by default")
	fs.IntVar(&o.Topics, "topics", o.Topics, "number of topics; several topics are named like --topic, with -0, -1 and so on appended")
	fs.StringVar(&o.Tags, "tags", o.Tags, "TAGS of every message; may be empty; "+requests.AmountPlaceholder+" stands for 00 to 99 in turn")
	fs.StringVar(&o.Topic, "topic", o.Topic, "topic; if its name starts with "+generator.DefaultTopic+" it is created with --queues queues")
	fs.BoolVar(&o.Keep, "keep", false, "do not delete the topic and groups that this command creates")
	fs.IntVar(&o.Queues, "queues", o.Queues, "number of each topic's queues that the benchmark uses")
	fs.IntVar(&o.Size, "size", o.Size, "message body size in bytes")
	if m.sends {
		fs.Var(&o.SizeMix, "size-mix", "weighted body sizes, such as 128:70,1024:25,4096:5; overrides --size")
		fs.Float64Var(&o.Compression, "compression", 0,
			fmt.Sprintf("compress bodies of at least %d bytes to this fraction of their size with zlib; 0 disables",
				requests.CompressBytesMin))
		fs.StringVar(&o.Group, "group", o.Group, "producer group, and prefix of the consumer groups")
		fs.IntVar(&o.Connections, "connections", o.Connections, "number of producer connections")
		fs.IntVar(&o.Inflight, "inflight", o.Inflight, "without --rate (closed loop): requests in flight per connection")
		fs.Float64Var(&o.Rate, "rate", o.Rate,
			"send this many messages per second, whatever the responses do (open loop); 0 sends as fast as responses arrive (closed loop)")
		fs.BoolVar(&o.Poisson, "poisson", o.Poisson, "with --rate: use Poisson arrivals instead of even spacing")
		fs.IntVar(&o.MaxInflight, "max-inflight", o.MaxInflight,
			"with --rate: limit on pending requests; further arrivals are skipped and counted")
		fs.IntVar(&o.Batch, "batch", o.Batch, "messages per request")
		fs.BoolVar(&o.Keys, "keys", o.Keys, "give every message a unique key in KEYS")
		fs.StringVar(&o.Key, "key", "", "give every message this key in KEYS")
		fs.IntVar(&o.Properties, "properties", 0, "user properties per message, of about 30 bytes each")
		fs.BoolVar(&o.CheckDispatch, "check-dispatch", false, "fail unless all acknowledged messages are visible to consumers within "+
			generator.DispatchLagMax.String())
	}
	if m.consumes {
		fs.IntVar(&o.Groups, "groups", o.Groups, "consumer groups; each receives every message of every topic")
		fs.StringVar(&o.Filter, "filter", "", `consume only these tags, as in "Tag00 || Tag01" with --tags Tag##, or what matches an `+
			`SQL92 expression, as in "amount < 50"; the messages then have the property amount, from 0 to 99`)
		fs.IntVar(&o.PullConnections, "pull-connections", o.PullConnections, "connections per consumer group")
		fs.IntVar(&o.PullBatch, "pull-batch", o.PullBatch, "maximum messages per pull, pop or receive")
		fs.IntVar(&o.Backlog, "backlog", o.Backlog, "messages required in the topic before the run; any shortfall is sent first"+
			map[bool]string{true: "; the last group starts by reading them", false: ""}[m.sends])
	}
	if m.sends && m.consumes {
		fs.Float64Var(&o.Delayed, "delayed", o.Delayed,
			"fraction of messages to delay, 0 to 1; checked for loss but excluded from latencies")
		fs.IntVar(&o.DelayLevel, "delay-level", o.DelayLevel, "delay level of the delayed messages")
	}
	fs.DurationVar(&o.Duration, "duration", o.Duration, "how long the benchmark measures, after the warm-up")
	fs.DurationVar(&o.Warmup, "warmup", o.Warmup, "how long the load runs before the benchmark begins to measure")
	fs.DurationVar(&o.Drain, "drain", o.Drain, "maximum wait for responses and deliveries after the last send")
	fs.IntVar(&o.Threads, "threads", 0, "threads that generate the load; 0 uses half the cores")
	fs.IntVar(&o.PID, "pid", 0, "process id of a local broker that does not report its CPU time, such as Apache RocketMQ")
	fs.StringVar(&o.ProfileDir,
		"profile", "", "show the broker's top costs; save its profiles, report.json and report.html with a flame graph in this directory")
	fs.StringVar(&o.ProfileHTTP, "profile-http", "", profileHTTPUsage)
	fs.StringVar(&o.ProbeDir, "probe-dir", o.ProbeDir, "measure the write and sync speed of this directory before the run; empty disables")
	fs.StringVar(&o.HistogramFile, "hdr", "", "write an HdrHistogram log (.hlog) with one histogram per second to this file")
}

// OptionsOf returns the default options of a workload: send, sync, pull, catchup, e2e or mixed.
func OptionsOf(name string) (o generator.Options, ok bool) {
	for _, m := range modes {
		if m.name == name {
			return m.options(), true
		}
	}
	return o, false
}

func (m *mode) options() generator.Options {
	o := generator.DefaultOptions()
	m.change(&o)
	o.Mode = m.name
	return o
}

// bindFlags adds the mode's flags to fs, except those in omit. After parsing, the returned function
// yields the validated options or a usage error.
func (m *mode) bindFlags(fs *pflag.FlagSet, omit []string) func() (generator.Options, error) {
	o := m.options()
	var all pflag.FlagSet
	m.flags(&all, &o)
	all.VisitAll(func(f *pflag.Flag) {
		if !slices.Contains(omit, f.Name) {
			fs.AddFlag(f)
		}
	})
	encoding := new("json")
	if !slices.Contains(omit, "encoding") {
		fs.StringVar(encoding, "encoding", *encoding, "header encoding of Remoting's sends and pulls: json or binary")
	}
	setSecurity := securityFlags(fs, &o.Security)
	return func() (_ generator.Options, err error) {
		o.Encoding, err = encodingOf(*encoding)
		adaptDefaults(&o, fs)
		if err == nil {
			err = cmp.Or(setSecurity(), o.Check())
		}
		lacksRate := o.Poisson && o.Rate == 0
		if err == nil && lacksRate && fs.Changed("poisson") && fs.Lookup("rate") != nil { // sweep sets the rate itself
			err = errors.New("--poisson requires --rate")
		}
		if err != nil {
			return o, usageErrorf("%v", err)
		}
		return o, nil
	}
}

const roundsMax = 100

const roundsUsage = "number of runs; several are reported as median, minimum and maximum"

func checkRounds(rounds int, o *generator.Options) error {
	writesFiles := o.HistogramFile != "" || o.ProfileDir != ""
	isOutOfRange := rounds < 1 || rounds > roundsMax
	if isOutOfRange || (rounds > 1 && writesFiles) {
		return usageErrorf("--rounds %d: expected 1 to %d, and 1 with --hdr or --profile", rounds, roundsMax)
	}
	return nil
}

func (m *mode) command() *cobra.Command {
	rounds := 1
	var out outputs
	cmd := &cobra.Command{Use: m.name, Short: m.summary}
	fs := cmd.Flags()
	options := m.bindFlags(fs, nil)
	fs.IntVar(&rounds, "rounds", rounds, roundsUsage)
	return withWorkload(cmd, options, &out, func(ctx context.Context, o generator.Options, stdout, stderr io.Writer) error {
		if err := checkRounds(rounds, &o); err != nil {
			return err
		}
		if hdr := o.HistogramFile; hdr != "" && (hdr == out.jsonFile || hdr == out.htmlFile) {
			return usageErrorf("--hdr %s: the file is already named for another report; give each report its own file", hdr)
		}
		var all report.Runs
		for i := range rounds {
			rep, err := generator.Run(ctx, o, stderr)
			if err != nil {
				return err
			}
			all.Rounds = append(all.Rounds, rep)
			if rounds > 1 {
				fmt.Fprintf(stderr, "run %d of %d: %s\n", i+1, rounds, rep.Line())
			}
			if ctx.Err() != nil {
				break
			}
		}
		all.Spread = report.Spreads(all.Rounds)
		var doc any = &all
		if rounds == 1 {
			doc = all.Rounds[0]
		}
		err := out.write(stdout, stderr, all.Write, doc, func() *report.Page { return report.PageOf(&all) })
		return cmp.Or(err, failIf(len(all.Failures()) > 0))
	})
}

// outputs holds the report destinations.
type outputs struct {
	jsonFile, htmlFile string
	json, markdown     bool
	hasProfiles        bool
}

// keepWithProfiles puts the reports in the directory of --profile, unless they have files already.
func (out *outputs) keepWithProfiles(dir string) {
	if dir != "" {
		out.hasProfiles = true
		out.jsonFile = cmp.Or(out.jsonFile, filepath.Join(dir, "report.json"))
		out.htmlFile = cmp.Or(out.htmlFile, filepath.Join(dir, "report.html"))
	}
}

func (out *outputs) flags(fs *pflag.FlagSet) {
	fs.Var(reportFile{&out.htmlFile, &out.jsonFile}, "html", "write a self-contained report with charts to this file")
	fs.BoolVar(&out.json, "json", false, "print the report as JSON")
	fs.Var(reportFile{&out.jsonFile, &out.htmlFile}, "json-file", "also write the report as JSON to this file")
	fs.BoolVar(&out.markdown, "markdown", false, "print tables as Markdown")
}

// reportFile is a flag for an output path. It validates the path up front, so that a typo does not
// waste a run.
type reportFile struct {
	path  *string
	other *string
}

func (f reportFile) String() string { return *f.path }
func (f reportFile) Type() string   { return "string" }
func (f reportFile) Set(path string) error {
	*f.path = path
	if path == "-" {
		return errors.New("expected a file")
	}
	if path == *f.other && path != "" {
		return errors.New("the file is already named for another report; give each report its own file")
	}
	if info, err := os.Stat(filepath.Dir(path)); err != nil {
		return err
	} else if !info.IsDir() {
		return fmt.Errorf("%s is not a directory", filepath.Dir(path))
	}
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		return fmt.Errorf("%s is a directory", path)
	}
	return nil
}

// write writes the report in each requested format.
func (out *outputs) write(stdout, stderr io.Writer, text func(w io.Writer, markdown bool), doc any, page func() *report.Page) error {
	var failed error
	if out.json {
		failed = writeJSON(stdout, doc)
	} else {
		text(stdout, out.markdown)
	}
	if out.hasProfiles {
		fmt.Fprintln(stderr, "report:", out.htmlFile)
	}
	return errors.Join(failed,
		writeFile(out.jsonFile, func(w io.Writer) error { return writeJSON(w, doc) }),
		writeFile(out.htmlFile, func(w io.Writer) error { return page().Write(w) }))
}

// writeFile does nothing if path is empty.
func writeFile(path string, write func(io.Writer) error) error {
	if path == "" {
		return nil
	}
	// The directory of --profile is missing if the command has ended before its profile.
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(write(f), f.Close())
}

// securityFlags adds the flags for credentials and TLS to fs. After parsing, the returned function
// sets s.
func securityFlags(fs *pflag.FlagSet, s *client.Security) func() error {
	var flags client.Flags
	flags.Add(fs)
	return func() (err error) {
		*s, err = flags.Security()
		return err
	}
}
