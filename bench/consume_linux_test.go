package bench

import (
	"bytes"
	"context"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/bench/benchtest"
	"peregrine/bench/generator"
	"peregrine/bench/report"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// consuming returns a short e2e workload. The fake broker serves a connection's pulls sequentially,
// so each connection gets one queue.
func consuming(f *benchtest.Broker) generator.Options {
	o := shortLoad(f)
	o.Mode, o.Consumes, o.Rate, o.Queues, o.PullConnections, o.Groups = "e2e", generator.ConsumeArriving, 2000, 2, 2, 2
	return o
}

// besidesRate returns the failures that a slow machine cannot cause.
func besidesRate(rep *report.Report) []string {
	return slices.DeleteFunc(slices.Clone(rep.Failures), func(s string) bool {
		return strings.HasPrefix(s, "target missed") || strings.HasPrefix(s, "generator lag") // rep may come from JSON
	})
}

func TestConsumersGetWhatIsSent(t *testing.T) {
	t.Parallel()
	for _, batch := range []int{1, 4} {
		f := benchtest.StartBroker(t, nil)
		o := consuming(f)
		o.Batch, o.HistogramFile = batch, filepath.Join(t.TempDir(), "e2e.hlog")
		rep := send(t, o)
		if bad := besidesRate(rep); len(bad) > 0 {
			t.Fatal(bad)
		}
		for _, g := range rep.Consume.Groups {
			if g.Received != f.Messages.Load() || g.Lost+g.Duplicates+g.Reordered+g.Corrupt+g.Foreign != 0 {
				t.Errorf("%+v of %d messages", g, f.Messages.Load())
			}
		}
		if d := rep.Consume.Delivery; d.Count < 2*200 || d.Count > 2*int64(f.Messages.Load()) || d.MinNs <= 0 {
			t.Errorf("deliveries: %+v", d)
		} else if logged, _ := loggedTimes(t, o.HistogramFile); logged.TotalCount() != d.Count || logged.Max() != d.MaxNs {
			t.Errorf("the histogram log has %d deliveries up to %d ns, the report %+v", logged.TotalCount(), logged.Max(), d)
		}
	}
}

func TestPullsDetectReordering(t *testing.T) {
	t.Parallel()
	var held []int
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Deliver = func(queue int32, offsets []int) []int {
			if queue != 1 {
				return offsets
			}
			switch {
			case held == nil:
				held = offsets[:1:1]
				return offsets[1:]
			case len(held) > 0:
				offsets, held = append(offsets, held...), []int{}
			}
			return offsets
		}
	})
	o := consuming(f)
	o.Groups, o.Connections = 1, 1
	testutil.Contains(t, "the warnings", strings.Join(send(t, o).Warnings, "\n"), "out of order")
}

// An unacknowledged message may or may not be delivered.
func TestUnacknowledgedMessagesAreNotLost(t *testing.T) {
	t.Parallel()
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Respond = func(n uint64) (code wire.ResponseCode, remark string) {
			if n%100 == 7 {
				return 2, "busy"
			}
			return 0, ""
		}
	})
	rep := send(t, consuming(f))
	for _, g := range rep.Consume.Groups {
		if g.Lost+g.Duplicates != 0 || g.Received != f.Messages.Load() {
			t.Errorf("%+v of %d", g, f.Messages.Load())
		}
	}
	if len(rep.Errors) != 1 || rep.Errors[0].Code != 2 {
		t.Errorf("errors %+v", rep.Errors)
	}
}

// A read-only workload must not write to a topic that may have real consumers.
func TestForeignTopicsAreNotFilled(t *testing.T) {
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) { f.TopicKnown = 2 })
	o := consuming(f)
	o.Topic, o.Consumes, o.Connections, o.Rate, o.Groups, o.Backlog, o.Warmup = "Orders", generator.ConsumeOnce, 0, 0, 1, 100, 0
	if _, err := generator.Run(context.Background(), o, io.Discard); err == nil || f.Messages.Load() > 0 {
		t.Errorf("%v, %d sent", err, f.Messages.Load())
	}
}

// Pulls of a missing topic would fail, so a send must create it first.
func TestConsumersWaitForTheirTopic(t *testing.T) {
	t.Parallel()
	f := benchtest.StartBroker(t, nil)
	o := consuming(f)
	o.Topic = "Orders"
	if rep := send(t, o); len(rep.Errors) > 0 || len(f.Created) > 0 {
		t.Errorf("errors %+v, created %v", rep.Errors, f.Created)
	}
}

func TestReadingABacklogForTooLongFails(t *testing.T) {
	t.Parallel()
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.TopicKnown = 2
		f.Deliver = func(_ int32, offsets []int) []int {
			time.Sleep(time.Millisecond)
			return offsets
		}
	})
	o := consuming(f)
	o.Consumes, o.Connections, o.Rate, o.Groups, o.Backlog, o.Warmup, o.Duration, o.PullBatch = generator.ConsumeOnce, 0, 0,
		1, 3000, 0, 50*time.Millisecond, 1
	rep, err := generator.Run(context.Background(), o, &bytes.Buffer{})
	if err != nil || !strings.Contains(strings.Join(rep.Failures, " "), "was not read to its end") {
		t.Errorf("%v, %v", err, rep.Failures)
	}
}
