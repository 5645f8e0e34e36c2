package bench

import (
	"fmt"
	"math"
	"runtime"
	"slices"
	"time"

	hdr "github.com/HdrHistogram/hdrhistogram-go"

	"peregrine/bench/cpuprofile"
	"peregrine/bench/workload"
	"peregrine/internal/sysio"
)

// Report is the result of one run, as written by --json. Times are in nanoseconds unless the name
// says otherwise.
type Report struct {
	Conditions Conditions `json:"conditions"`

	Seconds     float64 `json:"seconds"`     // measured length
	Interrupted bool    `json:"interrupted"` // ended early by the user
	Rate        float64 `json:"rate"`        // acknowledged messages/s
	BytesRate   float64 `json:"bytesRate"`   // body bytes/s, after compression

	// The bytes per second on the load's connections, without the headers of TCP and IP.
	NetworkIn  float64 `json:"networkIn"` // to the brokers
	NetworkOut float64 `json:"networkOut"`

	Offered   uint64 `json:"offered,omitempty"` // open loop: scheduled messages
	Skipped   uint64 `json:"skipped,omitempty"` // open loop: dropped at the in-flight limit
	Sent      uint64 `json:"sent"`
	Acked     uint64 `json:"acked"` // includes the drain but not the warm-up
	Unmatched uint64 `json:"strange,omitempty"`

	Consume *ConsumeResult `json:"consume,omitempty"`

	BrokerCPU        *BrokerCPU          `json:"brokerCpu,omitempty"`
	BrokerCPUMissing string              `json:"brokerCpuMissing,omitempty"` // why BrokerCPU is nil
	Profile          *cpuprofile.Profile `json:"profile,omitempty"`          // with Options.ProfileDir

	Errors       []ErrorCount  `json:"errors,omitempty"` // of the whole run, warm-up included
	Reconnects   int           `json:"reconnects,omitempty"`
	OutageMax    time.Duration `json:"outageMaxNs,omitempty"` // longest time without a connection
	Response     *Latency      `json:"response,omitempty"`    // open loop: from the intended send time
	Service      *Latency      `json:"service"`               // from the actual send time
	GeneratorLag *Latency      `json:"generatorLag,omitempty"`
	Clamped      uint64        `json:"clamped,omitempty"` // latencies above the histogram's range
	Spikes       []Spike       `json:"spikes,omitempty"`  // the worst, the longest first

	GeneratorCores float64         `json:"generatorCores"` // the generator's average CPU use
	GeneratorBusy  float64         `json:"generatorBusy"`  // share of the time in which its busiest thread worked
	Dispatch       *DispatchResult `json:"dispatch,omitempty"`
	Series         []SeriesPoint   `json:"series"`
	Phases         []PhaseResult   `json:"phases,omitempty"`
	Warnings       []string        `json:"warnings,omitempty"`
	Failures       []string        `json:"failures,omitempty"` // any entry makes the exit code 1

	stored              uint64 // acknowledged messages, with the warm-up
	profileMissing      string // why Profile is nil or incomplete, if a profile was asked for
	mishandled          string // see describeMishandled; for commands that excuse the other failures
	haveConsumersLagged bool   // only `bench plan` finds that out
	hasMissedRate       bool
	isOrdered           bool
	lagFailure          string // the element of Failures that is about generator lag, or ""

	// A stream of a workload was at its full strength from began until fullUntil.
	began, fullUntil, lastResponse time.Time
}

// Conditions describes the workload and environment of a run.
type Conditions struct {
	Machine     sysio.Machine `json:"machine"`
	Time        time.Time     `json:"time"`
	Brokers     []Broker      `json:"brokers"`
	Probe       *Probe        `json:"probe,omitempty"`
	Command     string        `json:"command"`            // send, pull …
	Mode        string        `json:"mode"`               // "open loop" or "closed loop"
	Arrivals    string        `json:"arrivals,omitempty"` // open loop: "constant" or "Poisson"
	TargetRate  float64       `json:"targetRate,omitempty"`
	Protocol    string        `json:"protocol"`
	Topic       string        `json:"topic"`
	Topics      int           `json:"topics"`
	BodyBytes   int           `json:"bodyBytes,omitempty"` // 0 with SizeMix or without producers
	SizeMix     SizeMix       `json:"sizeMix,omitempty"`
	Compression float64       `json:"compression,omitempty"` // target compression ratio
	Batch       int           `json:"batch"`
	Connections int           `json:"connections"`
	Inflight    int           `json:"inflight"` // per connection (closed loop) or total (open loop)
	Encoding    string        `json:"encoding"`
	TLS         bool          `json:"tls,omitempty"`
	Signed      bool          `json:"signed,omitempty"`
	Tags        string        `json:"tags"`
	Keys        bool          `json:"keys"`
	Key         string        `json:"key,omitempty"`        // the same for all messages
	Properties  int           `json:"properties,omitempty"` // user properties per message
	Threads     int           `json:"threads"`
	Warmup      float64       `json:"warmupSeconds"`

	Groups          int     `json:"groups,omitempty"`
	PullConnections int     `json:"pullConnections,omitempty"` // of each group
	PullBatch       int     `json:"pullBatch,omitempty"`
	Filter          string  `json:"filter,omitempty"`
	Backlog         int     `json:"backlog,omitempty"`
	Delayed         float64 `json:"delayed,omitempty"` // share of messages

	// Details has what else shapes the load, for the comparison of two results.
	Details string `json:"details,omitempty"`
}

