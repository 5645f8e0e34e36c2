package generator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"peregrine/bench/measure"
	"peregrine/bench/report"
	"peregrine/bench/workload"

	hdr "github.com/HdrHistogram/hdrhistogram-go"

	"peregrine/wire"
)

// Run runs a workload and returns its report. Progress and notices are written to notes. If ctx
// ends, the partial result is reported as interrupted. An error means that there is no result;
// failed checks are listed in Report.Failures instead.
func Run(ctx context.Context, opts Options, notes io.Writer) (*report.Report, error) {
	r := newRun(opts, time.Now())
	defer r.close()
	if err := r.prepare(ctx, notes); err != nil {
		return nil, err
	}
	if err := r.connect(ctx); err != nil {
		return nil, err
	}
	if opts.Started != nil {
		opts.Started()
	}
	return r.measure(ctx, newProgress(notes))
}

// newRun returns a run whose clock begins at base.
func newRun(opts Options, base time.Time) *run {
	return &run{opts: opts, base: base, baseMs: base.UnixMilli(), id: uint32(time.Now().UnixNano() >> 10)}
}

func (r *run) close() {
	for _, w := range r.workers {
		w.disconnectAll()
	}
	for _, t := range r.targets {
		t.close()
	}
}

// prepare creates the topics, the groups and the backlog.
func (r *run) prepare(ctx context.Context, notes io.Writer) error {
	o := &r.opts
	if err := o.Check(); err != nil {
		return err
	}
	topicExists, err := r.findTargets(notes)
	if err == nil {
		err = r.checkProcess()
	}
	if err != nil {
		return err
	}
	r.report = &report.Report{Conditions: conditionsOf(o)}
	if o.ProbeDir != "" {
		r.report.Conditions.Probe, err = measure.ProbeDevice(o.ProbeDir)
		if err != nil {
			return err
		}
	}

	r.newGroups()
	mayLackTopics := !topicExists || o.Topics > 1 // the name server was asked only for the first topic
	r.offsetsBefore, err = r.prepareBrokers(r.report, mayLackTopics && IsBenchTopic(o.Topic), notes)
	if err != nil || o.Consumes == ConsumeNothing {
		return err
	}
	return r.prepareConsumers(ctx, notes)
}

// connect opens the connections of the load.
func (r *run) connect(ctx context.Context) (err error) {
	r.workers, err = r.startWorkers()
	for began := time.Now(); errors.Is(err, errNoRoute) && time.Since(began) < routeWaitMax && ctx.Err() == nil; {
		time.Sleep(time.Second)
		r.workers, err = r.startWorkers()
	}
	return err
}

// measure runs the load, and completes the report.
func (r *run) measure(ctx context.Context, seen *progress) (*report.Report, error) {
	rep := r.report
	out, err := r.recordLoad(ctx, rep, seen)
	if err != nil {
		return nil, err
	}
	if r.opts.CheckDispatch {
		over := r.timeOf(out.lastResponseNs)
		rep.Dispatch, err = watchDispatch(ctx, r.targets, r.offsetsBefore, out.ackedTotal, over)
		if err != nil {
			return nil, fmt.Errorf("--check-dispatch: %w", err)
		}
	}
	r.fillReport(rep, out)
	rep.Spikes = r.spikes(out)
	return rep, nil
}

// findTargets sets r.targets. topicExists is true only if a name server knows the topic.
func (r *run) findTargets(notes io.Writer) (topicExists bool, err error) {
	o := &r.opts
	if o.Namesrv != "" {
		r.targets, topicExists, err = lookUpTargets(o.Namesrv, o.topicNames()[0], o.Queues, o.Security)
	} else {
		var t *target
		t, err = directTarget(o.Addr, o.Queues)
		r.targets = []*target{t}
	}
	if err != nil {
		r.targets = nil
		return false, err
	}
	for _, connections := range []int{o.Connections, o.PullConnections} {
		if connections > 0 && connections < len(r.targets) {
			fmt.Fprintf(notes, "%d connections are too few for all %d brokers of topic %s\n", connections, len(r.targets), o.Topic)
			r.targets = r.targets[:connections]
		}
	}
	if o.GRPCAddr != "" && len(r.targets) > 1 {
		return false, fmt.Errorf("--grpc names one server, but the topic is on %d brokers; leave it out, or choose a broker with --addr",
			len(r.targets))
	}
	return topicExists, nil
}

