package console

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"peregrine/broker"
)

// The API and the page are tested against a whole process, in cli.

// stalledWriter is a client that does not read.
type stalledWriter struct {
	*httptest.ResponseRecorder
	resume <-chan struct{}
}

func (w stalledWriter) Write(b []byte) (int, error) {
	_, _ = w.ResponseRecorder.Write(b)
	<-w.resume
	return len(b), nil
}

func TestSlowReadersHoldUpOnlyLargeResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{Broker: func() *broker.Broker { return new(broker.Broker) }})
		resume := make(chan struct{})
		expect := func(bytes, status int) {
			t.Helper()
			w := stalledWriter{httptest.NewRecorder(), resume}
			compute := func(*request) (any, error) { return strings.Repeat("x", bytes), nil }
			go c.serve(w, httptest.NewRequest(http.MethodGet, "/", nil), compute)
			if synctest.Wait(); w.Code != status || w.Body.Len() == 0 {
				t.Errorf("a result of %d bytes: status %d with %d bytes, want %d", bytes, w.Code, w.Body.Len(), status)
			}
		}
		for range largeMax {
			expect(largeBytes, http.StatusOK)
		}
		expect(largeBytes, http.StatusServiceUnavailable)
		expect(1, http.StatusOK)
		close(resume)
		synctest.Wait()
		expect(largeBytes, http.StatusOK)
	})
}
