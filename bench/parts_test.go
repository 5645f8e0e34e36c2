package bench

import (
	"bytes"
	"strings"
	"testing"

	"go.uber.org/goleak"

	"peregrine/internal/exit"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// NaN passes naive range checks and would make a schedule endless. Bad report paths must fail
// before the run.
func TestInvalidValuesAreRejected(t *testing.T) {
	for _, args := range []string{
		"send --rate NaN", "e2e --delayed NaN", "plan --disk NaN", "plan --disk Inf", "plan --plan-rate NaN", "plan --pid -1",
		"plan --disk -1", "plan --namesrv 127.0.0.1:1", "plan --lag -1s --rate 1", "e2e --topics 0",
		"sweep --from NaN", "sweep --up-to NaN", "sweep --factor NaN", "sweep --factor 1", "sweep --from 0", "sweep --p99 0s",
		"sweep --hold 0s", "sweep --rate 100",
		"compare --with 127.0.0.1", "compare --namesrv 127.0.0.1:1", "delay --count 0", "delay --spread -1s", "send --poisson",
		"send --namesrv 127.0.0.1", "send --html -",
		"send --json-file /no/such/report.json", "plan --json-file /no/such/report.json", "compare --html /no/such/report.html",
	} {
		words := strings.Fields(args)
		var stdout, stderr bytes.Buffer
		code := runBench(append(words, "--addr", "127.0.0.1:1"), &stdout, &stderr) // a closed port, so passing validation gives exit code 1
		if code != exit.Usage || !strings.Contains(stderr.String(), words[1]) {
			t.Errorf("%s: exit %d, %s", args, code, stderr.String())
		}
	}
}
