package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	hdr "github.com/HdrHistogram/hdrhistogram-go"

	"peregrine/wire"
)

// Run runs a workload and returns its report. Progress and notices are written to notes. If ctx
// ends, the partial result is reported as interrupted. An error means that there is no result;
// failed checks are listed in Report.Failures instead.
func Run(ctx context.Context, opts Options, notes io.Writer) (*Report, error) {
	if err := opts.check(); err != nil {
		return nil, err
	}
	r := &run{opts: opts, base: time.Now()}
	r.baseMs = r.base.UnixMilli()
	r.id = uint32(r.base.UnixNano() >> 10)
	topicExists, err := r.findTargets(notes)
	if err != nil {
		return nil, err
	}
	if err := r.checkProcess(); err != nil {
		return nil, err
	}
	rep := &Report{Conditions: conditionsOf(&opts)}
	if opts.ProbeDir != "" {
		rep.Conditions.Probe, err = ProbeDevice(opts.ProbeDir)
		if err != nil {
			return nil, err
		}
	}

	defer r.closeControls()
	offsetsBefore, err := r.prepareBrokers(rep, !topicExists && isBenchTopic(opts.Topic), notes)
	if err != nil {
		return nil, err
	}
	if opts.consumes != consumeNothing {
		if err := r.findOffsets(ctx, notes); err != nil {
			return nil, err
		}
	}

	out, err := r.recordLoad(ctx, rep, notes)
	if err != nil {
		return nil, err
	}
	if opts.CheckDispatch {
		over := r.timeOf(out.lastResponseNs)
		rep.Dispatch, err = watchDispatch(ctx, r.controls, r.targets, opts.Topic, offsetsBefore, out.ackedTotal, over)
		if err != nil {
			return nil, fmt.Errorf("--check-dispatch: %w", err)
		}
	}
	rep.fill(r, out)
	return rep, nil
}

// findTargets sets r.targets. topicExists is true only if a name server knows the topic.
func (r *run) findTargets(notes io.Writer) (topicExists bool, err error) {
	o := &r.opts
	if o.Namesrv != "" {
		r.targets, topicExists, err = lookUpTargets(o.Namesrv, o.Topic, o.Queues, o.Security)
	} else {
		var t *target
		t, err = directTarget(o.Addr, o.Queues)
		r.targets = []*target{t}
	}
	if err != nil {
		return false, err
	}
	for _, connections := range []int{o.Connections, o.PullConnections} {
		if connections > 0 && connections < len(r.targets) {
			fmt.Fprintf(notes, "%d connections are too few for all %d brokers of topic %s\n", connections, len(r.targets), o.Topic)
			r.targets = r.targets[:connections]
		}
	}
	return topicExists, nil
}

// prepareBrokers opens r.controls, prepares topic and groups on each broker and describes it in
// rep. With CheckDispatch, it returns the sum of the topic's maximum offsets.
func (r *run) prepareBrokers(rep *Report, createTopic bool, notes io.Writer) (offsetSum int64, err error) {
	o := &r.opts
	for _, t := range r.targets {
		c, err := t.dialControl(o.Security)
		if err != nil {
			return 0, err
		}
		r.controls = append(r.controls, c)
		if err := o.cleanup.noteTopic(c, t, o.Topic); err != nil {
			return 0, err
		}
		note, err := prepareTopic(c, t, o.Topic, createTopic)
		if err == nil {
			err = prepareGroups(c, t, r.groupNames(), o.cleanup)
		}
		if err != nil {
			return 0, err
		}
		if note != "" {
			fmt.Fprintln(notes, note)
		}

		version, settings := brokerFacts(c)
		rep.Conditions.Brokers = append(rep.Conditions.Brokers,
			Broker{Addr: t.addr, Name: t.brokerName, Version: version, Settings: settings, Queues: t.queues})
		if o.CheckDispatch {
			n, err := maxOffsets(c, t, o.Topic)
			if err != nil {
				return 0, fmt.Errorf("--check-dispatch: %w", err)
			}
			offsetSum += n
		}
	}
	return offsetSum, nil
}

func (r *run) closeControls() {
	for _, c := range r.controls {
		c.close()
	}
}

// recordLoad runs the load with the histogram log and the profiles that the options ask for.
func (r *run) recordLoad(ctx context.Context, rep *Report, notes io.Writer) (*outcome, error) {
	o := &r.opts
	var log *histogramLog
	if o.HistogramFile != "" {
		f, err := os.Create(o.HistogramFile)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		log = &histogramLog{w: hdr.NewHistogramLogWriter(f)}
		if err := log.begin(r.baseMs, rep.Conditions.title()); err != nil {
			return nil, fmt.Errorf("%s: %w", o.HistogramFile, err)
		}
	}

	profiles, err := r.beginCapture(ctx, rep)
	if err != nil {
		return nil, err
	}
	out, err := r.load(ctx, log, newProgress(notes))
	if err != nil {
		return nil, err
	}
	if profiles != nil {
		rep.Profile, err = profiles.wait()
		if err != nil {
			rep.Warnings = append(rep.Warnings, err.Error())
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
		for i, t := range r.targets {
			var err error
			t.begins, err = offsets(r.controls[i], t, r.opts.Topic, wire.RequestGetMinOffset)
			if err == nil {
				t.ends, err = offsets(r.controls[i], t, r.opts.Topic, wire.RequestGetMaxOffset)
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
		if lacking > 0 && r.opts.Connections == 0 && !isBenchTopic(r.opts.Topic) {
			if available == 0 {
				return fmt.Errorf("topic %s has no messages; only topics whose names begin with %s are filled", r.opts.Topic, DefaultTopic)
			}
			return nil // never write to a topic that may have real consumers
		}
		if !notified && lacking > 0 {
			fmt.Fprintf(notes, "topic %s has %s messages; sending %s more first\n", r.opts.Topic, grouped(available), grouped(lacking))
		}
		fill := r.opts
		fill.Connections = max(fill.Connections, len(r.targets))
		if err := Fill(ctx, fill, max(int(lacking), fill.Connections)); err != nil { // one per broker creates the topic
			return fmt.Errorf("backlog: %w", err)
		}
	}
}

// Fill sends count messages of o's shape to its topic, and waits until they are visible. Rejected
// ones are sent again.
func Fill(ctx context.Context, o Options, count int) error {
	o.Mode = "send"
	o.consumes = consumeNothing
	o.Groups = 0
	o.Backlog = 0
	o.Rate = 0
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
	for o.messageLimit = count; o.messageLimit > 0; {
		rep, err := Run(ctx, o, io.Discard)
		if err != nil {
			return err
		}
		if rep.Acked == 0 || rep.Interrupted {
			return errors.New(strings.Join(rep.Failures, "; "))
		}
		o.messageLimit -= int(rep.Acked)
	}
	return nil
}