// prepareBrokers prepares topics and groups on each broker, and describes the broker in rep. With
// CheckDispatch, it returns the sum of the topics' maximum offsets.
func (r *run) prepareBrokers(rep *report.Report, createTopic bool, notes io.Writer) (offsetSum int64, err error) {
	o := &r.opts
	for _, t := range r.targets {
		broker, err := t.open(o)
		if err != nil {
			return 0, err
		}
		if err := prepareTopics(t, o, createTopic, notes); err != nil {
			return 0, err
		}
		if err := prepareGroups(t, r.groupNames(), o); err != nil {
			return 0, err
		}
		broker.Queues = t.queues
		rep.Conditions.Brokers = append(rep.Conditions.Brokers, broker)
		if o.CheckDispatch {
			n, err := maxOffsets(t)
			if err != nil {
				return 0, fmt.Errorf("--check-dispatch: %w", err)
			}
			offsetSum += n
		}
	}
	return offsetSum, nil
}

// open connects t.control, and describes the broker. If the broker cannot serve the workload, open
// fails before anything is created or sent. The caller must call close in either case.
func (t *target) open(o *Options) (b report.Broker, err error) {
	t.control, err = t.dialControl(o.Security)
	if err != nil {
		return b, err
	}
	if err := expectBroker(t.control); err != nil {
		return b, err
	}
	b = report.Broker{Addr: t.addr, Name: t.brokerName}
	b.Version, b.Settings = brokerFacts(t.control)
	t.ownName = cmp.Or(t.brokerName, b.Settings["brokerName"])
	t.topics = o.topicNames()
	switch {
	case o.Protocol == workload.ProtocolGRPC:
		return b, t.findGRPC(o.GRPCAddr)
	case o.Consumes == ConsumeNothing:
		return b, nil
	case o.Protocol == workload.ProtocolPop:
		err = t.expectPop()
	}
	return b, cmp.Or(err, expectFilter(t.control, o))
}

func (t *target) close() {
	if t.control != nil {
		t.control.Close()
	}
}

// ExpectWorkload fails unless o.Addr is a broker that can serve the workload.
func ExpectWorkload(o Options) error {
	t, err := directTarget(o.Addr, o.Queues)
	if err := cmp.Or(err, o.Check()); err != nil {
		return err
	}
	defer t.close()
	_, err = t.open(&o)
	return err
}

// prepareConsumers fills the backlog, and places the groups in it.
func (r *run) prepareConsumers(ctx context.Context, notes io.Writer) error {
	if err := r.findOffsets(ctx, notes); err != nil {
		return err
	}
	if err := r.surveyBacklog(ctx, notes); err != nil {
		return err
	}
	return r.placeGroups()
}

// recordLoad runs the load with the histogram log and the profiles that the options ask for.
func (r *run) recordLoad(ctx context.Context, rep *report.Report, seen *progress) (*outcome, error) {
	o := &r.opts
	var log *histogramLog
	if o.HistogramFile != "" {
		f, err := os.Create(o.HistogramFile)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		log = &histogramLog{w: hdr.NewHistogramLogWriter(f)}
		if err := log.begin(r.baseMs, rep.Conditions.Title()); err != nil {
			return nil, fmt.Errorf("%s: %w", o.HistogramFile, err)
		}
	}

	profiles, err := r.beginCapture(ctx, rep)
	if err != nil {
		return nil, err
	}
	out, err := r.load(ctx, log, seen)
	if err != nil {
		return nil, err
	}
	if profiles != nil {
		rep.Profile, err = profiles.wait()
		if err != nil {
			rep.ProfileMissing = err.Error()
		}
	}
	return out, nil
}

