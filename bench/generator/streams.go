package generator

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/bench/report"
	"peregrine/bench/workload"
	"peregrine/internal/sysio"
)

// A workload is one run for each of its streams. The runs share a clock and begin together, and
// each has its own workers, so a stream that the broker holds up does not delay the other streams.

// StreamOptions returns the options of each stream of a workload. shared says where the broker is.
func StreamOptions(w *workload.Workload, shared Options) (all []Options, _ error) {
	total := 0.0
	for _, s := range w.Streams {
		total += s.Rate * s.Shape.Peak()
	}
	for _, s := range w.Streams {
		o := optionsOfStream(shared, &s)
		o.Warmup = w.Warmup
		o.Duration = w.Duration
		if threads := cmp.Or(shared.Threads, sysio.CPUCount()/2); total > 0 {
			o.Threads = max(1, int(float64(threads)*s.Rate*s.Shape.Peak()/total))
		}
		if len(all) > 0 {
			o.ProfileDir = "" // one profile covers all streams
			o.ProbeDir = ""
		}
		checked := o
		if err := checked.Check(); err != nil {
			return nil, fmt.Errorf("%s: line %d: this generator cannot drive the stream %s: %s", w.File, s.Line, s.Name,
				keysOfFlags.Replace(err.Error()))
		}
		all = append(all, o)
	}
	return all, nil
}

// keysOfFlags turns an error of Options.check into an error about a workload file.
var keysOfFlags = strings.NewReplacer("--pull-connections, --pull-batch", "consumers", "--pull-connections", "consumers",
	"--connections", "producers", "--batch, --compression", "batch", "--protocol ", "protocol: ", "--", "")

func optionsOfStream(o Options, s *workload.Stream) Options {
	o.Mode = s.Name
	o.Kind = s.Kind
	o.Protocol = s.Protocol
	if s.Protocol != workload.ProtocolGRPC {
		o.GRPCAddr = ""
	}
	o.Topic = cmp.Or(s.Topic, o.Topic+"_"+s.Name)
	o.Topics = s.Topics
	o.Queues = s.Queues
	o.Group += "_" + s.Name

	o.Rate = s.Rate
	o.Poisson = !s.IsEven
	o.Shape = s.Shape
	// A burst may wait for a second or two, as it would in an application, before it is skipped.
	o.MaxInflight = min(max(o.MaxInflight, int(2*s.Rate*s.Shape.Peak())/s.Batch), inflightSumMax/8)
	o.Connections = s.Producers
	o.Batch = s.Batch
	o.SizeMix = s.Bodies
	o.Size = 0
	for _, b := range s.Bodies {
		o.Size = max(o.Size, b.Bytes)
	}
	o.Tags = s.Tags
	o.Keys = s.HasKeys
	o.Delay = s.Delay
	o.Drain += s.Delay

	o.Groups = s.Groups
	o.Consumes = ConsumeNothing
	if s.Groups > 0 {
		o.Consumes = ConsumeArriving
		o.PullConnections = s.Consumers
		o.Filter = s.Filter
		o.Processing = s.Processing
		o.Backlog = s.Backlog
		o.laggingGroups = s.LaggingGroups
	}
	return o
}

// RunStreams is Run for the streams of a workload.
func RunStreams(ctx context.Context, name string, streams []Options, notes io.Writer) (*report.WorkloadReport, error) {
	inStream := func(o *Options, err error) error { return fmt.Errorf("stream %s: %w", o.Mode, err) }
	base := time.Now()
	var runs []*run
	for _, o := range streams {
		r := newRun(o, base)
		defer r.close()
		if err := r.prepare(ctx, notes); err != nil {
			return nil, inStream(&o, err)
		}
		runs = append(runs, r)
	}
	for _, r := range runs {
		if err := r.connect(ctx); err != nil {
			return nil, inStream(&r.opts, err)
		}
	}

	if streams[0].Started != nil {
		streams[0].Started()
	}
	startNs := runs[0].nowNs() + int64(streamsStartTime)
	for _, r := range runs {
		r.startNs = startNs
		if last := runs[len(runs)-1]; last.opts.IsNeighbour && r != last {
			r.neighbour = last
		}
	}
	reports := make([]*report.Report, len(runs))
	running, ctx := errgroup.WithContext(ctx)
	for i, r := range runs {
		running.Go(func() (err error) {
			reports[i], err = r.measure(ctx, &progress{})
			if err != nil {
				return inStream(&r.opts, err)
			}
			return nil
		})
	}
	if err := running.Wait(); err != nil {
		return nil, err
	}
	return report.WorkloadReportOf(name, reports), nil
}

// streamsStartTime lets all workers start before the first message is due.
const streamsStartTime = 50 * time.Millisecond

// CleanUpStreams is CleanUpLater for the streams of a workload.
func CleanUpStreams(streams []Options, notes io.Writer) func() {
	var finishes []func()
	for i := range streams {
		finishes = append(finishes, streams[i].CleanUpLater(notes))
	}
	return func() {
		for _, finish := range finishes {
			finish()
		}
	}
}
