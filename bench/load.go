package bench

import (
	"cmp"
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
	r.baseMs, r.id = r.base.UnixMilli(), uint32(r.base.UnixNano()>>10)
	var exists bool
	var err error
	if opts.Namesrv != "" {
		r.targets, exists, err = lookUpTargets(opts.Namesrv, opts.Topic, opts.Queues, opts.Security)
	} else {
		var t *target
		t, err = directTarget(opts.Addr, opts.Queues)
		r.targets = []*target{t}
	}
	if err != nil {
		return nil, err
	}
	for _, connections := range []int{opts.Connections, opts.PullConnections} {
		if connections > 0 && connections < len(r.targets) {
			fmt.Fprintf(notes, "%d connections are too few for all %d brokers of topic %s\n", connections, len(r.targets), opts.Topic)
			r.targets = r.targets[:connections]
		}
	}
	controls := make([]*control, 0, len(r.targets))
	defer func() {
		for _, c := range controls {
			c.close()
		}
	}()
	rep := &Report{Conditions: conditionsOf(&opts)}
	if opts.ProbeDir != "" {
		rep.Conditions.Probe, err = ProbeDevice(opts.ProbeDir)
		if err != nil {
			return nil, err
		}
	}
	before := int64(0)
	for _, t := range r.targets {
		c, err := t.dialControl(opts.Security)
		if err != nil {
			return nil, err
		}
		controls = append(controls, c)
		note, err := prepareTopic(c, t, opts.Topic, !exists && isBenchTopic(opts.Topic))
		if err != nil {
			return nil, err
		}
		if note != "" {
			fmt.Fprintln(notes, note)
		}
		version, settings := brokerFacts(c)
		rep.Conditions.Brokers = append(rep.Conditions.Brokers,
			Broker{Addr: t.addr, Name: t.brokerName, Version: version, Settings: settings, Queues: t.queues})
		if opts.CheckDispatch {
			n, err := maxOffsets(c, t, opts.Topic)
			if err != nil {
				return nil, fmt.Errorf("--check-dispatch: %w", err)
			}
			before += n
		}
	}

	if opts.consumes != consumeNothing {
		if err := r.findOffsets(ctx, controls, notes); err != nil {
			return nil, err
		}
	}

	var log *histogramLog
	if opts.HistogramFile != "" {
		f, err := os.Create(opts.HistogramFile)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		log = &histogramLog{w: hdr.NewHistogramLogWriter(f)}
		if err := log.begin(r.baseMs, rep.Conditions.title()); err != nil {
			return nil, fmt.Errorf("%s: %w", opts.HistogramFile, err)
		}
	}
	var profiles *capture
	if opts.ProfileDir != "" {
		profiles = &capture{dir: opts.ProfileDir, addr: opts.ProfileHTTP, tls: opts.Security.TLS,
			user: cmp.Or(opts.ProfileUser, opts.Security.Credentials)}
		if err := profiles.begin(ctx, opts.Warmup, max(1, min(int(opts.Duration.Seconds()), profileSecondsMax))); err != nil {
			return nil, err
		}
	}
	out, err := r.load(ctx, log, newProgress(notes))
	if err != nil {
		return nil, err
	}
	if profiles != nil {
		if err := <-profiles.done; err != nil {
			rep.Warnings = append(rep.Warnings, err.Error())
		}
	}
	over := r.base.Add(time.Duration(out.lastResponseNs))
	if opts.CheckDispatch {
		rep.Dispatch, err = watchDispatch(ctx, controls, r.targets, opts.Topic, before, out.ackedTotal, over)
		if err != nil {
			return nil, fmt.Errorf("--check-dispatch: %w", err)
		}
	}
	rep.fill(r, out)
	return rep, nil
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
func (r *run) findOffsets(ctx context.Context, controls []*control, notes io.Writer) error {
	for notified := false; ; notified = true {
		available, missing := int64(0), false
		for i, t := range r.targets {
			var err error
			t.begins, err = offsets(controls[i], t, r.opts.Topic, wire.RequestGetMinOffset)
			if err == nil {
				t.ends, err = offsets(controls[i], t, r.opts.Topic, wire.RequestGetMaxOffset)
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
	o.Connections, o.Inflight = max(o.Connections, 1), fillInflight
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
