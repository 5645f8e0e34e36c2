package sysio_test

import (
	"os"
	"runtime"
	"testing"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

func TestMachineFacts(t *testing.T) {
	if runtime.GOOS != "linux" {
		if _, err := sysio.PhysicalMemory(); err == nil {
			t.Error("no error on a platform without /proc")
		}
		return
	}
	for _, fact := range []struct {
		name     string
		read     func() (int64, error)
		low, top int64
	}{
		{"PhysicalMemory", sysio.PhysicalMemory, 16 << 20, 1 << 50},
		{"MemAvailable", sysio.MemAvailable, 1 << 20, 1 << 50},
		{"RssAnonOf", func() (int64, error) { return sysio.RssAnonOf(os.Getpid()) }, 1 << 20, 1 << 40},
	} {
		if n, err := fact.read(); err != nil || n < fact.low || n > fact.top {
			t.Errorf("%s = %d, %v", fact.name, n, err)
		}
	}
	for began := time.Now(); time.Since(began) < 50*time.Millisecond; {
		runtime.Gosched()
	}
	if used, err := sysio.CPUOf(os.Getpid()); err != nil || used < 20*time.Millisecond || used > time.Hour {
		t.Errorf("CPUOf = %v, %v", used, err)
	}
	if _, err := sysio.CPUOf(1 << 30); err == nil {
		t.Error("no error for a missing process")
	}
	physical, _ := sysio.PhysicalMemory()
	if avail, _ := sysio.MemAvailable(); avail > physical {
		t.Errorf("%d available of %d", avail, physical)
	}
	if id, err := sysio.BootID(); err != nil || len(id) != 36 {
		t.Errorf("BootID = %q, %v", id, err)
	}
	background, throttle, err := sysio.DirtyLimits()
	if err != nil || background < 0 || throttle < background {
		t.Errorf("DirtyLimits = %d, %d, %v", background, throttle, err)
	}
	if sysio.CPUCount() < 1 {
		t.Error("no CPU")
	}
}

func TestRaiseNoFileReachesTheHardLimit(t *testing.T) {
	n, err := sysio.RaiseNoFile()
	testutil.Must(t, err)
	again, err := sysio.RaiseNoFile()
	testutil.Must(t, err)
	if n < 64 || again != n {
		t.Errorf("%d, then %d", n, again)
	}
}
