package measure

import (
	"testing"
	"time"

	"peregrine/bench/report"
	"peregrine/internal/testutil"
)

func TestBacklogCountsADelayedMessageOnceItIsDue(t *testing.T) {
	b := Backlog{isCounted: true, delayNs: int64(2 * time.Second), earlier: 5}
	var sizes []int64
	for second, iv := range []Interval{{Owed: 10}, {Owed: 20, Foreign: 5}, {}, {Received: 25}, {Received: 5}} {
		iv.EndNs = int64(second+1) * int64(time.Second)
		b.Add(&iv)
		sizes = append(sizes, b.Size())
	}
	testutil.Equal(t, "the backlog", sizes, []int64{5, 0, 10, 5, 0})
}

func TestRecoveryLastsUntilLatencyAndBacklogAreAsBefore(t *testing.T) {
	well := report.SeriesPoint{Offered: 1000, Acked: 1000, Received: 1000, P99Ns: 2e6, Backlog: 3}
	slow, behind, stalled := well, well, report.SeriesPoint{Offered: 1000}
	slow.P99Ns, behind.Backlog = 500e6, 900
	usual := []report.SeriesPoint{well, slow, well}
	testutil.Equal(t, "the recovery at once", recovery(usual, []report.SeriesPoint{well, slow}), new(0.0))
	testutil.Equal(t, "the slow recovery", recovery(usual, []report.SeriesPoint{stalled, slow, behind, well}), new(3.0))
	testutil.Equal(t, "the recovery after the run", recovery(usual, []report.SeriesPoint{behind, behind}), nil)
}

func TestStreamThatWasIdleBeforeABurstRecovers(t *testing.T) {
	well := report.SeriesPoint{Offered: 1000, Acked: 1000, Received: 1000, P99Ns: 50e6}
	testutil.Equal(t, "the recovery", recovery([]report.SeriesPoint{{}, {}}, []report.SeriesPoint{well}), new(0.0))
}
