package perf

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// client disables keep-alives, so that the leak check sees only the server's goroutines.
func client() *http.Client {
	return &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: 10 * time.Second}
}

// served selects what a test server serves. Every field is optional.
type served struct {
	Addr     string
	Registry *Registry
	Live     func() error
	Ready    func() Readiness
}

const connectionsMax = 8

func start(t *testing.T, what served) *Server {
	t.Helper()
	if what.Live == nil {
		what.Live = func() error { return nil }
	}
	s, err := Start(Options{Addr: cmp.Or(what.Addr, "127.0.0.1:0"), Connections: connectionsMax, Routes: []Route{
		{Path: "/metrics", Access: Anyone, Handler: cmp.Or(what.Registry, NewRegistry()).ServeHTTP},
		{Path: "/livez", Access: Anyone, Handler: Livez(what.Live)},
		{Path: "/readyz", Access: Anyone, Handler: Readyz(what.Ready)},
		{Path: "/debug/pprof/", Access: ThisMachine, Handler: Profiles()},
	}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		if err := s.Close(ctx); err != nil {
			t.Error(err)
		}
	})
	return s
}

func get(t *testing.T, s *Server, path string, header ...string) (int, string) {
	t.Helper()
	req, err := http.NewRequest(http.MethodGet, "http://"+s.Addr()+path, nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i+1 < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	res, err := client().Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	if err != nil {
		t.Fatal(err)
	}
	return res.StatusCode, string(body)
}

func TestMetricsPageIsStrictPrometheusText(t *testing.T) {
	r := NewRegistry()
	var sent atomic.Uint64
	sent.Store(1 << 60)
	r.Counter("peregrine_messages_in_total", "Messages stored.\nSecond line, with a \\.", sent.Load)
	r.Gauge(`peregrine_loop_connections{loop="0"}`, "Connections of one event loop.", func() float64 { return 3 })
	r.Histogram(`peregrine_sync_seconds{mode="sync"}`, "Time of one sync.", []float64{0.001, 0.01}, func(counts []uint64) float64 {
		copy(counts, []uint64{5, 2, 1})
		return 0.75
	})
	r.Gauge(`peregrine_loop_connections{loop="1"}`, "Connections of one event loop.", func() float64 { return 0.5 })
	s := start(t, served{Registry: r})

	status, text := get(t, s, "/metrics")
	if status != http.StatusOK {
		t.Fatalf("status %d: %s", status, text)
	}
	samples, types, err := parseProm(text)
	if err != nil {
		t.Fatal(err)
	}
	if got := find(t, samples, "peregrine_messages_in_total", ""); got != 1<<60 {
		t.Errorf("counter = %v", got)
	}
	if got := find(t, samples, "peregrine_loop_connections", `loop="1"`); got != 0.5 {
		t.Errorf("gauge = %v", got)
	}
	for le, want := range map[string]float64{"0.001": 5, "0.01": 7, "+Inf": 8} {
		if got := find(t, samples, "peregrine_sync_seconds_bucket", `mode="sync",le="`+le+`"`); got != want {
			t.Errorf("bucket %s = %v, want %v", le, got, want)
		}
	}
	if sum, count := find(t, samples, "peregrine_sync_seconds_sum", `mode="sync"`),
		find(t, samples, "peregrine_sync_seconds_count", `mode="sync"`); sum != 0.75 || count != 8 {
		t.Errorf("sum %v count %v", sum, count)
	}
	for name, kind := range map[string]string{"peregrine_messages_in_total": "counter", "peregrine_loop_connections": "gauge",
		"peregrine_sync_seconds": "histogram"} {
		if types[name] != kind {
			t.Errorf("type of %s = %q, want %q", name, types[name], kind)
		}
	}
	if find(t, samples, "go_goroutines", "") < 1 || find(t, samples, "process_resident_memory_bytes", "") < 1 {
		t.Error("the process's own metrics are missing")
	}
	if strings.Contains(text, "vmrange") {
		t.Error("a vmrange histogram, which plain Prometheus cannot read")
	}
}

func TestStrictParserRejectsInvalidText(t *testing.T) {
	for _, bad := range []string{
		"a 1", "a 1\na 2\n", "a one\n", "a 1\nb 1\na{x=\"1\"} 1\n", "a{x=1} 1\n", "# TYPE a colour\n",
		"# TYPE a gauge\n# TYPE a gauge\n", "1a 1\n", "a  1\n",
	} {
		if _, _, err := parseProm(bad); err == nil {
			t.Errorf("accepted %q", bad)
		}
	}
}

func TestRegistryPanicsOnMisuse(t *testing.T) {
	zero := func() float64 { return 0 }
	for name, register := range map[string]func(r *Registry){
		"bad name":      func(r *Registry) { r.Gauge("peregrine bad", "", zero) },
		"twice":         func(r *Registry) { r.Gauge("a", "", zero); r.Gauge("a", "", zero) },
		"two kinds":     func(r *Registry) { r.Gauge("a", "", zero); r.Counter(`a{x="1"}`, "", func() uint64 { return 0 }) },
		"no bounds":     func(r *Registry) { r.Histogram("a", "", nil, func([]uint64) float64 { return 0 }) },
		"falling bound": func(r *Registry) { r.Histogram("a", "", []float64{2, 1}, func([]uint64) float64 { return 0 }) },
	} {
		t.Run(name, func(t *testing.T) {
			defer func() {
				if p := recover(); p == nil || !strings.HasPrefix(fmt.Sprint(p), "BUG: ") {
					t.Errorf("recovered %v, want a BUG panic", p)
				}
			}()
			register(NewRegistry())
		})
	}
}

func TestTwoRegistriesShareNothing(t *testing.T) {
	a, b := NewRegistry(), NewRegistry()
	a.Gauge("only_in_a", "", func() float64 { return 1 })
	b.Gauge("only_in_b", "", func() float64 { return 1 })
	var page bytes.Buffer
	if err := a.Write(&page); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(page.String(), "only_in_a 1\n") || strings.Contains(page.String(), "only_in_b") {
		t.Error("registries leak into each other")
	}
}

func TestReadinessReportsReasonAndProgress(t *testing.T) {
	var state atomic.Pointer[Readiness]
	state.Store(&Readiness{Code: "recovering", Reason: "recovering the CommitLog", Percent: 42})
	s := start(t, served{Ready: func() Readiness { return *state.Load() }})

	status, text := get(t, s, "/readyz")
	if status != http.StatusServiceUnavailable || text != "not ready: recovering the CommitLog, 42 %\n" {
		t.Errorf("%d %q", status, text)
	}
	status, text = get(t, s, "/readyz", "Accept", "application/json")
	if status != http.StatusServiceUnavailable ||
		strings.TrimSpace(text) != `{"ready":false,"code":"recovering","reason":"recovering the CommitLog","percent":42}` {
		t.Errorf("%d %s", status, text)
	}
	state.Store(&Readiness{Reason: "a sync failed: input/output error", Percent: -1})
	if _, text = get(t, s, "/readyz", "Accept", "application/json"); strings.TrimSpace(text) != `{"ready":false,"reason":"a sync failed: `+
		`input/output error"}` {
		t.Errorf("%s", text)
	}
	if _, text = get(t, s, "/readyz"); text != "not ready: a sync failed: input/output error\n" {
		t.Errorf("%q", text)
	}
	for isOnlyFull, want := range map[bool]int{true: http.StatusOK, false: http.StatusServiceUnavailable} {
		state.Store(&Readiness{Code: "disk_full", Reason: "disk full", IsOnlyFull: isOnlyFull})
		plain, _ := get(t, s, "/readyz")
		if excluded, _ := get(t, s, "/readyz?exclude=disk_full"); plain != http.StatusServiceUnavailable || excluded != want {
			t.Errorf("IsOnlyFull is %v: the status is %d, and %d without the disk", isOnlyFull, plain, excluded)
		}
	}
	state.Store(&Readiness{Ready: true, Percent: 100})
	if status, text = get(t, s, "/readyz"); status != http.StatusOK || text != "ready\n" {
		t.Errorf("%d %q", status, text)
	}
}

func TestLivenessFollowsItsCallback(t *testing.T) {
	var broken atomic.Bool
	s := start(t, served{Live: func() error {
		if broken.Load() {
			return errors.New("the flusher ended")
		}
		return nil
	}})
	if status, text := get(t, s, "/livez"); status != http.StatusOK || text != "live\n" {
		t.Errorf("%d %q", status, text)
	}
	broken.Store(true)
	if status, text := get(t, s, "/livez"); status != http.StatusServiceUnavailable || text != "not live: the flusher ended\n" {
		t.Errorf("%d %q", status, text)
	}
}

// Sampling is enabled only during a request.
func TestBlockAndMutexProfilesSampleOnDemand(t *testing.T) {
	s := start(t, served{})
	stop := make(chan struct{})
	var busy sync.WaitGroup
	var contended sync.Mutex
	for range 4 {
		busy.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				contended.Lock()
				for began := time.Now(); time.Since(began) < 20*time.Microsecond; {
					continue
				}
				contended.Unlock()
			}
		})
	}
	for _, name := range []string{"block", "mutex"} {
		const empty = 250           // upper bound on the size of a profile without samples
		for tries := 1; ; tries++ { // contention is random, so retry
			status, text := get(t, s, "/debug/pprof/"+name+"?seconds=1")
			if status == http.StatusOK && len(text) > empty {
				break
			}
			if status != http.StatusOK || tries == 20 {
				t.Errorf("%s: %d, %d bytes", name, status, len(text))
				break
			}
		}
	}
	close(stop)
	busy.Wait()
	if n := runtime.SetMutexProfileFraction(-1); n != 0 {
		t.Errorf("one in %d contentions is sampled afterwards", n)
	}
}

