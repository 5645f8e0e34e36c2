package generator

import (
	"fmt"
	"runtime"
	"slices"
	"time"

	"peregrine/bench/measure"
	"peregrine/bench/report"
	"peregrine/bench/workload"
	"peregrine/internal/sysio"
)

func conditionsOf(o *Options) report.Conditions {
	c := report.Conditions{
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
	c.TLS = c.TLS || (o.Protocol == workload.ProtocolGRPC && o.GRPCTLS)
	if len(o.SizeMix) > 0 || o.Connections == 0 {
		c.BodyBytes = 0
	}
	if o.Consumes != ConsumeNothing {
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

// fillReport computes the report from a finished run.
func (r *run) fillReport(rep *report.Report, out *outcome) {
	w := out.whole
	rep.Interrupted = out.interrupted
	rep.Seconds = max(float64(out.windowNs)/1e9, 0)
	if out.windowNs > 0 {
		rep.Rate = float64(out.ackedInWindow) / rep.Seconds
		rep.BytesRate = float64(out.ackedBytes) / rep.Seconds
		rep.NetworkIn = float64(out.written) / rep.Seconds
		rep.NetworkOut = float64(out.read) / rep.Seconds
	}
	rep.Offered = w.Offered
	rep.Skipped = w.Skipped
	rep.Sent = w.Sent + out.warmup.Sent
	rep.Unmatched = w.Unmatched
	rep.Acked = uint64(w.Service.TotalCount()+out.warmup.Service.TotalCount()) * uint64(r.opts.Batch)
	all := w.Errors
	all.Merge(&out.warmup.Errors)
	for _, e := range all.All() {
		rep.Errors = append(rep.Errors, report.ErrorCount{Code: e.Code, Name: measure.CodeName(e.Code), Count: e.Count, Remark: e.Remark})
	}
	rep.Reconnects = w.Reconnects + out.warmup.Reconnects
	rep.OutageMax = time.Duration(max(w.OutageMaxNs, out.warmup.OutageMaxNs))
	rep.Response = measure.LatencyOf(w.Response)
	rep.Service = measure.LatencyOf(w.Service)
	rep.GeneratorLag = measure.LatencyOf(w.Lag)
	rep.Clamped = w.ClampedCount
	rep.GeneratorCores = out.cores
	rep.GeneratorBusy = min(out.generatorBusy, 1)
	rep.Stored = out.ackedTotal
	rep.StreamKind = r.opts.Kind
	rep.Series = out.measured
	rep.Phases = out.phases.Finish(out.measured)
	rep.Began = r.timeOf(r.boundaries[0])
	rep.FullUntil = r.timeOf(r.fullUntilNs())
	rep.LastResponse = r.timeOf(out.lastResponseNs)
	r.fillConsume(rep, out)
	fillCPU(rep, out)
	r.validate(rep)
}

// wantedRate returns the rate that an open loop must reach. In a short run, Poisson arrivals can
// fall several percent below the target, so the offered rate caps it.
func (r *run) wantedRate(rep *report.Report) float64 {
	if r.opts.Poisson && rep.Seconds > 0 {
		return min(r.opts.Rate*r.opts.Shape.Peak(), float64(rep.Offered)/rep.Seconds)
	}
	return r.opts.Rate
}

// validate fills in Warnings and Failures.
func (r *run) validate(rep *report.Report) {
	warn := func(format string, args ...any) { rep.Warnings = append(rep.Warnings, fmt.Sprintf(format, args...)) }
	fail := func(format string, args ...any) { rep.Failures = append(rep.Failures, fmt.Sprintf(format, args...)) }
	if rep.ProfileMissing != "" {
		warn("%s", rep.ProfileMissing)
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
			report.Duration(rep.GeneratorLag.P99Ns), report.Duration(rep.Service.P99Ns))
		if main, _ := rep.MainLatency(); rep.GeneratorLag.P99Ns > int64(LateGeneratorBad) && rep.GeneratorLag.P99Ns*2 > main.P99Ns {
			fail("generator lag (p99 %s) dominates the measured latencies: this command has sent its requests late, so the latencies "+
				"say little about the broker; use an idle machine, or a lower rate", report.Duration(rep.GeneratorLag.P99Ns))
			rep.LagFailure = rep.Failures[len(rep.Failures)-1]
		}
	}
	if rep.Clamped > 0 {
		warn("%d latencies were clamped to %v", rep.Clamped, time.Duration(measure.LatencyMaxNs))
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
	r.validateConsume(rep, warn, fail)
	for _, e := range rep.Errors {
		fail("%d messages or requests failed, warm-up included: %s", e.Count, e.Name)
		if e.Code == measure.CodeNoResponse {
			warn("latencies exclude requests that got no response, so the longest waits are missing")
		}
	}
	if rep.Acked == 0 && r.opts.Connections > 0 && !rep.Interrupted && !rep.HadNoArrival() {
		fail("no message was acknowledged")
	}
	if r.opts.Rate > 0 && !rep.Interrupted {
		wanted := r.wantedRate(rep)
		rep.HasMissedRate = rep.Skipped > 0 || rep.Rate < targetRateShare*wanted
		if rep.Skipped > 0 {
			fail("target missed: %d of %d messages were skipped at the limit of %d in flight", rep.Skipped, rep.Offered, r.opts.MaxInflight)
		} else if rep.HasMissedRate {
			fail("target missed: %.0f of %.0f messages/s", rep.Rate, wanted)
		}
	}
	if d := rep.Dispatch; d != nil && !d.InTime {
		if d.CaughtUp {
			fail("dispatch caught up %.2f s after the run (limit %v): the rate does not count", d.AfterSeconds, DispatchLagMax)
		} else {
			fail("dispatch is lagging: %d of %d messages are visible after %.0f s", d.Grown, d.Acknowledged, d.AfterSeconds)
		}
	}
}
