package loop

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestStopWaitsForEveryGoroutine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGroup(t.Context())
		finished := false
		g.Go(func(ctx context.Context) {
			<-ctx.Done()
			g.Go(func(context.Context) { // such as the last connection that a listener has accepted
				time.Sleep(time.Second)
				finished = true
			})
		})
		if g.Stopping() {
			t.Error("stopping before Stop")
		}
		g.Stop()
		if !finished || !g.Stopping() {
			t.Errorf("after Stop: finished %v, stopping %v", finished, g.Stopping())
		}
		g.Stop()
	})
}

func TestGroupEndsWithItsParentOrCancel(t *testing.T) {
	parent, cancel := context.WithCancel(t.Context())
	child := NewGroup(parent)
	cancel()
	cancelled := NewGroup(t.Context())
	cancelled.Cancel()
	if child.Context().Err() == nil || cancelled.Context().Err() == nil {
		t.Errorf("child: %v, cancelled: %v", child.Context().Err(), cancelled.Context().Err())
	}
}

func TestSleepEndsWithTheContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		began := time.Now()
		if !Sleep(ctx, 2*time.Second) || time.Since(began) != 2*time.Second {
			t.Errorf("the first sleep ended after %v", time.Since(began))
		}
		if Sleep(ctx, time.Hour) || time.Since(began) != 3*time.Second {
			t.Errorf("the second sleep ended after %v", time.Since(began))
		}
		for range 100 {
			if Sleep(ctx, 0) {
				t.Fatal("an elapsed pause hid the end of the context")
			}
		}
	})
}

func TestBackoffDoublesUpToMax(t *testing.T) {
	b := Backoff{Min: 3, Max: 20}
	got := []time.Duration{b.Next(), b.Next(), b.Next(), b.Next(), b.Next()}
	b.Reset()
	got = append(got, b.Next())
	if want := []time.Duration{3, 6, 12, 20, 20, 3}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestSignalKeepsOneNotification(t *testing.T) {
	s := NewSignal()
	if allocs := testing.AllocsPerRun(10, s.Notify); allocs != 0 {
		t.Errorf("%v allocations", allocs)
	}
	if len(s) != 1 {
		t.Errorf("%d notifications are pending", len(s))
	}
}