func TestProfilesAreForThisMachineOnly(t *testing.T) {
	s := start(t, served{})
	if status, text := get(t, s, "/debug/pprof/goroutine?debug=1"); status != http.StatusOK ||
		!strings.Contains(text, "goroutine profile") {
		t.Errorf("from loopback: %d %.80q", status, text)
	}
	if status, _ := get(t, s, "/debug/pprof/heap", "X-Forwarded-For", "192.0.2.1"); status != http.StatusForbidden {
		t.Errorf("through a proxy: %d", status)
	}
	for header, want := range map[string]int{"Sec-Fetch-Site cross-site": 403, "Sec-Fetch-Site same-site": 403, "Origin null": 403,
		"Origin http://evil.example": 403, "Sec-Fetch-Site same-origin": 200, "Sec-Fetch-Site none": 200,
		"Origin http://" + s.Addr(): 200} {
		if status, _ := get(t, s, "/debug/pprof/symbol", strings.Fields(header)...); status != want {
			t.Errorf("%s: %d, want %d", header, status, want)
		}
	}
	if status, _ := get(t, s, "/debug/pprof/profile?seconds=100000"); status != http.StatusBadRequest {
		t.Errorf("endless profile: %d", status)
	}
	for request, want := range map[string]int{ // peer and Host header
		"127.0.0.1:5 localhost:1": 200, "[::1]:5 [::1]:1": 200, "[::ffff:127.0.0.1]:5 127.0.0.1": 200, "127.0.0.1:5 LOCALHOST": 200,
		"192.0.2.1:5 localhost": 403, "[2001:db8::1]:5 localhost": 403, "@ localhost": 403, "127.0.0.1:5 ": 403,
		"127.0.0.1:5 evil.example:1": 403, "127.0.0.1:5 localhost.evil.example": 403, "127.0.0.1:5 127.0.0.1.evil.example": 403,
	} {
		req := httptest.NewRequest(http.MethodGet, "/debug/pprof/symbol", nil)
		req.RemoteAddr, req.Host, _ = strings.Cut(request, " ")
		rec := httptest.NewRecorder()
		s.routes().ServeHTTP(rec, req)
		if rec.Code != want {
			t.Errorf("%s: %d, want %d", request, rec.Code, want)
		}
	}
}

