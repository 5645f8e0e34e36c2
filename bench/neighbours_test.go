package bench

import (
	"io"
	"strings"
	"testing"

	"peregrine/bench/report"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
)

func TestNeighbourRatiosAreTakenWithinEachRound(t *testing.T) {
	result := func(ns int64, errors uint64) ApplicationResult {
		return ApplicationResult{Delivery: &report.Latency{Count: 1, P50Ns: ns, P99Ns: 100, MaxNs: 10 * ns}, Errors: errors}
	}
	var rep NeighboursReport
	for own, control := range map[int64]int64{20: 10, 30: 5, 80: 40} {
		load := report.NeighbourLoad{Rate: 30}
		rep.add(&NeighbourRun{Name: "large", Application: result(own, 1), Control: result(control, 0), Neighbour: load}, 0)
	}
	var out strings.Builder
	rep.write(&out, true)
	const want = "| 30 ns | 10 ns | 2.00 | 100 ns | 100 ns | 1.00 | 800 ns | 3 | 30/s |"
	if !strings.Contains(out.String(), want) || len(rep.Failures) != 3 {
		t.Error(&out)
	}
}

func TestNeighbourThatLosesAMessageFailsTheRun(t *testing.T) {
	served := ApplicationResult{Delivery: &report.Latency{Count: 1}}
	load := report.NeighbourLoad{Rate: 30, Errors: 1, Mishandled: "1 lost message"}
	var rep NeighboursReport
	rep.add(&NeighbourRun{Name: "disk", Application: served, Control: served, Neighbour: load}, 0)
	if want := "disk: the neighbour had 1 lost message"; strings.Join(rep.Failures, "; ") != want {
		t.Errorf("failures %q, want %q", rep.Failures, want)
	}
}

func TestNeighboursRejectsWhatItCannotMeasure(t *testing.T) {
	for _, flags := range []string{"--only unknown", "--only disk", "--control-grpc :2", "--control :1", "--max-mib 0", "--topic Orders"} {
		var stderr strings.Builder
		code := runBench(strings.Fields("neighbours --addr :1 "+flags), io.Discard, &stderr)
		if code != exit.Usage || !strings.Contains(stderr.String(), strings.Fields(flags)[0]) {
			t.Errorf("%s: exit code %d: %s", flags, code, &stderr)
		}
	}
}

func TestNeighbourWithoutLoadOrAFailingControlFailsTheRun(t *testing.T) {
	served := ApplicationResult{Delivery: &report.Latency{Count: 1}}
	failing := ApplicationResult{Delivery: served.Delivery, Errors: 2, Remark: "no response"}
	var rep NeighboursReport
	rep.add(&NeighbourRun{Name: noNeighbour, Application: served, Control: failing}, 0)
	rep.add(&NeighbourRun{Name: "large", Application: served, Control: served}, 0)
	testutil.Equal(t, "the number of failures", len(rep.Failures), 2)
	testutil.Contains(t, "the failures", strings.Join(rep.Failures, "; "), "none: the control had 2 errors",
		"large: the neighbour has put no load")
}

func TestStreamsOfNeighboursKeepTheirFlags(t *testing.T) {
	h, o := neighbourhood{maxMiB: 16, control: "idle:1"}, neighboursMode.options()
	applications := h.applications(o)
	testutil.Equal(t, "the brokers", []string{applications[0].Addr, applications[1].Addr}, []string{o.Addr, "idle:1"})
	for _, n := range Neighbours {
		if n.stream == nil {
			continue
		}
		s := h.streamOf(n, o)
		messages := float64(s.Backlog+s.MessageLimit) + s.Rate*s.Duration.Seconds()
		if bytes := messages * float64(s.Size); bytes == 0 || bytes > 16<<20 {
			t.Errorf("%s adds %.0f bytes to the log, and --max-mib is 16", n.Name, bytes)
		}
	}
}
