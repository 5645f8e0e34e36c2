package testutil

import (
	"reflect"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// Equal ends the test unless got equals want, and prints what differs. what names the value, as in
// "the queue's end after the restart". Unexported fields are compared too, and an empty slice or
// map differs from nil. Like t.Fatal, Equal must be called by the goroutine of the test.
func Equal[T any](t testing.TB, what string, got, want T) {
	t.Helper()
	allFields := cmp.Exporter(func(reflect.Type) bool { return true })
	if diff := cmp.Diff(want, got, allFields); diff != "" {
		t.Fatalf("%s (-want +got):\n%s", what, diff)
	}
}

// Contains fails the test for each of the parts that text lacks. what names the text. The test goes
// on, so any goroutine may call Contains.
func Contains(t testing.TB, what, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%s lacks %q:\n%s", what, part, text)
		}
	}
}

// Must ends the test if err is not nil.
func Must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