func TestLabelValuesAreEscaped(t *testing.T) {
	if got, want := Labels(Labels("", "a", "\"\\\n"), "b", "é\xff\t"), `a="\"\\\n",b="é`+"\uFFFD\t\""; got != want {
		t.Errorf("%s, want %s", got, want)
	}
}

func TestOnlyReadingIsServed(t *testing.T) {
	s := start(t, served{})
	res, err := client().Post("http://"+s.Addr()+"/metrics", "text/plain", strings.NewReader("x"))
	if err != nil {
		t.Fatal(err)
	}
	res.Body.Close()
	if res.StatusCode != http.StatusMethodNotAllowed {
		t.Errorf("POST /metrics: %d", res.StatusCode)
	}
	if status, _ := get(t, s, "/nothing"); status != http.StatusNotFound {
		t.Errorf("/nothing: %d", status)
	}
}

func TestOffServesNothing(t *testing.T) {
	s := start(t, served{Addr: Off})
	if s.Addr() != "" {
		t.Errorf("listens on %s", s.Addr())
	}
}

func TestHealthChecksGetPastAnyNumberOfConnections(t *testing.T) {
	const request = "GET /livez HTTP/1.1\r\nHost: localhost\r\n"
	for name, input := range map[string]string{
		"silent": "", "half a request": request, "idle": request + "\r\n", "no body": request + "Content-Length: 9\r\n\r\n",
	} {
		t.Run(name, func(t *testing.T) {
			const excess = 10
			s := start(t, served{})
			var closed atomic.Int64
			for range connectionsMax + excess {
				c, err := net.Dial("tcp", s.Addr())
				if err != nil {
					t.Fatal(err)
				}
				defer c.Close()
				_, _ = io.WriteString(c, input)
				go func() {
					_, _ = io.Copy(io.Discard, c)
					closed.Add(1)
				}()
			}
			testutil.Eventually(t, "the limit", func() bool { return closed.Load() >= excess })
			if status, body := get(t, s, "/livez"); status != http.StatusOK {
				t.Errorf("%d %s", status, body)
			}
		})
	}
}

