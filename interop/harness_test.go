//go:build integration

package interop

import (
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

const (
	// clientMax bounds one client process with all its scenarios.
	clientMax = 200 * time.Second
	// Clients mostly wait on timers, so more suites than cores run in parallel. Apache needs a
	// whole core during startup.
	parallelSuites       = 4
	parallelSuitesApache = 2
)

// testbed holds the state shared by all suites. Apache takes seconds and 512 MiB to start, so
// suites share one instance where possible. peregrine is started per suite.
type testbed struct {
	tools  *Toolchain
	dir    string
	apache bool

	once   sync.Once
	shared *Apache
	err    error
}

var bed *testbed

func TestMain(m *testing.M) {
	flag.Parse()
	parallel := max(parallelSuites, runtime.GOMAXPROCS(0))
	if os.Getenv("INTEROP_TARGET") == "apache" {
		parallel = parallelSuitesApache
	}
	if err := flag.Set("test.parallel", fmt.Sprint(parallel)); err != nil {
		panic(err)
	}
	root, err := os.Getwd()
	if err != nil {
		panic(err)
	}
	dir, err := os.MkdirTemp("", "peregrine-interop-")
	if err != nil {
		panic(err)
	}
	bed = &testbed{tools: &Toolchain{Root: root}, dir: dir, apache: os.Getenv("INTEROP_TARGET") == "apache"}
	code := m.Run()
	if os.Getenv("INTEROP_MATRIX") == "write" {
		if err := writeMatrix(); err != nil {
			fmt.Fprintln(os.Stderr, err)
			code = 1
		}
	}
	if bed.shared != nil {
		_ = bed.shared.Stop(syscall.SIGKILL)
	}
	os.RemoveAll(dir)
	os.Exit(code)
}

// need prepares a prerequisite of a suite and fails the test if that is impossible.
func need(t *testing.T, suite string, get func() (string, error)) string {
	t.Helper()
	value, err := get()
	if err == nil && bed.apache {
		_, err = bed.tools.ServerClassPath(apacheVersion)
	}
	if err != nil {
		t.Fatalf("%s: %v", suite, err)
	}
	return value
}

// settings is a broker configuration. Suites run with 1 and with 4 event loops and reput shards,
// because the defaults on a small machine hide races.
type settings struct {
	name   string
	values map[string]string
}

func brokerConfigs() []settings {
	if bed.apache {
		return []settings{{"apache", nil}}
	}
	row := func(n string) settings {
		return settings{"loops" + n, map[string]string{"peregrine.eventLoops": n, "peregrine.reputShards": n}}
	}
	return []settings{row("1"), row("4")}
}

// startBroker returns a broker for the test. Set exclusive if the test stops it or depends on its
// settings.
func startBroker(t *testing.T, s settings, exclusive bool) Broker {
	t.Helper()
	var broker Broker
	switch {
	case bed.apache && !exclusive:
		bed.once.Do(func() {
			bed.shared, bed.err = startApache(filepath.Join(bed.dir, "apache"), map[string]string{"recallMessageEnable": "true"})
		})
		if bed.err != nil {
			t.Fatal(bed.err)
		}
		return bed.shared
	case bed.apache:
		a, err := startApache(t.TempDir(), s.values)
		if err != nil {
			t.Fatal(err)
		}
		broker = a
	default:
		binary, err := bed.tools.PeregrineBinary(bed.dir)
		if err != nil {
			t.Fatal(err)
		}
		p, err := StartPeregrine(PeregrineOptions{Binary: binary, Dir: t.TempDir(), Settings: s.values})
		if err != nil {
			t.Fatal(err)
		}
		t.Logf("ready after %v: %s", p.ReadyAfter.Round(time.Millisecond), p.ReadyLine)
		broker = p
	}
	t.Cleanup(func() {
		if err := broker.Stop(syscall.SIGTERM); err != nil {
			t.Error(err)
		}
		if t.Failed() {
			t.Logf("broker:\n%s", broker.Logs())
		}
	})
	return broker
}

func startApache(dir string, values map[string]string) (*Apache, error) {
	classPath, err := bed.tools.ServerClassPath(apacheVersion)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	// Relax Apache's flow control (200 ms queued, 1 s in the append lock), which a busy machine
	// would trigger.
	all := map[string]string{"waitTimeMillsInSendQueue": "20000", "waitTimeMillsInPullQueue": "20000",
		"osPageCacheBusyTimeOutMills": "20000"}
	maps.Copy(all, values)
	return StartApache(ApacheOptions{ClassPath: classPath, Dir: dir, Heap: "512m", JVM: shortLivedJVM("512m"), Settings: all})
}

// client describes how to start a client program.
type client struct {
	name    string
	command func(dir string, arguments ...string) (program string, line []string)
}

func javaClient(version, classPath string, options ...string) client {
	name := "java-" + version
	if slices.Contains(options, "-Drocketmq.serialize.type=ROCKETMQ") {
		name += " binary"
	}
	return client{name, func(dir string, arguments ...string) (string, []string) {
		line := append(shortLivedJVM("512m"), "-Duser.home="+dir, "-Dfile.encoding=UTF-8")
		line = append(append(line, options...), "-cp", classPath, "peregrine.interop.Main")
		return "java", append(line, arguments...)
	}}
}

func goClient(binary string) client {
	return client{"go", func(_ string, arguments ...string) (string, []string) { return binary, arguments }}
}

func nodeClient(script string) client {
	return client{"node", func(_ string, arguments ...string) (string, []string) {
		return "node", append([]string{script}, arguments...)
	}}
}

func pythonClient(script string) client {
	return client{"python", func(_ string, arguments ...string) (string, []string) {
		if bed.apache {
			arguments = append([]string{"batch=whole"}, arguments...)
		}
		return venvPython(filepath.Dir(script)), append([]string{script}, arguments...)
	}}
}

// clientProcess is a running client and its transcript.
type clientProcess struct {
	*Transcript
	t       *testing.T
	name    string
	dir     string
	process *Process
}

// start runs the client against broker. The process is killed when the test ends.
func (c client) start(t *testing.T, broker Broker, run string, arguments ...string) *clientProcess {
	t.Helper()
	dir := t.TempDir()
	r := &clientProcess{Transcript: newTranscript(), t: t, name: c.name, dir: dir}
	r.reset = func(request Event) {
		found, err := resetOffsets(broker.Addr(), request)
		if err != nil {
			t.Error(err)
		}
		r.add(found...)
	}
	program, line := c.command(dir, append([]string{"namesrv=" + broker.NameServer(), "broker=" + broker.Addr(), "run=" + run},
		arguments...)...)
	var err error
	r.process, err = StartProcess(c.name, filepath.Join(dir, "client.log"), command(dir, program, line...), r.addLine)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = r.process.Stop(syscall.SIGKILL, killGrace) })
	return r
}

