package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/bench"
	"peregrine/internal/sysio"
	"peregrine/interop"
	"peregrine/wire"
)

// Names of the servers under test.
const (
	apache        = "apache"
	peregrine     = "peregrine"
	peregrineSync = "peregrine, SYNC_FLUSH"
	bareGnet      = "bare gnet"         // sends canned responses and stores nothing
	bareSynced    = "bare gnet, synced" // also syncs the requests to disk first
)

// budgetRow is a workload and peregrine's targets for it.
type budgetRow struct {
	name    string
	mode    string // of the load generator
	change  func(*bench.Options)
	on      []string
	targets []target
}

func (r budgetRow) options() bench.Options {
	o, _ := bench.OptionsOf(r.mode)
	r.change(&o)
	return o
}

// loadOn returns the row's workload for one server. Each pull run gets a new topic, because brokers
// return smaller batches of old messages.
func (r budgetRow) loadOn(s server, run string, duration time.Duration) bench.Options {
	o := r.options()
	if r.mode == "pull" {
		o.Topic += run
	}
	o.Addr, o.Duration, o.CheckDispatch = s.addr, duration, s.name != bareGnet && s.name != bareSynced && r.mode == "send"
	return o
}

// subject returns the server that the targets apply to.
func (r budgetRow) subject() string {
	if slices.Contains(r.on, peregrineSync) {
		return peregrineSync
	}
	return peregrine
}

// cpuRatioMax is the target CPU time per message, relative to Apache.
const cpuRatioMax = 0.2

// target is a metric and its bounds.
type target struct {
	what   string
	metric func(*bench.Report) float64
	show   func(float64) string
	of     string  // baseline server; "" for an absolute bound
	synced bool    // add the device's sync latency to the baseline
	least  float64 // 0 = no bound
	most   float64 // 0 = no bound
}

// rateOf returns the effective rate in messages per second. If dispatch lagged, the time it took to
// catch up is included.
func rateOf(r *bench.Report) float64 {
	if d := r.Dispatch; d != nil && !d.InTime && r.Rate > 0 {
		return float64(d.Grown) / (float64(d.Acknowledged)/r.Rate + d.AfterSeconds)
	}
	return handledRate(r)
}

// handledRate returns the consume rate if the workload has consumers, and otherwise the send rate.
func handledRate(r *bench.Report) float64 {
	if r.Consume != nil {
		return r.Consume.Rate
	}
	return r.Rate
}

func timesOf(r *bench.Report) *bench.Latency {
	l, _ := r.MainLatency()
	return l
}

func p50Of(r *bench.Report) float64  { return float64(timesOf(r).P50Ns) }
func p99Of(r *bench.Report) float64  { return float64(timesOf(r).P99Ns) }
func p999Of(r *bench.Report) float64 { return float64(timesOf(r).P999Ns) }

func showRate(v float64) string { return fmt.Sprintf("%.0f/s", v) }

func rate(of string, least float64) target {
	return target{what: "messages", metric: rateOf, show: showRate, of: of, least: least}
}

func times(what string, metric func(*bench.Report) float64, of string, most float64) target {
	return target{what: what, metric: metric, show: showTime, of: of, most: most}
}