// Broker describes a broker under test. Fields that it does not report are empty.
type Broker struct {
	Addr     string            `json:"addr"`
	Name     string            `json:"name,omitempty"`
	Version  string            `json:"version,omitempty"`
	Settings map[string]string `json:"settings,omitempty"`
	Queues   int               `json:"queues"`
}

// ErrorCount is the number of messages that failed with one code.
type ErrorCount struct {
	Code   int32  `json:"code"`
	Name   string `json:"name"`
	Count  uint64 `json:"count"`
	Remark string `json:"remark,omitempty"` // an example
}

// Latency is a latency distribution in nanoseconds.
type Latency struct {
	Count  int64   `json:"count"`
	MeanNs float64 `json:"meanNs"`
	MinNs  int64   `json:"minNs"`
	P50Ns  int64   `json:"p50Ns"`
	P90Ns  int64   `json:"p90Ns"`
	P99Ns  int64   `json:"p99Ns"`
	P999Ns int64   `json:"p99_9Ns"`
	P9999  int64   `json:"p99_99Ns"`
	MaxNs  int64   `json:"maxNs"`

	Curve []float64 `json:"curveMs,omitempty"` // see curveOf
}

func latencyOf(h *hdr.Histogram) *Latency {
	if h == nil {
		return nil
	}
	if h.TotalCount() == 0 {
		return &Latency{}
	}
	return &Latency{
		Count: h.TotalCount(), MeanNs: h.Mean(), MinNs: h.Min(), P50Ns: h.ValueAtPercentile(50), P90Ns: h.ValueAtPercentile(90),
		P99Ns: h.ValueAtPercentile(99), P999Ns: h.ValueAtPercentile(99.9), P9999: h.ValueAtPercentile(99.99), MaxNs: h.Max(),
		Curve: curveOf(h),
	}
}

// curveOf returns latencies in milliseconds at 0, 0.1, 0.2, ... nines (p50 is 0.3 nines, p99 is 2),
// as far as the sample count allows.
func curveOf(h *hdr.Histogram) (curve []float64) {
	for i := 0; ; i++ {
		beyond := math.Pow(10, -float64(i)/10)
		if beyond*float64(h.TotalCount()) < 1 {
			return curve
		}
		curve = append(curve, float64(h.ValueAtPercentile(100*(1-beyond)))/1e6)
	}
}

func conditionsOf(o *Options) Conditions {
	c := Conditions{
		Machine: sysio.Fingerprint(""), Time: time.Now().Round(time.Second), Mode: "closed loop", Topic: o.Topic,
		BodyBytes: o.Size, SizeMix: o.SizeMix, Compression: o.Compression, Batch: o.Batch,
		Connections: o.Connections, Inflight: o.Inflight, Encoding: o.Encoding.String(), Tags: o.Tags, Keys: o.Keys,
		Key: o.Key, Properties: o.Properties, Threads: o.Threads, Warmup: o.Warmup.Seconds(),
		TLS: o.Security.TLS != nil, Signed: o.Security.Credentials.AccessKey != "",
	}
	c.Command = o.Mode
	c.Details = fmt.Sprintf("%s, %s, %d queues, delay %v, processing %v, backlog %d, tags %q, keys %t, phases %v", o.Kind, o.Protocol,
		o.Queues, o.Delay, o.Processing, o.Backlog, o.Tags, o.Keys, o.Shape)
	c.Protocol = o.Protocol
	c.Topics = o.Topics
	c.TLS = c.TLS || (o.Protocol == ProtocolGRPC && o.GRPCTLS)
	if len(o.SizeMix) > 0 || o.Connections == 0 {
		c.BodyBytes = 0
	}
	if o.consumes != consumeNothing {
		c.Groups = o.Groups
		c.PullConnections = o.PullConnections
		c.PullBatch = o.PullBatch
		c.Filter = o.Filter
		c.Backlog = o.Backlog
		c.Delayed = o.Delayed
	}
	if o.Rate > 0 {
		c.Mode = "open loop"
		c.Arrivals = "constant"
		c.TargetRate = o.Rate
		c.Inflight = o.MaxInflight
		if o.Poisson {
			c.Arrivals = "Poisson"
		}
	}
	return c
}

