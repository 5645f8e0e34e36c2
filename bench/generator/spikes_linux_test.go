package generator

import (
	"sync/atomic"
	"testing"
	"time"

	"peregrine/bench/benchtest"
	"peregrine/bench/measure"
	"peregrine/bench/report"
	"peregrine/internal/stalls"
	"peregrine/internal/testutil"
)

func spanOfMs(from, to int64) measure.Span { return measure.Span{FromNs: from * 1e6, ToNs: to * 1e6} }

// runOf returns a run against f that began a minute ago, with a median latency of medianMs.
func runOf(t *testing.T, f *benchtest.Broker, medianMs int64) (*run, *outcome) {
	c, err := DialControl(f.Addr(), DefaultOptions().Security)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	r := &run{base: time.Now().Add(-time.Minute), targets: []*target{{endpoint: endpoint{addr: "b"}, control: c}}}
	out := &outcome{whole: r.opts.newInterval()}
	out.whole.Record(out.whole.Service, medianMs*1e6)
	return r, out
}

func TestSpikesAreExplained(t *testing.T) {
	var base atomic.Pointer[time.Time]
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Stalls = func() stalls.Report { // by a clock that is decades behind
			return stalls.Report{Now: time.Since(*base.Load()).Milliseconds(),
				Recent:  []stalls.Stall{{At: 30_000, Length: 7 * time.Second, Cause: stalls.Paused}},
				Longest: []stalls.Stall{{At: 10_000, Length: 9 * time.Second, Cause: stalls.Request, Detail: "\x1b[2J"}}}
		}
	})
	r, out := runOf(t, f, 1)
	base.Store(&r.base)
	out.slow = []measure.Span{spanOfMs(1000, 2000), spanOfMs(10_000, 19_000), spanOfMs(10_500, 19_000), spanOfMs(30_000, 37_000),
		spanOfMs(50_000, 53_000), {}}
	out.late = []measure.Span{spanOfMs(30_000, 37_000), spanOfMs(50_000, 52_000), spanOfMs(1000, 1006), {}}
	const machine = " (it or its whole machine was held up)"
	testutil.Equal(t, "the spikes", r.spikes(out), []report.Spike{
		{Second: 10, LatencyNs: 9e9, Cause: stalls.Request, GeneratorLateNs: 0,
			Explanation: `b stalled for 9.00 s: request, \x1b[2J`},
		{Second: 30, LatencyNs: 7e9, Cause: stalls.Paused, GeneratorLateNs: 7e9,
			Explanation: "b stalled for 7.00 s: paused; the generator was late by 7.00 s" + machine},
		{Second: 50, LatencyNs: 3e9, Cause: "", GeneratorLateNs: 2e9,
			Explanation: "the generator was late by 2.00 s" + machine},
		{Second: 1, LatencyNs: 1e9, Cause: "", GeneratorLateNs: 6e6,
			Explanation: "neither the broker nor the generator knows a cause"},
	})
}

func TestOnlyTheWorstRealSpikesAreListed(t *testing.T) {
	f := benchtest.StartBroker(t, nil)
	for _, c := range []struct{ medianMs, latencyMs, want int64 }{{1, 9, 0}, {20, 90, 0}, {20, 110, spikesMax}} {
		r, out := runOf(t, f, c.medianMs)
		for i := range int64(2 * spikesMax) {
			out.slow = append(out.slow, spanOfMs(1000*i, 1000*i+c.latencyMs))
		}
		if got := r.spikes(out); int64(len(got)) != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

// A worker of a closed loop has no schedule, and must still notice that it was held up.
func TestWorkerNoticesItsOwnDelay(t *testing.T) {
	r := &run{opts: Options{Batch: 1, Duration: time.Minute, OmitsSeries: true}, base: time.Now()}
	r.plan(0)
	w, err := newWorker(r, 0, 1)
	if err != nil {
		t.Fatal(err)
	}
	defer w.disconnectAll()
	w.begin()
	r.base = r.base.Add(-time.Second) // as if the process had been stopped
	w.step()
	if got := time.Duration(w.late[0].Length()); got < time.Second-waitMax {
		t.Errorf("the worker was late by %v, want about a second", got)
	}
}