// finish waits for the process to exit.
func (r *clientProcess) finish() {
	r.t.Helper()
	if err := r.process.Wait(clientMax); err != nil {
		r.t.Errorf("%s: %v", r.name, err)
	}
}

// awaitReady waits until the scenario pauses for the harness.
func (r *clientProcess) awaitReady(scenario string) {
	r.t.Helper()
	select {
	case <-r.Ready():
	case <-r.process.Exited():
		r.t.Fatalf("%s exited before it was ready: %q", r.name, checkCompleted(r.Of(scenario)))
	case <-time.After(clientMax):
		r.t.Fatalf("timed out waiting for %s to become ready", r.name)
	}
}

// logOnFailure prints the client's logs if the test has failed.
func (r *clientProcess) logOnFailure() {
	if !r.t.Failed() {
		return
	}
	r.t.Logf("%s:\n%s", r.name, LogTail(r.process.LogFile))
	if own := filepath.Join(r.dir, "logs", "rocketmqlogs", "rocketmq_client.log"); fileExists(own) {
		r.t.Log(LogTail(own))
	}
}

func fileExists(file string) bool {
	_, err := os.Stat(file)
	return err == nil
}

// newRun returns a unique suffix for topics and groups, so that runs can share a broker.
func newRun() string {
	var b [4]byte
	rand.Read(b[:])
	return hex.EncodeToString(b[:])
}

