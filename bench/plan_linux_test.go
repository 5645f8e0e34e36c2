package bench

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/bench/benchtest"
	"peregrine/bench/report"
	"peregrine/internal/exit"
	"peregrine/internal/stagetime"
	"peregrine/internal/testutil"
)

// Neither reused memory nor an unrelated process yields a measurement.
func TestPlanRejectsInvalidMeasurements(t *testing.T) {
	if each, err := growth(os.Getpid(), 1, func() error { return nil }); err == nil {
		t.Errorf("a no-op was measured as %.0f bytes", *each)
	}
	f := benchtest.StartBroker(t, nil)
	var stdout, stderr bytes.Buffer
	code := runBench([]string{"plan", "--rate", "1", "--addr", f.Addr(), "--pid", fmt.Sprint(os.Getppid())}, &stdout, &stderr)
	if code != exit.Failed || !strings.Contains(stderr.String(), "--pid") || f.Sends.Load() > 0 {
		t.Errorf("exit %d after %d sends, %s", code, f.Sends.Load(), stderr.String())
	}
}

func TestPlanRejectsWhatItCannotPlanBeforeAnyLoad(t *testing.T) {
	slave := benchtest.StartBroker(t, func(f *benchtest.Broker) { f.IsSlave = true })
	idle := filepath.Join(t.TempDir(), "idle.yaml")
	testutil.Must(t, os.WriteFile(idle, []byte("streams: [{name: a, rate: 1}]\nphases: [{duration: 1s, load: 0}]\n"), 0o600))
	for flags, want := range map[string]string{"--rate 1": "is a slave", "--rate 1 --p99 -1s": "--p99 -1s", idle: "no phase has any load"} {
		var out strings.Builder
		code := runBench(strings.Fields("plan "+flags+" --addr "+slave.Addr()), &out, &out)
		if code == exit.OK || !strings.Contains(out.String(), want) || slave.Sends.Load() > 0 {
			t.Errorf("%s: exit code %d after %d sends: %s", flags, code, slave.Sends.Load(), &out)
		}
	}
}

var (
	loop0, loop1        = report.Stage{Kind: stagetime.KindLoop, ID: "0"}, report.Stage{Kind: stagetime.KindLoop, ID: "1"}
	appendLock, flusher = report.Stage{Kind: stagetime.KindAppend}, report.Stage{Kind: stagetime.KindSync}
)

func TestStagesKeepTheirNamesInJSON(t *testing.T) {
	const text = `{"future":4,"loop1":1,"replica10.0.0.1:5":2,"sync":3}`
	var busy map[report.Stage]float64
	testutil.Equal(t, "the error", json.Unmarshal([]byte(text), &busy), nil)
	testutil.Equal(t, "the share of loop 1", busy[loop1], 1)
	again, _ := json.Marshal(busy)
	testutil.Equal(t, "the stages, encoded again", string(again), text)
}

func TestTheLimitOfARunIsNamed(t *testing.T) {
	for want, c := range map[string]struct {
		busy      map[report.Stage]float64
		generator float64
	}{
		"broker was the limit: its event loop 1 ":  {map[report.Stage]float64{loop0: 0.2, loop1: 0.95, appendLock: 0.5}, 0.9},
		"broker was the limit: its append lock ":   {map[report.Stage]float64{loop0: 0.7, appendLock: 0.9}, 0.3},
		"generator was the limit":                  {map[report.Stage]float64{loop0: 0.5, flusher: 0.1}, 0.95},
		"broker was the limit: the generator work": {nil, 0.3},
	} {
		rep := report.Report{BrokerCPU: &report.BrokerCPU{Busy: c.busy}, GeneratorBusy: c.generator}
		testutil.Contains(t, fmt.Sprint(c), rep.FindLimit().String(), want)
	}
}

func TestRejectionsExplainAMissedRate(t *testing.T) {
	rep := report.Report{LagFailure: "late", Errors: []report.ErrorCount{{Code: 13, Name: "13 MESSAGE_ILLEGAL", Remark: "too large"}}}
	testutil.Contains(t, "the limit", rep.FindLimit().String(), "broker was the limit", "MESSAGE_ILLEGAL: too large")
}

func TestPlanFailsIfOnlyTheConsumersFallBehind(t *testing.T) {
	o := planMode.options()
	rep := &report.Report{Rate: 1000, Consume: &report.ConsumeResult{Rate: 900, Delivery: &report.Latency{P99Ns: 1e9}},
		BrokerCPU: &report.BrokerCPU{Busy: map[report.Stage]float64{loop0: 0.3}}}
	var c capacity
	c.checkStream(rep, &o, "")
	testutil.Contains(t, "the plan", fmt.Sprint(c.Failures, c.Limit), "fall behind: 900 of 1000", "raise --pull-connections")
}

func TestPlannedCoresLeaveTheLoopsHalfIdle(t *testing.T) {
	testutil.Equal(t, "cores when the loops do all the work", coresFor(1.6, map[report.Stage]float64{loop0: 0.8, loop1: 0.7, flusher: 1}),
		6)
	testutil.Equal(t, "cores when other threads do the work", coresFor(2.4, map[report.Stage]float64{loop0: 0.2}), 5)
}
