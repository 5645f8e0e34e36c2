package bench

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// The fake broker reports 300 bytes per message and runs in this process. Failing to delete the
// topic is only a warning.
func TestPlanExtrapolatesMeasurements(t *testing.T) {
	f := startFakeBroker(t, func(f *fakeBroker) { f.keepsTopic = true })
	file := filepath.Join(t.TempDir(), "plan.json")
	var stdout, stderr bytes.Buffer
	args := []string{"plan", "--addr", f.addr(), "--duration", "100ms", "--warmup", "0s", "--disk", "1e9",
		"--plan-rate", "1000", "--pid", fmt.Sprint(os.Getpid()), "--json", file}
	if code := Main(args, &stdout, &stderr); code != exitOK {
		t.Fatalf("exit %d\n%s%s", code, stdout.String(), stderr.String())
	}
	var c capacity
	text, err := os.ReadFile(file)
	if err == nil {
		err = json.Unmarshal(text, &c)
	}
	if err != nil {
		t.Fatal(err)
	}
	// 362 bytes for each of 86,400,000 messages a day, on three quarters of 10^9 bytes.
	if c.LogBytes != 300 || c.QueueBytes != 20 || c.IndexBytes != 42 || c.DiskDays < 0.0239 || c.DiskDays > 0.0240 || c.ReservedDays != 3 {
		t.Errorf("%+v", c)
	}
	if c.CPUPer100k == nil || *c.CPUPer100k < 0 {
		t.Errorf("%+v", c)
	}
	warnings := strings.Join(c.Warnings, "\n")
	for what, each := range map[string]*float64{"memory per connection": c.ConnectionBytes, "memory per queue": c.QueueMemory} {
		// freed memory from other tests may prevent the measurement
		if measured := each != nil; measured == strings.Contains(warnings, what) {
			t.Errorf("%s: %v, %s", what, each, warnings)
		}
	}
	if !strings.Contains(warnings, planTopic) || !strings.Contains(stdout.String(), "with UNIQ_KEY ") {
		t.Errorf("%s\n%s", warnings, stdout.String())
	}
	f.locked(func() {
		if len(f.deleted) != 1 || !strings.HasPrefix(f.deleted[0], planTopic) {
			t.Errorf("deleted topics: %q", f.deleted)
		}
	})
	if !strings.Contains(stdout.String(), "0.02 days") && !strings.Contains(stdout.String(), "0.03 days") {
		t.Error(stdout.String())
	}
}

// Neither reused memory nor an unrelated process yields a measurement.
func TestPlanRejectsInvalidMeasurements(t *testing.T) {
	if each, err := growth(os.Getpid(), 1, func() error { return nil }); err == nil {
		t.Errorf("a no-op was measured as %.0f bytes", *each)
	}
	f := startFakeBroker(t, nil)
	var stdout, stderr bytes.Buffer
	code := Main([]string{"plan", "--addr", f.addr(), "--pid", fmt.Sprint(os.Getppid())}, &stdout, &stderr)
	if code != exitFailed || !strings.Contains(stderr.String(), "--pid") || f.sends.Load() > 0 {
		t.Errorf("exit %d after %d sends, %s", code, f.sends.Load(), stderr.String())
	}
}