func expectation() Expectation { return Expectation{SizeInRemark: !bed.apache, BatchOne: !bed.apache} }

func reportProblems(t *testing.T, found problems) {
	t.Helper()
	for _, problem := range found {
		t.Error(problem)
	}
}

// validate checks a scenario and records the outcome for the matrix.
func validate(t *testing.T, client, scenario string, events []Event) {
	t.Helper()
	reportProblems(t, checkScenario(scenario, events, expectation()))
	record(scenario, client, !t.Failed())
}

// runScenarios runs the scenarios in one client process and validates each in a subtest.
func runScenarios(t *testing.T, c client, broker Broker, options []string, scenarios ...string) {
	t.Helper()
	if chosen := os.Getenv("INTEROP_SCENARIOS"); chosen != "" {
		scenarios = slices.DeleteFunc(slices.Clone(scenarios), func(name string) bool {
			return !slices.Contains(strings.Split(chosen, ","), name)
		})
	}
	r := c.start(t, broker, newRun(), append(options, scenarios...)...)
	r.finish()
	for _, scenario := range scenarios {
		t.Run(scenario, func(t *testing.T) { validate(t, c.name, scenario, r.Of(scenario)) })
	}
	r.logOnFailure()
}

// record stores the outcome of one scenario with one client.
func record(scenario, client string, passed bool) {
	if bed.apache {
		client = "apache"
	}
	outcomes.mu.Lock()
	defer outcomes.mu.Unlock()
	cell := scenario + " " + client
	before, known := outcomes.passed[cell]
	outcomes.passed[cell] = passed && (before || !known)
}

// callOK sends a request and turns an unsuccessful response into an error. The response is valid
// until the next read.
func callOK(c *RawClient, code wire.RequestCode, header any, body string) (*wire.Command, error) {
	cmd, err := c.Call(code, header, []byte(body))
	if err == nil && cmd.Code != 0 {
		err = fmt.Errorf("code %d: response %d, %s", code, cmd.Code, cmd.Remark)
	}
	return cmd, err
}

// retry calls try until it succeeds or the time is up, and returns the last error. Unlike
// testutil.Eventually it can run outside the test's goroutine.
func retry(within time.Duration, try func() error) error {
	for deadline := time.Now().Add(within); ; time.Sleep(readyPoll) {
		if err := try(); err == nil || time.Now().After(deadline) {
			return err
		}
	}
}

// stored is a record with a copy of its body.
type stored struct {
	message.View
	body string
}

// unmarshalFastjson is json.Unmarshal for the dialect that Apache RocketMQ writes.
func unmarshalFastjson(data []byte, v any) error {
	standard, err := wire.StandardJSON(data)
	if err != nil {
		return err
	}
	return json.Unmarshal(standard, v)
}

// peregrineOnly skips a test of peregrine's own behaviour when INTEROP_TARGET is apache.
func peregrineOnly(t *testing.T) {
	t.Helper()
	if bed.apache {
		t.Skip("does not apply to INTEROP_TARGET=apache")
	}
}

// javaAndGoClients returns Java 5.5.0, Java 4.9.4 (in the full tier only) and Go, in that order.
func javaAndGoClients(t *testing.T, suite string) (clients []client) {
	t.Helper()
	for _, version := range testutil.Scale([]string{"5.5.0"}, []string{"5.5.0", "4.9.4"}) {
		classPath := need(t, suite, func() (string, error) { return bed.tools.ClientClassPath(version) })
		clients = append(clients, javaClient(version, classPath))
	}
	return append(clients, goClient(need(t, suite, func() (string, error) { return bed.tools.GoClient(bed.dir) })))
}
