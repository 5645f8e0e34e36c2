//go:build full

package pages

import (
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

// runBenchmark runs a command of "peregrine bench". The page says that a busy machine can
// invalidate the latencies. Nothing else may fail.
func (h *hosts) runBenchmark(name, command string) {
	h.t.Helper()
	out, err := h.try(name, command)
	onlyLate := strings.Count(out, "FAILED:") == 1 && strings.Contains(out, "FAILED: generator lag")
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
