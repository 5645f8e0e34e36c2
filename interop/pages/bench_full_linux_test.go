//go:build full

package pages

import (
	"strings"
	"testing"
)

// This does not run beside other suites, because it sends at full speed.
func TestPageMeasure(t *testing.T) {
	h := newHosts(t, "mq0", "admin")
	h.sh("mq0", "systemctl start peregrine")
	p := h.page("operate/measure.md")
	p.runTo("bench e2e")
	// The page says that a busy machine can invalidate the latencies. Nothing else may fail.
	out, err := h.try("admin", p.next().Text)
	onlyLate := strings.Count(out, "FAILED:") == 1 && strings.Contains(out, "FAILED: generator lag")
	if err != nil && !onlyLate {
		t.Error(err)
	}
	p.finish()
	h.sh("mq0", "grep -qi 'flame' prof/report.html")
	if topics := h.sh("mq0", "peregrine topic list"); strings.Contains(topics, "PeregrineBench") {
		t.Errorf("the benchmark has left a topic:\n%s", topics)
	}
}
