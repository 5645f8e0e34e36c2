package store

import (
	"errors"
	"strings"
	"syscall"
	"testing"

	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/storetest"
)

// After a failure the store stays unhealthy until a probe is synced, which needs no client traffic.
func TestHealthNeedsADurableWrite(t *testing.T) {
	for _, failing := range []faultfs.Fault{
		{Op: faultfs.OpWrite, Path: format.ProbeName, Err: syscall.ENOSPC},
		{Op: faultfs.OpSync, Path: format.ProbeName, Err: syscall.ENOSPC},
		{Op: faultfs.OpOpen, Path: format.ProbeName, Err: syscall.EROFS},
	} {
		x := faultfs.New()
		s := openTest(t, x, storetest.Settings("/s"))
		if err := s.Health(); err != nil {
			t.Fatal(err)
		}
		x.SetCapacity(10<<20, 9_900_000)
		s.tick()
		if err := s.Health(); !errors.Is(err, ErrDiskFull) || err != s.AppendError() {
			t.Errorf("on the full disk: %v", err)
		}
		heal := x.Inject(failing)
		x.SetCapacity(10<<20, 0)
		testutil.Eventually(t, "the disk-full error to clear", func() bool { // the allocator checks the space separately
			s.tick()
			err := s.Health()
			if err == nil {
				t.Fatal("healthy although nothing durable was written")
			}
			return s.AppendError() == nil && errors.Is(err, failing.Err)
		})
		if err := s.Health(); errors.Is(err, ErrDiskFull) != (failing.Err == syscall.ENOSPC) {
			t.Errorf("%v: %v", failing.Op, err)
		}
		heal()
		testutil.Eventually(t, "the store to become healthy", func() bool { s.tick(); return s.Health() == nil })
		if _, err := x.Stat("/s/commitlog/" + format.ProbeName); err == nil {
			t.Error("the probe is left")
		}
		closeTest(t, s, true)
	}
}

// Health reports failing preallocation even while appends still succeed.
func TestHealthReportsFailedPreallocation(t *testing.T) {
	x := faultfs.New()
	s := openTest(t, x, storetest.Settings("/s"))
	defer s.Close(false)
	defer x.Inject(faultfs.Fault{Op: faultfs.OpAllocate, Err: syscall.ENOSPC})()
	q := s.Queue("T", 0)
	for s.AppendError() == nil {
		batch := []Message{newMessage(q, strings.Repeat("x", 1000))}
		s.Append(batch)
		if batch[0].Err != nil {
			if !errors.Is(batch[0].Err, ErrDiskFull) {
				t.Fatal(batch[0].Err)
			}
			break
		}
	}
	if err := s.Health(); !errors.Is(err, ErrDiskFull) {
		t.Errorf("sends are refused, health says %v", err)
	}
}

// Unknown disk usage is not reported as a number.
func TestUnknownDiskUsage(t *testing.T) {
	text := (&DiskFullError{Path: "/s", Threshold: 90, Cause: syscall.ENOSPC}).Error()
	if !strings.Contains(text, "usage unknown") || strings.Contains(text, "0 % used") || strings.Contains(text, "-") {
		t.Error(text)
	}
}
