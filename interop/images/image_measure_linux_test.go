//go:build measure

package images

import (
	"bufio"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

// TestMeasureContainerStart times "podman run", with a new volume and network interface, until the
// line that scripts wait for. The first command shows podman's own share.
func TestMeasureContainerStart(t *testing.T) {
	binary := interop.PeregrineBinary(t)
	h := newContainerHost(t, binary)
	for _, line := range []string{"echo boot success", "sh mqnamesrv", "sh mqbroker --enable-proxy", "serve"} {
		times := make([]time.Duration, 7)
		for i := range times {
			times[i] = timeContainerStart(h, line).Round(time.Millisecond)
		}
		slices.Sort(times)
		median := times[len(times)/2]
		t.Logf("%-28s median %v of %v", line, median, times)
		if median > time.Second {
			t.Errorf("%s: not ready within 1 s", line)
		}
	}
}

func timeContainerStart(h containerHost, line string) time.Duration {
	cmd := h.script("podman run -v /home/rocketmq/store peregrine " + line)
	out, err := cmd.StdoutPipe()
	h.check(err)
	began := time.Now()
	h.check(cmd.Start())
	defer func() {
		h.removeAll()
		_, _ = io.Copy(io.Discard, out)
		_ = cmd.Wait() // it was killed
	}()
	for lines := bufio.NewScanner(out); lines.Scan(); {
		if strings.Contains(lines.Text(), "boot success") {
			return time.Since(began)
		}
	}
	h.Fatalf("%s ended before it was ready", line)
	return 0
}
