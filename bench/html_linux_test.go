package bench

import (
	"bytes"
	"context"
	"encoding/json"
	"html"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"peregrine/bench/benchtest"
	"peregrine/bench/report"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// A page loads no external resources, embeds its data and escapes text from the broker.
func TestPagesStandAlone(t *testing.T) {
	f := benchtest.StartBroker(t, nil)
	o := shortLoad(f)
	o.Rate = 2000
	rep := send(t, o)
	rep.Warnings = append(rep.Warnings, "<script>alert(1)</script>")
	rep.Conditions.Brokers[0].Version = "</script><b>"
	var b bytes.Buffer
	if err := report.PageOf(&report.Runs{Rounds: []*report.Report{rep}}).Write(&b); err != nil {
		t.Fatal(err)
	}
	text := b.String()
	for _, banned := range []string{"<script>alert", "</script><b>", "src=", "href=", "@import", "url("} {
		if strings.Contains(text, banned) {
			t.Errorf("the page has %s", banned)
		}
	}
	_, data, _ := strings.Cut(text, "const data = ")
	data, _, _ = strings.Cut(data, ";\n")
	var charts struct {
		Lines []report.PageLine `json:"lines"`
	}
	if err := json.Unmarshal([]byte(data), &charts); err != nil {
		t.Fatal(err)
	}
	if line := charts.Lines[0]; line.What != "response" || len(line.Curve) < 20 ||
		line.Curve[3]*1e6 < float64(rep.Response.P50Ns)*0.9 || len(line.Series) != len(rep.Series) {
		t.Errorf("%+v", charts.Lines[0])
	}
}

// A page contains everything in the text report, with the results above the charts.
func TestPageMatchesTextReport(t *testing.T) {
	times := &report.Latency{Count: 90, P50Ns: 111_000, P99Ns: 2_220_000, P999Ns: 3_330_000, MaxNs: 4_440_000}
	open := &report.Report{
		Conditions: report.Conditions{Command: "send", Connections: 1, TargetRate: 5432, Brokers: []report.Broker{{Addr: "broker:1"}},
			Probe: &report.Probe{SyncWritten: times, SyncFresh: times}},
		Rate: 5431, Offered: 100, Skipped: 7, Sent: 93, Acked: 90, Reconnects: 3, OutageMax: time.Second, Response: times,
		Service:  times,
		Dispatch: &report.DispatchResult{}, Warnings: []string{"a < b"},
		Failures: []string{"skipped"},
	}
	closed := &report.Report{Conditions: report.Conditions{Command: "send", Connections: 1}, Rate: 5431, Service: times}
	for _, rep := range []*report.Report{open, closed} {
		var text, b bytes.Buffer
		rep.Write(&text, false)
		if err := report.PageOf(&report.Runs{Rounds: []*report.Report{rep}}).Write(&b); err != nil {
			t.Fatal(err)
		}
		page := html.UnescapeString(b.String())
		for _, line := range strings.Split(text.String(), "\n") {
			if got, ok := strings.CutPrefix(line, "- "); ok && !strings.Contains(strings.ToLower(page), strings.ToLower(got)) {
				t.Errorf("the page lacks %q", got)
			}
		}
		top, _, _ := strings.Cut(page, `<div id="charts">`)
		for _, figure := range []string{"5,431", "111 us", "2.22 ms", "3.33 ms", "4.44 ms"} {
			if !strings.Contains(top, "<dd>"+figure+"</dd>") {
				t.Errorf("%s is not in the headline", figure)
			}
		}
		if strings.Contains(page, "<li></li>") || strings.Contains(page, "<li>- ") {
			t.Error("a list item is empty or has two bullets")
		}
	}
}

func TestCompareGivesRatios(t *testing.T) {
	slow := benchtest.StartBroker(t, func(f *benchtest.Broker) { f.Before = func(uint64) { time.Sleep(2 * time.Millisecond) } })
	fast := benchtest.StartBroker(t, nil)
	dir := t.TempDir()
	var stdout, stderr bytes.Buffer
	code := runBench([]string{"compare", "send", "--addr", slow.Addr(), "--with", fast.Addr(), "--rounds", "2", "--duration",
		"100ms", "--warmup", "0s", "--connections", "1", "--inflight", "1",
		"--json-file", filepath.Join(dir, "c.json"), "--html", filepath.Join(dir, "c.html"), "--markdown"}, &stdout, &stderr)
	if code != exit.OK {
		t.Fatalf("exit %d\n%s%s", code, stdout.String(), stderr.String())
	}
	var c comparison
	text, err := os.ReadFile(filepath.Join(dir, "c.json"))
	if err == nil {
		err = json.Unmarshal(text, &c)
	}
	if err != nil || len(c.A) != 2 || len(c.B) != 2 {
		t.Fatalf("%v, %d and %d runs", err, len(c.A), len(c.B))
	}
	// A busy machine can make the fast broker the slower one, so only the slow one has a bound.
	i := slices.IndexFunc(c.Ratios, func(r Ratio) bool { return r.Name == "messages/s acknowledged" })
	if i < 0 {
		t.Fatalf("no ratio of the rates: %+v", c.Ratios)
	}
	rates := c.Ratios[i]
	for round, ratio := range rates.Of.Values {
		if a, b := rates.A.Values[round], rates.B.Values[round]; ratio != b/a || a > 550 {
			t.Errorf("round %d: %v/s and %v/s give the ratio %v", round, a, b, ratio)
		}
	}
	if !strings.Contains(stdout.String(), "| service p99 |") {
		t.Errorf("no Markdown: %s", stdout.String())
	}
	if _, err := os.Stat(filepath.Join(dir, "c.html")); err != nil {
		t.Error(err)
	}
}

// A single failed attempt must not end the search.
func TestSweepRetriesFailedStep(t *testing.T) {
	t.Parallel()
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Respond = func(n uint64) (wire.ResponseCode, string) {
			if n == 1 {
				return wire.ResponseSystemBusy, "once"
			}
			return wire.ResponseSuccess, ""
		}
	})
	s := &sweep{LimitNs: 10 * time.Second}
	o := shortLoad(f)
	o.Mode, o.Warmup, o.Duration = "send", 0, 300*time.Millisecond
	if err := s.run(context.Background(), o, 100, 100, 2, 300*time.Millisecond, io.Discard); err != nil {
		t.Fatal(err)
	}
	// The rate may still fail on a busy machine, but not because of the one error.
	if len(s.Points) != 1 || strings.Contains(s.Points[0].Why, "failed") {
		t.Errorf("%+v", s.Points)
	}
}

