package report

import (
	"testing"

	"peregrine/internal/testutil"
)

func TestWorkloadFailsWithItsStreamsAndNamesTheLimit(t *testing.T) {
	reports := []*Report{{Rate: 10}, {Rate: 5, Failures: []string{"a loss"}},
		{Failures: []string{"target missed"}, HasMissedRate: true, LagFailure: "late"}}
	for i, name := range []string{"a", "b", "c"} {
		reports[i].Conditions.Command = name
	}
	w := WorkloadReportOf("shop", reports)
	testutil.Equal(t, "the failures", (&WorkloadRuns{Rounds: []*WorkloadReport{w}}).Failures(), []string{"stream b: a loss",
		"stream c: the generator was the limit: it has sent its requests late, because it had to wait for a core; " +
			"run it on a machine of its own", "stream c: target missed"})
}

func TestPhasesOfSeveralRoundsShowTheMediansAndTheSlowestRecovery(t *testing.T) {
	round := func(rate float64, p99 int64, recovery *float64) *WorkloadReport {
		phase := PhaseResult{Name: "after", Rate: rate, Delivery: &Latency{Count: 1, P50Ns: 5, P99Ns: p99}, EndsBurst: true,
			RecoverySeconds: recovery}
		return &WorkloadReport{Streams: []StreamReport{{Name: "orders", Report: &Report{Phases: []PhaseResult{phase}}}}}
	}
	interrupted := &WorkloadReport{Streams: []StreamReport{{Report: &Report{}}}}
	rounds := []*WorkloadReport{round(100, 30, new(0.0)), round(300, 10, new(4.0)), round(200, 90, new(1.0)), interrupted}
	testutil.Contains(t, "the table", Render(phaseTable(rounds), true), "| orders | after | 0 | 200 | - | 5 ns | 30 ns | 0 | within 4 s |")
	rounds = append(rounds, round(200, 30, nil))
	testutil.Contains(t, "the table", Render(phaseTable(rounds), true), "| not within the run |")
}

func TestWorkloadCountsTheMessagesOfAllStreams(t *testing.T) {
	w := WorkloadReportOf("shop", []*Report{{Rate: 10, Internals: Internals{Stored: 100}}, {Rate: 5, Internals: Internals{Stored: 50}}})
	testutil.Equal(t, "the rate and the messages", []float64{w.Whole.Rate, float64(w.Whole.Stored)}, []float64{15, 150})
}

func TestSlowListenersAreNotBlamedOnTheConnections(t *testing.T) {
	rep := Report{Internals: Internals{HaveConsumersLagged: true, HaveSlowListeners: true}}
	testutil.Contains(t, "the limit", rep.FindLimit().String(), "the generator was the limit: its listeners")
}