func budgetRows() []budgetRow {
	shape := func(size, connections, inflight int, encoding wire.Encoding) func(*bench.Options) {
		return func(o *bench.Options) {
			o.Size, o.Connections, o.Inflight, o.Encoding = size, connections, inflight, encoding
		}
	}
	all := []string{apache, peregrine, bareGnet}
	sync := func(connections, inflight int) func(*bench.Options) {
		return func(o *bench.Options) {
			o.Connections, o.Inflight, o.Encoding, o.ProbeDir = connections, inflight, wire.EncodingBinary, ""
		}
	}
	plusSync := func(c target) target { c.synced = true; return c }
	return []budgetRow{
		{"send 128 B, 4 x 32, binary", "send", shape(128, 4, 32, wire.EncodingBinary), all,
			[]target{rate(apache, 10), rate(bareGnet, 0.6)}},
		{"send 128 B, 8 x 128, binary", "send", shape(128, 8, 128, wire.EncodingBinary), all,
			[]target{rate(apache, 10), rate(bareGnet, 0.5)}},
		{"send 128 B, 4 x 32, JSON", "send", shape(128, 4, 32, wire.EncodingJSON), all, []target{rate(apache, 8), rate(bareGnet, 0)}},
		{"send 1 KiB, 4 x 32, binary", "send", shape(1024, 4, 32, wire.EncodingBinary), all, []target{rate(apache, 10), rate(bareGnet, 0)}},
		{"send 4 KiB, 4 x 32, binary", "send", shape(4096, 4, 32, wire.EncodingBinary), all,
			[]target{rate(apache, 8), rate(bareGnet, 0.8)}},
		{"send 128 B, one in flight, binary", "send", shape(128, 1, 1, wire.EncodingBinary), all, []target{
			times("p50", p50Of, bareGnet, 1.5), times("p99", p99Of, bareGnet, 2), times("p99", p99Of, apache, 0)}},
		{"open loop, 50,000/s, 8 connections, binary", "send", func(o *bench.Options) {
			o.Connections, o.Rate, o.Encoding = 8, 50_000, wire.EncodingBinary
		},
			[]string{peregrine, bareGnet}, []target{times("p99", p99Of, bareGnet, 2), times("p99.9", p999Of, bareGnet, 3)}},
		{"SYNC_FLUSH, one in flight, binary", "send", sync(1, 1), []string{peregrine, peregrineSync, bareGnet, bareSynced}, []target{
			plusSync(times("p50", p50Of, bareGnet, 1.5)), times("p50", p50Of, bareSynced, 0), times("p99", p99Of, bareSynced, 0)}},
		{"SYNC_FLUSH, 4 x 32, binary", "send", sync(4, 32), []string{peregrine, peregrineSync, bareSynced},
			[]target{rate(peregrine, 0.7), rate(bareSynced, 0)}},
		{"SYNC_FLUSH, 8 x 128, binary", "send", sync(8, 128), []string{peregrine, peregrineSync, bareSynced},
			[]target{rate(peregrine, 0.8), rate(bareSynced, 0)}},
		{"batch 32 x 128 B, 4 x 4, binary", "send", func(o *bench.Options) {
			o.Batch, o.Inflight, o.Encoding = 32, 4, wire.EncodingBinary
		}, all, []target{
			rate(apache, 5), {what: "messages", metric: rateOf, show: showRate, least: 600_000}, rate(bareGnet, 0)}},
		{"pull hot, 32 per request, 4 connections", "pull", func(o *bench.Options) { o.Encoding = wire.EncodingBinary },
			all, []target{rate(apache, 5), rate(bareGnet, 0)}},
		{"end to end, 20,000/s", "e2e", func(o *bench.Options) { o.Encoding = wire.EncodingBinary }, []string{apache, peregrine},
			[]target{times("p99", p99Of, apache, 0.2)}},
	}
}

// sample is one run of one row.
type sample struct {
	Row    string        `json:"row"`
	On     string        `json:"on"`
	Round  int           `json:"round"`
	CPU    float64       `json:"coresPer100k,omitempty"` // broker cores per 100,000 messages/s
	Report *bench.Report `json:"report"`
}

// server is a process under test.
type server struct {
	name string
	addr string
	pid  int
	logs func() string
	http string // peregrine only
}

