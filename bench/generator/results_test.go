package generator

import (
	"strings"
	"testing"
	"time"

	"peregrine/bench/report"
	"peregrine/internal/testutil"
)

func TestCorruptMessagesCountEvenIfTheConsumersAreBehind(t *testing.T) {
	groups := []report.GroupResult{{Lost: 5, Corrupt: 1}, {Corrupt: 2}}
	testutil.Contains(t, "description if the consumers have kept up", describeMishandled(groups, false), "5 lost")
	testutil.Equal(t, "description", describeMishandled(groups, true), "0 lost, 0 duplicate and 3 corrupt messages")
}

func TestOnlyMessagesThatWereDueBesideTheNeighbourCount(t *testing.T) {
	neighbour := &run{startNs: 1e9, opts: Options{Duration: 5 * time.Second}}
	small := &run{warmNs: 2e9, neighbour: neighbour}
	counted := func() []bool {
		return []bool{small.measures(2e9 - 1), small.measures(2e9), small.measures(4e9), small.measures(6e9)}
	}
	testutil.Equal(t, "the messages beside a neighbour that lasts", counted(), []bool{false, true, true, false})
	neighbour.limitNs.Store(4e9)
	testutil.Equal(t, "the messages beside a neighbour that has reached its limit", counted(), []bool{false, true, false, false})
}

// With Poisson arrivals, the target is the offered rate rather than the nominal one.
func TestPoissonTargetIsOfferedRate(t *testing.T) {
	for _, c := range []struct {
		poisson bool
		reached float64
		missed  bool
	}{{true, 283, false}, {true, 270, true}, {false, 283, true}, {false, 300, false}} {
		rep := &report.Report{Seconds: 1, Offered: 283, Sent: 283, Acked: 283, Rate: c.reached}
		(&run{opts: Options{Connections: 1, Rate: 300, Poisson: c.poisson}}).validate(rep)
		if missed := strings.Contains(strings.Join(rep.Failures, "\n"), "target missed"); missed != c.missed {
			t.Errorf("%+v: %v", c, rep.Failures)
		}
	}
}