// title describes the workload in one line.
func (c *Conditions) title() string {
	load := fmt.Sprintf("closed loop, %d in flight each", c.Inflight)
	if c.TargetRate > 0 {
		load = fmt.Sprintf("open loop, %.0f messages/s, %s arrivals, at most %d in flight", c.TargetRate, c.Arrivals, c.Inflight)
	}
	batch := ""
	if c.Batch > 1 {
		batch = fmt.Sprintf(" in batches of %d", c.Batch)
	}
	many := "s"
	if c.Connections == 1 {
		many = ""
	}
	size := fmt.Sprint(c.BodyBytes)
	if len(c.SizeMix) > 0 {
		size = c.SizeMix.String()
	}
	if c.Compression > 0 {
		batch = fmt.Sprintf(" compressed to %.0f %%", 100*c.Compression)
	}
	framing := c.Encoding + " headers"
	if c.Protocol == ProtocolGRPC {
		framing = "gRPC"
	}
	title := fmt.Sprintf("%s %s B%s, %d connection%s, %s, %s", c.Command, size, batch, c.Connections, many, load, framing)
	if c.Connections == 0 { // the size of existing messages is unknown
		title = c.Command + ", " + framing
	}
	if c.Signed {
		title += ", signed"
	}
	if c.TLS {
		title += ", TLS"
	}
	if c.Topics > 1 {
		title += fmt.Sprintf(", %d topics", c.Topics)
	}
	if c.Groups > 0 {
		title += fmt.Sprintf("; consumer groups: %d, with %d connections each, %d messages per %s",
			c.Groups, c.PullConnections, c.PullBatch, c.pollName())
	}
	if c.Filter != "" {
		title += fmt.Sprintf(", filter %q", c.Filter)
	}
	return title
}

// pollName returns the name of the request with which the consumers ask for messages.
func (c *Conditions) pollName() string {
	if c.Protocol == ProtocolGRPC {
		return "receive"
	}
	return c.Protocol
}

// fill computes the report from a finished run.
func (rep *Report) fill(r *run, out *outcome) {
	w := out.whole
	rep.Interrupted = out.interrupted
	rep.Seconds = max(float64(out.windowNs)/1e9, 0)
	if out.windowNs > 0 {
		rep.Rate = float64(out.ackedInWindow) / rep.Seconds
		rep.BytesRate = float64(out.ackedBytes) / rep.Seconds
		rep.NetworkIn = float64(out.written) / rep.Seconds
		rep.NetworkOut = float64(out.read) / rep.Seconds
	}
	rep.Offered = w.offered
	rep.Skipped = w.skipped
	rep.Sent = w.sent + out.warmup.sent
	rep.Unmatched = w.unmatched
	rep.Acked = uint64(w.service.TotalCount()+out.warmup.service.TotalCount()) * uint64(r.opts.Batch)
	all := w.errors
	all.merge(&out.warmup.errors)
	for _, e := range all.rows[:all.n] {
		rep.Errors = append(rep.Errors, ErrorCount{Code: e.code, Name: codeName(e.code), Count: e.count, Remark: e.remark})
	}
	rep.Reconnects = w.reconnects + out.warmup.reconnects
	rep.OutageMax = time.Duration(max(w.outageMaxNs, out.warmup.outageMaxNs))
	rep.Response = latencyOf(w.response)
	rep.Service = latencyOf(w.service)
	rep.GeneratorLag = latencyOf(w.lag)
	rep.Clamped = w.clampedCount
	rep.GeneratorCores = out.cores
	rep.GeneratorBusy = min(out.generatorBusy, 1)
	rep.stored = out.ackedTotal
	rep.isOrdered = r.opts.Kind == workload.Ordered
	rep.Series = out.measured
	rep.Phases = out.phases.finish(r.opts.Shape, out.measured)
	rep.began = r.timeOf(r.boundaries[0])
	rep.fullUntil = r.timeOf(r.fullUntilNs())
	rep.lastResponse = r.timeOf(out.lastResponseNs)
	rep.fillConsume(r, out)
	rep.fillCPU(out)
	rep.validate(r)
}

