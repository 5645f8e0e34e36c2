//go:build full

package pages

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	benchreport "peregrine/bench/report"
	"peregrine/internal/testutil"
	"peregrine/interop"
)

// runBenchmark runs a command of "peregrine bench". The page says that a busy machine can
// invalidate the latencies. Nothing else may fail.
func (h *hosts) runBenchmark(name, command string) {
	h.t.Helper()
	out, err := h.try(name, command)
	late := strings.Count(out, "dominates the measured latencies")
	onlyLate := late > 0 && strings.Count(out, "FAILED:") == late
	if err != nil && !onlyLate {
		h.t.Error(err)
	}
}

// TestReadmeCommandsWork runs the README's other commands. These need the broker's usual ports.
func TestPageReadmeBenchmark(t *testing.T) {
	h := newHosts(t, "laptop")
	h.sh("laptop", "systemctl start peregrine; mkdir -p bin; ln -s $(command -v peregrine) bin/; peregrine health --wait 1m")
	h.runBenchmark("laptop", interop.FindBlock(t, "../README.md", "--profile").Text)
	h.sh("laptop", "grep -qi 'flame' prof/report.html")
	plan := h.sh("laptop", interop.FindBlock(t, "../README.md", "bench plan").Text)
	testutil.Contains(t, "the plan", plan, "calculated machine")
}

// This does not run beside other suites, because it sends at full speed.
func TestPageSize(t *testing.T) {
	h := newHosts(t, "mq0", "admin")
	startBrokerA(h)
	h.page("operate/size.md").finish()
}

func TestPageMeasure(t *testing.T) {
	h := newHosts(t, "mq0", "admin")
	startBrokerA(h)
	p := h.page("operate/measure.md")
	p.runTo("bench e2e")
	h.runBenchmark("admin", p.next().Text)
	p.finish()
	h.sh("mq0", "grep -qi 'flame' prof/report.html")
	if topics := h.sh("mq0", "peregrine topic list"); strings.Contains(topics, "PeregrineBench") {
		t.Errorf("the benchmark has left a topic:\n%s", topics)
	}
}

func TestBenchFollowsAFailoverOfALockedDownCluster(t *testing.T) {
	h := threeNodeHosts(t)
	h.sh("admin", `printf '%s\n' 'duration: 15s' 'streams:' '- {name: a, rate: 100}' '- {name: b, rate: 100, protocol: grpc}' >/tmp/w.yaml`)
	h.background("admin", `peregrine bench run /tmp/w.yaml -n "$NAMESRV_ADDR" --json-file /tmp/w.json >/tmp/w.out 2>/tmp/w.err ||
		echo ended with the errors of the failover >>/tmp/w.out`)
	h.prints("admin", "cat /tmp/w.err", "running w.yaml")
	time.Sleep(3 * time.Second)
	h.crashNode(h.masterHost())
	h.prints("admin", "cat /tmp/w.out", "ended")
	t.Log(h.sh("admin", "cat /tmp/w.out /tmp/w.err"))

	var result struct{ Rounds []benchreport.WorkloadReport }
	interop.Must(t, json.Unmarshal([]byte(h.sh("admin", "cat /tmp/w.json")), &result))
	for _, s := range result.Rounds[0].Streams {
		last := s.Series[len(s.Series)-1]
		if s.Reconnects == 0 || last.Acked == 0 || last.Received == 0 || s.Consume.Groups[0].Lost > 0 {
			t.Errorf("stream %s has not gone on at the new master: %+v, %+v", s.Name, last, s.Consume.Groups)
		}
	}
	if left := h.sh("admin", "cat /tmp/w.err; peregrine topic list"); strings.Contains(left, "PeregrineBench") {
		t.Errorf("the benchmark has left a topic:\n%s", left)
	}
}