// sweepOneRate runs a sweep with one rate and one queue, and returns its exit code and its report.
func sweepOneRate(f *benchtest.Broker, flags string) (code int, report string) {
	arguments := "sweep e2e --from 200 --up-to 200 --p99 10s --warmup 0s --duration 300ms --hold 1s --drain 2s " +
		"--queues 1 --pull-connections 1 --addr " + f.Addr() + " " + flags
	var stdout bytes.Buffer
	code = runBench(strings.Fields(arguments), &stdout, io.Discard)
	return code, stdout.String()
}

// The broker mishandles only its first delivery, so the retry of that step has no such failure.
func TestSweepFailsIfOneStepMishandlesAMessage(t *testing.T) {
	t.Parallel()
	for failure, mishandle := range map[string]func(offsets []int) []int{
		"1 lost, 0 duplicate": func(offsets []int) []int { return offsets[1:] },
		"0 lost, 1 duplicate": func(offsets []int) []int { return append(offsets, offsets[0]) },
	} {
		t.Run(failure, func(t *testing.T) {
			t.Parallel()
			var first sync.Once
			f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
				f.Deliver = func(_ int32, offsets []int) []int {
					first.Do(func() { offsets = mishandle(offsets) })
					return offsets
				}
			})
			code, report := sweepOneRate(f, "")
			if want := "FAILED: at 200 messages/s, the consumers had " + failure; !strings.Contains(report, want) {
				t.Errorf("the report lacks %q:\n%s", want, report)
			}
			testutil.Equal(t, "exit code", code, exit.Failed)
		})
	}
}