// compareBudget measures each row on its servers in alternating order and checks the targets. It
// prints the table and saves it with the reports.
func compareBudget(ctx context.Context, o options, dir string, theirs *interop.Apache, ours *interop.Peregrine) (passed bool, err error) {
	own, err := startPeregrine(o.binary, filepath.Join(dir, "sync"), map[string]string{"flushDiskType": "SYNC_FLUSH"})
	if err != nil {
		return false, err
	}
	defer stopBroker(own)
	bare, err := startBareGnet(ctx, o.binary)
	if err != nil {
		return false, err
	}
	defer bare.stop()
	synced, err := startBareGnet(ctx, o.binary, "--sync-dir", dir)
	if err != nil {
		return false, err
	}
	defer synced.stop()
	servers := map[string]server{
		apache:        {apache, theirs.Addr(), theirs.BrokerPID(), theirs.Logs, ""},
		peregrine:     {peregrine, ours.Addr(), ours.Process().Pid(), ours.Logs, ours.HTTPAddr()},
		peregrineSync: {peregrineSync, own.Addr(), own.Process().Pid(), own.Logs, own.HTTPAddr()}, bareGnet: bare.as(bareGnet),
		bareSynced: synced.as(bareSynced),
	}
	dev, err := probeDevice(dir)
	if err != nil {
		return false, err
	}
	rows := slices.DeleteFunc(budgetRows(), func(r budgetRow) bool { return !strings.Contains(r.name, o.only) })
	var all []sample
	if len(rows) == 0 {
		return false, fmt.Errorf("--only %q matches no row", o.only)
	}
	for _, r := range rows {
		if slices.Contains(r.on, apache) {
			if err := warmApache(ctx, o, theirs, r.loadOn(servers[apache], "Warm", o.warm)); err != nil {
				return false, err
			}
		}
		for round := range o.rounds {
			order := slices.Clone(r.on)
			if round%2 == 1 {
				slices.Reverse(order)
			}
			for _, name := range order {
				m, err := measureRow(ctx, o, r, servers[name], round)
				if err != nil {
					return false, fmt.Errorf("%s, %s: %w\n%s", r.name, name, err, servers[name].logs())
				}
				all = append(all, m)
				fmt.Fprintf(os.Stderr, "round %d  %-44s %-22s %10.0f/s  p50 %v  p99 %v%s\n", round+1, r.name, name, rateOf(m.Report),
					showTime(p50Of(m.Report)), showTime(p99Of(m.Report)), failures(m.Report))
			}
		}
	}
	text, missed, passed := budgetTable(rows, all, dev, o.memory.summary())
	profiles, profileErr := profileRows(ctx, o, missed, servers,
		filepath.Join(cmp.Or(o.results, dir), time.Now().Format(resultName)+"-profiles"))
	text += profiles // print the table even if profiling failed
	for _, s := range []side{{apache, theirs}, {peregrine, ours}, {peregrineSync, own}} {
		stopBroker(s.broker)
		summary, complete := verifyStore(ctx, o.binary, s.broker.StoreDir())
		text += fmt.Sprintf("\nStore of %s: %s\n", s.name, summary)
		passed = passed && (complete || s.name == apache)
	}
	fmt.Print(text)
	return passed, errors.Join(profileErr, saveResults(o, text, all))
}

// verifyStore runs dump --verify on dir. It returns a summary, and whether every record ever
// written was verified without problems.
func verifyStore(ctx context.Context, binary, dir string) (summary string, complete bool) {
	fmt.Fprintln(os.Stderr, "verifying", dir)
	cmd := exec.CommandContext(ctx, binary, "dump", "--verify", "--json", "--store", dir)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	var total struct {
		Level                                string
		Begin, End, Records, Findings, Notes int64
	}
	if json.Unmarshal([]byte(lines[len(lines)-1]), &total) != nil || total.Level != "total" {
		return fmt.Sprintf("dump --verify printed no totals (%v)", err), false
	}
	summary = fmt.Sprintf("log %d to %d: %d records, %d findings, %d notes",
		total.Begin, total.End, total.Records, total.Findings, total.Notes)
	if total.Begin != 0 {
		return summary + "; INCOMPLETE: retention deleted the oldest files, possibly because the disk filled up", false
	}
	return summary, err == nil
}

