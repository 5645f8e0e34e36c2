package bench

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"peregrine/bench/workload"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
)

func TestBacklogCountsADelayedMessageOnceItIsDue(t *testing.T) {
	b := backlog{isCounted: true, delayNs: int64(2 * time.Second), earlier: 5}
	var sizes []int64
	for second, iv := range []interval{{owed: 10}, {owed: 20, foreign: 5}, {}, {received: 25}, {received: 5}} {
		iv.endNs = int64(second+1) * int64(time.Second)
		b.add(&iv)
		sizes = append(sizes, b.size())
	}
	testutil.Equal(t, "the backlog", sizes, []int64{5, 0, 10, 5, 0})
}

func TestRecoveryLastsUntilLatencyAndBacklogAreAsBefore(t *testing.T) {
	well := SeriesPoint{Offered: 1000, Acked: 1000, Received: 1000, P99Ns: 2e6, Backlog: 3}
	slow, behind, stalled := well, well, SeriesPoint{Offered: 1000}
	slow.P99Ns, behind.Backlog = 500e6, 900
	for want, after := range map[string][]SeriesPoint{
		"at once": {well, slow}, "within 3 s": {stalled, slow, behind, well}, "not within the run": {behind, behind},
	} {
		p := PhaseResult{EndsBurst: true, RecoverySeconds: recovery([]SeriesPoint{well, slow, well}, after)}
		testutil.Contains(t, "the phase's cells", fmt.Sprint(phaseCells([]PhaseResult{p})), want)
	}
}

func TestStreamThatWasIdleBeforeABurstRecovers(t *testing.T) {
	well := SeriesPoint{Offered: 1000, Acked: 1000, Received: 1000, P99Ns: 50e6}
	testutil.Equal(t, "the recovery", recovery([]SeriesPoint{{}, {}}, []SeriesPoint{well}), new(0.0))
}

func TestWorkloadFailsWithItsStreamsAndNamesTheLimit(t *testing.T) {
	reports := []*Report{{Rate: 10}, {Rate: 5, Failures: []string{"a loss"}},
		{Failures: []string{"target missed"}, hasMissedRate: true, lagFailure: "late"}}
	w := workloadReportOf("shop", []Options{{Mode: "a"}, {Mode: "b"}, {Mode: "c"}}, reports)
	testutil.Equal(t, "the failures", (&workloadRuns{Rounds: []*WorkloadReport{w}}).failures(), []string{"stream b: a loss",
		"stream c: the generator was the limit: it has sent its requests late, because it had to wait for a core; " +
			"run it on a machine of its own", "stream c: target missed"})
}

func TestListenerProcessesAQueueOfAnOrderedStreamInTurn(t *testing.T) {
	for kind, want := range map[workload.Kind]int64{workload.Normal: 10, workload.Ordered: 200} {
		w := &worker{run: &run{opts: Options{Protocol: ProtocolPull, Kind: kind, Processing: 10}}}
		c, p := &conn{consumer: &consumer{}}, &poll{}
		for range listenerThreads {
			w.process(c, p, 3, 0)
		}
		testutil.Equal(t, "the start of the next message", w.process(c, p, 3, 0), want)
		testutil.Equal(t, "the time of the next poll", p.retryNs, want)
	}
}

func TestExamplesCanBeDriven(t *testing.T) {
	for _, name := range strings.Fields(strings.NewReplacer(",", "", " or", "").Replace(workload.Examples)) {
		w, err := workload.Load(name)
		if err == nil {
			_, err = streamOptions(w, DefaultOptions())
		}
		if err != nil {
			t.Error(err)
		}
	}
}

func TestWorkloadBeyondTheGeneratorIsRejectedBeforeAnyLoad(t *testing.T) {
	w, _ := workload.Parse("w.yaml", []byte("streams:\n- {name: a, rate: 1}\n- {name: b, rate: 1, producers: 20000}"))
	_, err := streamOptions(w, DefaultOptions())
	testutil.Equal(t, "the error", err.Error(),
		"w.yaml: line 3: this generator cannot drive the stream b: producers 20000: expected 0 to 10000")
	testutil.Equal(t, "the exit code", runBench([]string{"run", "burst", "--duration", "1s"}, io.Discard, io.Discard), exit.Usage)
}

func TestPhasesOfSeveralRoundsShowTheMediansAndTheSlowestRecovery(t *testing.T) {
	round := func(rate float64, p99 int64, recovery *float64) *WorkloadReport {
		phase := PhaseResult{Name: "after", Rate: rate, Delivery: &Latency{Count: 1, P50Ns: 5, P99Ns: p99}, EndsBurst: true,
			RecoverySeconds: recovery}
		return &WorkloadReport{Streams: []StreamReport{{Name: "orders", Report: &Report{Phases: []PhaseResult{phase}}}}}
	}
	interrupted := &WorkloadReport{Streams: []StreamReport{{Report: &Report{}}}}
	rounds := []*WorkloadReport{round(100, 30, new(0.0)), round(300, 10, new(4.0)), round(200, 90, new(1.0)), interrupted}
	testutil.Contains(t, "the table", render(phaseTable(rounds), true), "| orders | after | 0 | 200 | - | 5 ns | 30 ns | 0 | within 4 s |")
	rounds = append(rounds, round(200, 30, nil))
	testutil.Contains(t, "the table", render(phaseTable(rounds), true), "| not within the run |")
}
