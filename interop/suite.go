//go:build integration

package interop

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"syscall"
	"testing"
)

const (
	// Clients mostly wait on timers, so more tests than cores run in parallel. Apache needs a whole
	// core during startup.
	parallelTests       = 4
	parallelTestsApache = 2
)

// Main sets these variables before the first test runs.
var (
	// Tools builds the programs that the tests run.
	Tools *Toolchain
	// SuiteDir is a temporary directory for files that several tests of the suite use.
	SuiteDir string
	// AgainstApache is true if INTEROP_TARGET selects Apache RocketMQ as the broker under test.
	AgainstApache bool
)

// sharedApache is the instance of Apache RocketMQ that tests share where possible, because it takes
// seconds and 512 MiB to start. In contrast, each test starts its own peregrine.
var sharedApache struct {
	once   sync.Once
	broker *Apache
	err    error
}

// Main is the TestMain of every suite. A suite is a package directly below this package.
func Main(m *testing.M) {
	flag.Parse()
	code, err := runTests(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

// runTests prepares the state that the tests share, runs them, and returns their exit code.
func runTests(m *testing.M) (int, error) {
	AgainstApache = os.Getenv("INTEROP_TARGET") == "apache"
	parallel := max(parallelTests, runtime.GOMAXPROCS(0))
	if AgainstApache {
		parallel = parallelTestsApache
	}
	if err := flag.Set("test.parallel", fmt.Sprint(parallel)); err != nil {
		return 0, err
	}
	root, err := filepath.Abs("..")
	if err != nil {
		return 0, err
	}
	Tools = &Toolchain{Root: root}
	SuiteDir, err = os.MkdirTemp("", "peregrine-interop-")
	if err != nil {
		return 0, err
	}
	defer os.RemoveAll(SuiteDir)

	code := m.Run()
	if sharedApache.broker != nil {
		_ = sharedApache.broker.Stop(syscall.SIGKILL)
	}
	if os.Getenv("INTEROP_MATRIX") == "write" {
		return code, writeMatrix(InRepository(matrixFile))
	}
	return code, nil
}

// InRepository returns the absolute path of a file whose path elements are given from the root of
// the repository. Without arguments it returns that root.
func InRepository(elements ...string) string {
	return filepath.Join(filepath.Dir(Tools.Root), filepath.Join(elements...))
}

// Need prepares a prerequisite of a suite and fails the test if that is impossible.
func Need(t *testing.T, suite string, get func() (string, error)) string {
	t.Helper()
	value, err := get()
	if err == nil && AgainstApache {
		_, err = Tools.ServerClassPath(ApacheVersion)
	}
	if err != nil {
		t.Fatalf("%s: %v", suite, err)
	}
	return value
}

// RecordOutcome stores the outcome of one scenario with one client.
func RecordOutcome(scenario, client string, passed bool) {
	if AgainstApache {
		client = "apache"
	}
	outcomes.mu.Lock()
	defer outcomes.mu.Unlock()
	cell := scenario + " " + client
	before, known := outcomes.passed[cell]
	outcomes.passed[cell] = passed && (before || !known)
}

// PeregrineOnly skips a test of peregrine's own behaviour when INTEROP_TARGET is apache.
func PeregrineOnly(t *testing.T) {
	t.Helper()
	if AgainstApache {
		t.Skip("does not apply to INTEROP_TARGET=apache")
	}
}

// PeregrineBinary returns the path of the binary under test, and builds it if necessary.
func PeregrineBinary(t *testing.T) string {
	t.Helper()
	return Need(t, "peregrine", func() (string, error) { return Tools.PeregrineBinary(SuiteDir) })
}
