//go:build full

package h2

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/netio"
)

// h2specCases includes the one case that --strict adds. None is left out, as
// docs/reference/differences.md says.
const h2specCases = 146

func TestH2spec(t *testing.T) {
	s := startServer(t, setup{net: netio.Options{EventLoops: 2, TLS: tlstest.Server(t)}})
	for _, transport := range []string{"--tls=false", "--tls=true"} {
		port := fmt.Sprint("--port=", s.Addrs()[0].Port())
		cmd := exec.Command("go", "tool", "h2spec", "--strict", "--timeout=30", "--insecure", transport, port)
		cmd.Dir = "testdata/h2spec"
		out, err := cmd.CombinedOutput()
		want := fmt.Sprintf("%d tests, %[1]d passed, 0 skipped, 0 failed", h2specCases)
		if report := string(out); err != nil || !strings.Contains(report, want) {
			t.Errorf("h2spec %s: %v\n%s", transport, err, report[max(strings.Index(report, "Failures:"), 0):])
		}
	}
}