func TestALoopbackPortChecksTheHostOnEveryRoute(t *testing.T) {
	routes := []Route{{Path: "/", Access: Anyone, Handler: func(http.ResponseWriter, *http.Request) {}}}
	s, err := Start(Options{Addr: "127.0.0.1:0", Routes: routes, Connections: 8, Hosts: []string{"mq.example"}})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close(context.Background())
	for host, want := range map[string]int{
		"rebound.example": 403, "localhost.rebound.example:1": 403, "127.0.0.1.rebound.example": 403,
		"LOCALHOST:1": 200, "127.0.0.1": 200, "[::1]:1": 200, "mq.example:443": 200,
	} {
		request, _ := http.NewRequest(http.MethodGet, "http://"+s.Addr()+"/metrics", nil)
		request.Host = host
		response, err := client().Do(request)
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		if response.StatusCode != want {
			t.Errorf("%s: %s", host, response.Status)
		}
	}
}

func TestVersionAndFingerprint(t *testing.T) {
	if v := Version("1.2.3"); !strings.HasPrefix(v, "peregrine 1.2.3 (") {
		t.Errorf("%q", v)
	}
	if v := Version(""); !strings.HasPrefix(v, "peregrine ") || strings.Contains(v, "(devel)") {
		t.Errorf("%q", v)
	}
	m := sysio.Fingerprint(t.TempDir())
	if m.CPU == "" || m.LogicalCores < 1 || m.GoVersion == "" {
		t.Errorf("%+v", m)
	}
	if line := m.String(); !strings.Contains(line, m.CPU) || strings.Contains(line, "\n") {
		t.Errorf("%q", line)
	}
}

func TestDynamicSeries(t *testing.T) {
	r := NewRegistry()
	groups := []string{"a", "b"}
	r.Series("peregrine_test_lag", "lag", false, func(add func(string, float64)) {
		for i, g := range groups {
			add(`group="`+g+`"`, float64(i))
		}
	})
	page := func() string {
		var b bytes.Buffer
		if err := r.Write(&b); err != nil {
			t.Fatal(err)
		}
		return b.String()
	}
	if got := page(); !strings.Contains(got,
		"# TYPE peregrine_test_lag gauge\nperegrine_test_lag{group=\"a\"} 0\nperegrine_test_lag{group=\"b\"} 1\n") {
		t.Error(got)
	}
	groups = groups[1:]
	if got := page(); strings.Contains(got, `group="a"`) || !strings.Contains(got, "peregrine_test_lag{group=\"b\"} 0\n") {
		t.Error(got)
	}
}
