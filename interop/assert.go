//go:build integration

package interop

import (
	"fmt"
	"os"
	"testing"
	"time"
)

// FileExists reports whether there is a file or a directory at the path.
func FileExists(file string) bool {
	_, err := os.Stat(file)
	return err == nil
}

// ReportProblems fails the test with one error for each problem.
func ReportProblems(t *testing.T, found Problems) {
	t.Helper()
	for _, problem := range found {
		t.Error(problem)
	}
}

// Retry calls try until it succeeds or the time is up, and returns the last error. Unlike
// testutil.Eventually it can run outside the test's goroutine.
func Retry(within time.Duration, try func() error) error {
	for deadline := time.Now().Add(within); ; time.Sleep(readyPoll) {
		if err := try(); err == nil || time.Now().After(deadline) {
			return err
		}
	}
}

// AwaitMax limits a wait for something that must happen. It only guards against a hang.
const AwaitMax = 3 * time.Minute

// Await fails the test unless try succeeds within AwaitMax.
func Await(t *testing.T, what string, try func() error) {
	t.Helper()
	if err := Retry(AwaitMax, try); err != nil {
		t.Fatalf("waiting for %s: %v", what, err)
	}
}

// Unless returns nil if ok, and otherwise an error.
func Unless(ok bool, format string, args ...any) error {
	if ok {
		return nil
	}
	return fmt.Errorf(format, args...)
}

// Must ends the test if err is not nil.
func Must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