// warmApache runs an unmeasured load to warm up the JVM.
func warmApache(ctx context.Context, o options, theirs interop.Broker, warm bench.Options) error {
	fmt.Fprintf(os.Stderr, "warming Apache for %v\n", o.warm)
	if o.warm <= 0 {
		return nil
	}
	warm.Addr, warm.Duration = theirs.Addr(), o.warm
	if _, err := o.load(ctx, warm, os.Stderr); err != nil {
		return fmt.Errorf("%w\n%s", err, theirs.Logs())
	}
	return ctx.Err()
}

func measureRow(ctx context.Context, o options, r budgetRow, s server, round int) (m sample, err error) {
	opts := r.loadOn(s, fmt.Sprint(round), o.duration)
	if r.mode == "pull" { // fill the topic outside the measurement
		fill := opts
		fill.Warmup, fill.Duration = 0, time.Second
		if _, err := bench.Run(ctx, fill, io.Discard); err != nil {
			return m, err
		}
	}
	if err := o.prepare(ctx); err != nil {
		return m, err
	}
	m = sample{Row: r.name, On: s.name, Round: round + 1}
	before, err := sysio.CPUOf(s.pid)
	if err != nil {
		return m, err
	}
	if m.Report, err = bench.Run(ctx, opts, io.Discard); err != nil {
		return m, err
	}
	if d := m.Report.Dispatch; d != nil && s.name != apache { // Apache builds its index together with the queues
		_, index, err := catchUpTimes(s.addr, m.Report)
		if err != nil {
			return m, err
		}
		if index > catchUpMax {
			d.AfterSeconds, d.InTime = index.Seconds(), false
			m.Report.Failures = append(m.Report.Failures, fmt.Sprintf("the index took %v to catch up", index.Round(time.Millisecond)))
		}
	}
	after, err := sysio.CPUOf(s.pid)
	if err != nil {
		return m, err
	}
	// The CPU time includes warm-up and drain. The warm-up is assumed to run at the measured rate.
	m.CPU = perRate((after-before).Seconds()/(opts.Warmup+opts.Duration).Seconds(), m.Report)
	return m, ctx.Err()
}

// perRate scales v to 100,000 handled messages per second.
func perRate(v float64, r *bench.Report) float64 {
	if rate := handledRate(r); rate > 0 {
		return v / rate * 100_000
	}
	return 0
}

