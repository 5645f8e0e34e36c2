package bench

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/bench/benchtest"
	"peregrine/bench/cpuprofile/profiletest"
	"peregrine/internal/exit"
)

func TestProfilesAreSavedWithReport(t *testing.T) {
	profiles := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.RequestURI() == "/debug/pprof/profile?seconds=1" {
			_ = profiletest.Of(profiletest.Example, 1e8).Write(w) // so that each cost has enough samples to be printed
			return
		}
		fmt.Fprint(w, r.URL.Path, " ", r.FormValue("seconds"))
	}))
	defer profiles.Close()
	f := benchtest.StartBroker(t, nil)
	dir := filepath.Join(t.TempDir(), "profiles")
	var out, errs strings.Builder
	args := []string{"send", "--addr", f.Addr(), "--duration", "200ms", "--warmup", "0s", "--profile", dir, "--profile-http",
		strings.TrimPrefix(profiles.URL, "http://")}
	if code := runBench(args, &out, &errs); code != exit.OK {
		t.Fatalf("exit %d\n%s%s", code, out.String(), errs.String())
	}
	for name, want := range map[string]string{"block.pprof": "block 1", "mutex.pprof": "mutex 1", "heap.pprof": "heap "} {
		if got, err := os.ReadFile(filepath.Join(dir, name)); err != nil || string(got) != "/debug/pprof/"+want {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
	// The largest cost has half of fakeCPUNs.
	for name, wants := range map[string][]string{"cpu.pprof": nil, "report.json": {`"perMessageNs": 7000,`, `"caller": "gnet.run"`},
		"report.html": {"<dd>7.00 us</dd>", "3.50 us", `"name":"wire.Decode"`, "&lt;i&gt;rare"}} {
		got, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			t.Error(err)
		}
		for _, want := range wants {
			if !strings.Contains(string(got), want) {
				t.Errorf("%s lacks %s", name, want)
			}
		}
	}
	if !strings.Contains(out.String(), "broker CPU: 7.00 us per message") || !strings.Contains(out.String(), "3.50 us") {
		t.Error(out.String())
	}
}

func TestNoProfilesIsAWarning(t *testing.T) {
	none := httptest.NewServer(http.NotFoundHandler())
	defer none.Close()
	f := benchtest.StartBroker(t, nil)
	o := shortLoad(f)
	o.Duration, o.ProfileDir, o.ProfileHTTP = 100*time.Millisecond, t.TempDir(), strings.TrimPrefix(none.URL, "http://")
	rep := send(t, o)
	if got := strings.Join(rep.Warnings, "\n"); len(rep.Failures) > 0 || !strings.Contains(got, "profile cpu: 404") {
		t.Errorf("%q, %v", got, rep.Failures)
	}
}