func TestSweepFailsIfALaterStepLosesAMessage(t *testing.T) {
	t.Parallel()
	var first sync.Once
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Deliver = func(_ int32, offsets []int) []int {
			if len(offsets) > 0 && offsets[len(offsets)-1] >= 70 { // the first step sends 60 messages
				first.Do(func() { offsets = offsets[1:] })
			}
			return offsets
		}
	})
	page := filepath.Join(t.TempDir(), "sweep.html")
	_, report := sweepOneRate(f, "--html "+page)
	testutil.Contains(t, "the report", report, "the consumers had 1 lost")
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	testutil.Contains(t, "the page", string(text), "the consumers had 1 lost")
}

// A sweep overloads the broker on purpose. Here a step sends 60 messages, and the consumer receives
// 20 messages a second.
func TestSweepDoesNotCountTheBacklogOfASlowConsumerAsLost(t *testing.T) {
	t.Parallel()
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Deliver = func(_ int32, offsets []int) []int {
			f.Mu.Unlock() // let the sends pass
			defer f.Mu.Lock()
			time.Sleep(50 * time.Millisecond)
			return offsets
		}
	})
	_, report := sweepOneRate(f, "--pull-batch 1")
	if strings.Contains(report, "FAILED") {
		t.Errorf("the report has a failure, but the step should only have missed its rate:\n%s", report)
	}
}

// Generator lag is tolerated only if it is the sole failure and p99 is within the limit.
func TestSweepExcusesALateGeneratorWithinTheLimit(t *testing.T) {
	s := &sweep{LimitNs: 10 * time.Millisecond}
	for _, c := range []struct {
		p99      time.Duration
		failures []string
		late     bool
		good     bool
	}{
		{9 * time.Millisecond, []string{"late"}, true, true},
		{11 * time.Millisecond, []string{"late"}, true, false},
		{9 * time.Millisecond, []string{"late", "10 messages failed"}, true, false},
		{9 * time.Millisecond, []string{"10 messages failed"}, false, false},
	} {
		rep := &report.Report{Response: &report.Latency{P99Ns: int64(c.p99)}, Service: &report.Latency{}, Failures: c.failures}
		if c.late {
			rep.LagFailure = "late"
		}
		if p := s.evaluate(1000, rep); p.Good != c.good {
			t.Errorf("%+v: %+v", c, p)
		}
	}
}

// Reaching --up-to must not be reported as the broker's limit.
func TestSweepReportsReachingUpperBound(t *testing.T) {
	s := &sweep{LimitNs: time.Second, Largest: 500, Hold: &report.Report{}, upTo: 500}
	if got := s.summary(); strings.Contains(got, "largest") || !strings.Contains(got, "--up-to") {
		t.Error(got)
	}
	if s.upTo = 1000; !strings.Contains(s.summary(), "500 messages/s is the largest rate") {
		t.Error(s.summary())
	}
}

func TestKnee(t *testing.T) {
	points := []SweepPoint{{Rate: 100, P99Ns: 100}, {Rate: 200, P99Ns: 110}, {Rate: 400, P99Ns: 120}, {Rate: 500, P99Ns: 4_000},
		{Rate: 550, P99Ns: 100_000}}
	if got := kneeOf(points); got != 400 {
		t.Errorf("the knee is at %v", got)
	}
	if got := kneeOf(points[:2]); got != 0 {
		t.Errorf("two points have a knee at %v", got)
	}
}
