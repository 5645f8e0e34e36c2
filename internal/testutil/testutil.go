// Package testutil holds helpers shared by the tests of several packages. Only tests import it.
package testutil

import (
	"log/slog"
	"os"
	"runtime/pprof"
	"strings"
	"sync"
	"testing"
	"time"
)

// timeout is generous because it only matters when a test is about to fail.
const timeout = 30 * time.Second

// Eventually polls cond until it returns true, and fails the test after 30 seconds. what completes
// the sentence "timed out waiting for".
func Eventually(t testing.TB, what string, cond func() bool) {
	t.Helper()
	EventuallyWithin(t, timeout, what, cond)
}

// EventuallyWithin is Eventually for tests in which the time limit is part of the assertion.
func EventuallyWithin(t testing.TB, limit time.Duration, what string, cond func() bool) {
	t.Helper()
	start := time.Now()
	for !cond() {
		waited := time.Since(start)
		if waited > limit {
			t.Fatalf("timed out after %v waiting for %s", limit, what)
		}
		time.Sleep(min(time.Millisecond+waited/10, 100*time.Millisecond))
	}
}

// WaitsForALock reports whether a goroutine is within the function, such as "(*Table).Park", and is
// blocked on a mutex. Virtual time cannot tell that, since it stands still meanwhile.
func WaitsForALock(function string) bool { return waitsIn(function, "Mutex.") }

// WaitsForASocket is like WaitsForALock, for a goroutine that is blocked on a real socket.
func WaitsForASocket(function string) bool { return waitsIn(function, "IO wait") }

// WaitsInASelect is like WaitsForALock, for a goroutine that is blocked in a select statement.
func WaitsInASelect(function string) bool { return waitsIn(function, "select") }

func waitsIn(function, reason string) bool {
	var dump strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&dump, 2) // a Builder does not fail
	for goroutine := range strings.SplitSeq(dump.String(), "\n\n") {
		state, stack, _ := strings.Cut(goroutine, "\n")
		if strings.Contains(state, reason) && strings.Contains(stack, function) {
			return true
		}
	}
	return false
}

// Scale returns full under the build tag "full" and quick otherwise. Randomized and stress tests
// use it to choose their number of rounds.
func Scale[T any](quick, full T) T {
	if fullTier {
		return full
	}
	return quick
}

// Thorough reports whether tests should also run their repetitions and further seeds. `make ci`
// asks for those with the environment variable PEREGRINE_TEST_THOROUGH, and the build tag "full"
// implies them. A variable, unlike a build tag, does not make Go compile the tests again.
func Thorough() bool {
	return fullTier || os.Getenv("PEREGRINE_TEST_THOROUGH") != ""
}

// Rounds returns thorough if Thorough is true, and quick otherwise. Tests use it for a number of
// repetitions or seeds that would make `make test` slow. Call it in the file of the test, because
// `make test-thorough` selects the test files that call Rounds or Thorough.
func Rounds[T any](quick, thorough T) T {
	if Thorough() {
		return thorough
	}
	return quick
}

// Log captures output in memory. The zero value is ready, and it is safe for concurrent use.
type Log struct {
	mu   sync.Mutex
	text strings.Builder
}

// Logger returns a logger that writes records of level Info and above to l, in slog's text format.
func (l *Log) Logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

// Write implements io.Writer.
func (l *Log) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// String returns everything written so far.
func (l *Log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// Count returns how often substr occurs in the output.
func (l *Log) Count(substr string) int { return strings.Count(l.String(), substr) }

// Golden compares got with the file at path. With UPDATE_GOLDEN=1 it rewrites the file instead.
func Golden(t testing.TB, path, got string) {
	t.Helper()
	if os.Getenv("UPDATE_GOLDEN") == "1" {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("output differs from %s; run `make generate` and review the diff. Got:\n%s", path, got)
	}
}
