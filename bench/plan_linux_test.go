package bench

import (
	"bytes"
	"fmt"
	"os"
	"strings"
	"testing"

	"peregrine/internal/exit"
)

// Neither reused memory nor an unrelated process yields a measurement.
func TestPlanRejectsInvalidMeasurements(t *testing.T) {
	if each, err := growth(os.Getpid(), 1, func() error { return nil }); err == nil {
		t.Errorf("a no-op was measured as %.0f bytes", *each)
	}
	f := startFakeBroker(t, nil)
	var stdout, stderr bytes.Buffer
	code := runBench([]string{"plan", "--addr", f.addr(), "--pid", fmt.Sprint(os.Getppid())}, &stdout, &stderr)
	if code != exit.Failed || !strings.Contains(stderr.String(), "--pid") || f.sends.Load() > 0 {
		t.Errorf("exit %d after %d sends, %s", code, f.sends.Load(), stderr.String())
	}
}