// skipOldest advances the queues' start offsets to skip excess of their available messages, in
// proportion to their lengths.
func (r *run) skipOldest(available, excess int64) {
	for _, t := range r.targets {
		for q := range t.ends {
			if n := t.ends[q] - t.begins[q]; n > 0 {
				left := excess * n / available // the last queue gets exactly what remains
				t.begins[q] += left
				excess, available = excess-left, available-n
			}
		}
	}
}

// findOffsets fills the backlog if necessary and records each queue's offset range. If the topic
// holds more than the backlog, only the newest messages are used.
func (r *run) findOffsets(ctx context.Context, notes io.Writer) error {
	for notified := false; ; notified = true {
		available, missing := int64(0), false
		for _, t := range r.targets {
			var err error
			t.begins, err = allOffsets(t, wire.RequestGetMinOffset)
			if err == nil {
				t.ends, err = allOffsets(t, wire.RequestGetMaxOffset)
			}
			if err != nil {
				return err
			}
			missing = missing || t.missing
			t.missing = false
			for q := range t.ends {
				available += t.ends[q] - t.begins[q]
			}
		}
		lacking := int64(r.opts.Backlog) - available
		if lacking <= 0 && !missing {
			if r.opts.Backlog > 0 {
				r.skipOldest(available, -lacking)
			}
			return nil
		}
		if lacking > 0 && r.opts.Connections == 0 && !IsBenchTopic(r.opts.Topic) {
			if available == 0 {
				return fmt.Errorf("topic %s has no messages; only topics whose names begin with %s are filled", r.opts.Topic, DefaultTopic)
			}
			return nil // never write to a topic that may have real consumers
		}
		if !notified && lacking > 0 {
			fmt.Fprintf(notes, "topic %s has %s messages; sending %s more first\n", r.opts.Topic, report.Count(available),
				report.Count(lacking))
		}
		fill := r.opts
		fill.Connections = max(fill.Connections, len(r.targets))
		if err := Fill(ctx, fill, max(int(lacking), fill.Connections*fill.Topics)); err != nil { // a send creates its topic
			return fmt.Errorf("backlog: %w", err)
		}
	}
}

// Fill sends count messages of o's shape to its topic, and waits until they are visible. Rejected
// ones are sent again.
func Fill(ctx context.Context, o Options, count int) error {
	o.Mode = "send"
	o.Protocol = workload.ProtocolPull // the cheapest sends, which also choose their queues
	o.GRPCAddr = ""
	o.Progress = nil
	o.Consumes = ConsumeNothing
	o.Groups = 0
	o.Backlog = 0
	o.Rate = 0
	o.Shape = nil
	o.Delayed = 0
	o.ProbeDir = ""
	o.HistogramFile = ""
	o.ProfileDir = ""
	o.Started = nil
	o.Connections = max(o.Connections, 1)
	o.Inflight = fillInflight
	o.Warmup = 0
	o.Duration = fillStep
	o.CheckDispatch = true
	for o.MessageLimit = count; o.MessageLimit > 0; {
		rep, err := Run(ctx, o, io.Discard)
		if err != nil {
			return err
		}
		if rep.Acked == 0 || rep.Interrupted {
			return errors.New(strings.Join(rep.Failures, "; "))
		}
		o.MessageLimit -= int(rep.Acked)
		// A run lasts for its whole duration, even if it has reached its limit.
		o.Duration = min(max(fillStep, time.Duration(float64(o.MessageLimit)/float64(rep.Acked)*float64(o.Duration))), time.Minute)
	}
	return nil
}

var ErrInterrupted = errors.New("interrupted")