// budgetTable renders one Markdown row per target.
func budgetTable(rows []budgetRow, all []sample, dev *device, memory string) (text string, missed []budgetRow, passed bool) {
	passed = true
	median := func(row, on string, metric func(sample) float64) float64 {
		var values []float64
		for _, m := range all {
			if m.Row == row && m.On == on {
				values = append(values, metric(m))
			}
		}
		return bench.Median(values)
	}
	t := table.NewWriter()
	t.AppendHeader(table.Row{"row", "metric", "baseline", "baseline value", "peregrine", "ratio", "target", "result"})
	for _, r := range rows {
		subject, met := r.subject(), true
		for _, c := range r.targets {
			metric := func(m sample) float64 { return c.metric(m.Report) }
			ours := median(r.name, subject, metric)
			value, theirs, ratio := ours, "", ""
			if c.of != "" {
				base := median(r.name, c.of, metric)
				theirs = c.show(base)
				if c.synced {
					base += dev.syncP50
					theirs += " + sync " + c.show(dev.syncP50)
				}
				value = ours / base
				ratio = fmt.Sprintf("%.2f", value)
			}
			goal, result := "", ""
			switch {
			case c.least > 0:
				goal = fmt.Sprintf(">= %g", c.least)
			case c.most > 0:
				goal = fmt.Sprintf("<= %g", c.most)
			}
			if goal != "" {
				result = "met"
				if c.least > 0 && value < c.least || c.most > 0 && value > c.most {
					if result = ""; r.mode == "send" && c.least > 0 {
						result = dev.boundResult(r, ours, median(r.name, bareSynced, metric))
					}
					if result == "" {
						result, met = "MISSED", false
					}
				}
			}
			t.AppendRow(table.Row{r.name, c.what, c.of, theirs, c.show(ours), ratio, goal, result})
		}
		cpu := func(m sample) float64 { return m.CPU }
		cores := func(of string, theirs float64) {
			ours, goal, result := median(r.name, subject, cpu), "", ""
			if of == apache {
				if goal, result = fmt.Sprintf("<= %g", cpuRatioMax), "met"; ours/theirs > cpuRatioMax {
					result, met = "MISSED", false
				}
			}
			t.AppendRow(table.Row{r.name, "cores per 100,000/s", of, fmt.Sprintf("%.2f", theirs), fmt.Sprintf("%.2f", ours),
				fmt.Sprintf("%.2f", ours/theirs), goal, result})
		}
		for _, of := range r.on {
			if of != peregrine && of != peregrineSync {
				cores(of, median(r.name, of, cpu))
			}
		}
		cores("the generator", median(r.name, subject, func(m sample) float64 { return perRate(m.Report.GeneratorCores, m.Report) }))
		if !met {
			missed, passed = append(missed, r), false
		}
	}
	var b strings.Builder
	first := all[0].Report.Conditions
	fmt.Fprintf(&b, "Medians of %d interleaved runs; %s; load average %.2f before the first. %s %s\n\n%s\n",
		all[len(all)-1].Round, first.Machine, first.Machine.Load[0], memory, dev.summary(), t.RenderMarkdown())
	for _, m := range all {
		for _, f := range m.Report.Failures {
			// Apache's failures are reported but do not fail the comparison.
			passed = passed && m.On == apache
			fmt.Fprintf(&b, "\nNot clean: %s, %s, round %d, %.0f/s acknowledged, %.0f/s counted: %s",
				m.On, m.Row, m.Round, m.Report.Rate, rateOf(m.Report), f)
		}
	}
	return b.String() + "\n", missed, passed
}

// resultName is the time layout of result file names.
const resultName = "20060102-150405"

// saveResults writes the table and the reports to the results directory.
func saveResults(o options, text string, all []sample) error {
	if o.results == "" {
		return nil
	}
	if err := os.MkdirAll(o.results, 0o755); err != nil {
		return err
	}
	base := filepath.Join(o.results, time.Now().Format(resultName))
	if err := os.WriteFile(base+".md", []byte(text), 0o644); err != nil {
		return err
	}
	doc, err := json.MarshalIndent(all, "", " ")
	if err != nil {
		return err
	}
	return os.WriteFile(base+".json", append(doc, '\n'), 0o644)
}

// bareServer is a running `peregrine bench ceiling`.
type bareServer struct {
	addr string
	cmd  *exec.Cmd
}

func (b *bareServer) stop() {
	_ = b.cmd.Process.Signal(syscall.SIGTERM)
	_ = b.cmd.Wait()
}

func (b *bareServer) as(name string) server {
	return server{name, b.addr, b.cmd.Process.Pid, func() string { return "" }, ""}
}

// startBareGnet runs `peregrine bench ceiling` on a free port.
func startBareGnet(ctx context.Context, binary string, flags ...string) (*bareServer, error) {
	port, err := interop.FreePort()
	if err != nil {
		return nil, err
	}
	b := &bareServer{addr: fmt.Sprintf("127.0.0.1:%d", port)}
	b.cmd = exec.CommandContext(ctx, binary, append([]string{"bench", "ceiling", "--listen", b.addr}, flags...)...)
	out, err := b.cmd.StdoutPipe()
	if err == nil {
		err = b.cmd.Start()
	}
	if err != nil {
		return nil, err
	}
	var line [256]byte
	if _, err := out.Read(line[:]); err != nil { // its ready line
		b.stop()
		return nil, fmt.Errorf("bench ceiling: %w", err)
	}
	return b, nil
}