// wantedRate returns the rate that an open loop must reach. In a short run, Poisson arrivals can
// fall several percent below the target, so the offered rate caps it.
func (rep *Report) wantedRate(r *run) float64 {
	if r.opts.Poisson && rep.Seconds > 0 {
		return min(r.opts.Rate*r.opts.Shape.Peak(), float64(rep.Offered)/rep.Seconds)
	}
	return r.opts.Rate
}

// hadNoArrival reports whether a stream is so rare that, by chance, no message was due.
func (rep *Report) hadNoArrival() bool {
	return rep.Conditions.Arrivals == "Poisson" && rep.Offered == 0
}

// validate fills in Warnings and Failures.
func (rep *Report) validate(r *run) {
	warn := func(format string, args ...any) { rep.Warnings = append(rep.Warnings, fmt.Sprintf(format, args...)) }
	fail := func(format string, args ...any) { rep.Failures = append(rep.Failures, fmt.Sprintf(format, args...)) }
	if rep.profileMissing != "" {
		warn("%s", rep.profileMissing)
	}
	m := rep.Conditions.Machine
	if m.Load[0] > 0.5*float64(m.LogicalCores) {
		warn("the machine was busy: load average %.1f on %d cores before the run", m.Load[0], m.LogicalCores)
	}
	if slices.ContainsFunc(r.targets, func(t *target) bool { return t.ap.Addr().IsLoopback() }) {
		warn("broker and generator share this machine's %d cores, which affects rates and latencies", runtime.NumCPU())
	}
	if rep.GeneratorLag != nil && rep.GeneratorLag.P99Ns > int64(lateGeneratorMax) {
		warn("response times include generator lag (p99 %s); the p99 service time, which excludes it, is %s",
			short(rep.GeneratorLag.P99Ns), short(rep.Service.P99Ns))
		if main, _ := rep.MainLatency(); rep.GeneratorLag.P99Ns > int64(lateGeneratorBad) && rep.GeneratorLag.P99Ns*2 > main.P99Ns {
			fail("generator lag (p99 %s) dominates the measured latencies: this command has sent its requests late, so the latencies "+
				"say little about the broker; use an idle machine, or a lower rate", short(rep.GeneratorLag.P99Ns))
			rep.lagFailure = rep.Failures[len(rep.Failures)-1]
		}
	}
	if rep.Clamped > 0 {
		warn("%d latencies were clamped to %v", rep.Clamped, time.Duration(latencyMaxNs))
	}
	if rep.Unmatched > 0 {
		warn("%d responses matched no request", rep.Unmatched)
	}
	for _, b := range rep.Conditions.Brokers {
		switch flush := b.Settings["flushDiskType"]; {
		case rep.Conditions.Command != "sync" || flush == "SYNC_FLUSH":
		case flush == "":
			warn("%s does not report its flushDiskType and may respond without syncing", b.Addr)
		default:
			fail("%s responds without syncing: flushDiskType is %q", b.Addr, flush)
		}
	}
	if rep.Interrupted {
		fail("interrupted after %.1f of %.1f measured seconds", rep.Seconds, r.opts.Duration.Seconds())
	}
	rep.validateConsume(r, warn, fail)
	for _, e := range rep.Errors {
		fail("%d messages or requests failed, warm-up included: %s", e.Count, e.Name)
		if e.Code == codeNoResponse {
			warn("latencies exclude requests that got no response, so the longest waits are missing")
		}
	}
	if rep.Acked == 0 && r.opts.Connections > 0 && !rep.Interrupted && !rep.hadNoArrival() {
		fail("no message was acknowledged")
	}
	if r.opts.Rate > 0 && !rep.Interrupted {
		wanted := rep.wantedRate(r)
		rep.hasMissedRate = rep.Skipped > 0 || rep.Rate < targetRateShare*wanted
		if rep.Skipped > 0 {
			fail("target missed: %d of %d messages were skipped at the limit of %d in flight", rep.Skipped, rep.Offered, r.opts.MaxInflight)
		} else if rep.hasMissedRate {
			fail("target missed: %.0f of %.0f messages/s", rep.Rate, wanted)
		}
	}
	if d := rep.Dispatch; d != nil && !d.InTime {
		if d.CaughtUp {
			fail("dispatch caught up %.2f s after the run (limit %v): the rate does not count", d.AfterSeconds, dispatchLagMax)
		} else {
			fail("dispatch is lagging: %d of %d messages are visible after %.0f s", d.Grown, d.Acknowledged, d.AfterSeconds)
		}
	}
}
