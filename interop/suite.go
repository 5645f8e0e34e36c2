//go:build integration

package interop

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"sync"
	"syscall"
	"testing"

	"peregrine/internal/testutil"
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
//
// Main fails at once if the machine lacks something that the suite needs. On Linux it runs the
// tests under a supervisor, which cleans up however they end; see supervisor_linux.go.
func Main(m *testing.M) {
	AgainstApache = os.Getenv("INTEROP_TARGET") == "apache"
	parallel := max(parallelTests, runtime.GOMAXPROCS(0))
	if AgainstApache {
		parallel = parallelTestsApache
	}
	// This is only the default, since flag.Parse then applies a -parallel of the command line.
	_ = flag.Set("test.parallel", fmt.Sprint(parallel))
	flag.Parse()
	code, err := supervised(func() (int, error) { return runTests(m) })
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

// runTests prepares the state that the tests share, runs them, and returns their exit code.
func runTests(m *testing.M) (int, error) {
	if err := checkPrerequisites(); err != nil {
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

// checkPrerequisites runs prerequisites.sh if the whole suite is about to run. Tests that are
// selected with -run may need much less, and each of them fails when it misses a program.
func checkPrerequisites() error {
	for _, selection := range []string{"test.run", "test.list"} {
		if flag.Lookup(selection).Value.String() != "" {
			return nil
		}
	}
	dir, err := os.Getwd()
	if err != nil {
		return err
	}
	suite := testutil.Scale("integration", filepath.Base(dir))
	if out, err := exec.Command("sh", "../prerequisites.sh", suite).CombinedOutput(); err != nil {
		return fmt.Errorf("%sprerequisites.sh: %w", out, err)
	}
	return nil
}

// InRepository returns the absolute path of a file whose path elements are given from the root of
// the repository. Without arguments it returns that root.
func InRepository(elements ...string) string {
	return filepath.Join(filepath.Dir(Tools.Root), filepath.Join(elements...))
}

// Need returns the result of get, which prepares a program for the test. If that is impossible, the
// test fails with a message that begins with purpose.
func Need(t *testing.T, purpose string, get func() (string, error)) string {
	t.Helper()
	value, err := get()
	if err == nil && AgainstApache {
		_, err = Tools.ServerClassPath(ApacheVersion)
	}
	if err != nil {
		t.Fatalf("%s: %v", purpose, err)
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

// Notices returns the path of the third-party notices of the binary under test, which every
// package, archive and image needs.
func Notices(t *testing.T) string {
	t.Helper()
	binary := PeregrineBinary(t)
	file := filepath.Join(SuiteDir, "THIRD-PARTY-NOTICES.txt")
	write := func() (string, error) {
		return file, RunProgram(InRepository(), "sh", "deploy/notices.sh", binary, file)
	}
	return Need(t, "notices", func() (string, error) { return Tools.once("notices", write) })
}

// BuildPackages writes a deb and an rpm of the binary under test to dir.
func BuildPackages(t *testing.T, version, dir string) {
	t.Helper()
	Must(t, RunProgram(InRepository(), "sh", "deploy/package/build.sh", PeregrineBinary(t), Notices(t), version, runtime.GOARCH, dir))
}

// PeregrineBinary returns the path of the binary under test, and builds it if necessary.
func PeregrineBinary(t *testing.T) string {
	t.Helper()
	return Need(t, "peregrine", func() (string, error) { return Tools.PeregrineBinary(SuiteDir) })
}
