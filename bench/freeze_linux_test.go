//go:build integration

package bench

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

// An interrupt during the freeze must resume the process.
func TestAnInterruptedFreezeEnds(t *testing.T) {
	other := startOther(t)
	stopped := func() bool {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", other.Process.Pid))
		if err != nil {
			t.Fatal(err)
		}
		return stat[bytes.LastIndexByte(stat, ')')+2] == 'T'
	}
	f := startFakeBroker(t, nil)
	o := shortLoad(f)
	o.Rate, o.Warmup, o.Duration, o.Freeze, o.FreezePid = 500, 0, time.Minute, 59*time.Second, other.Process.Pid
	ctx, interrupt := context.WithCancel(context.Background())
	defer interrupt()
	over := make(chan error, 1)
	go func() {
		_, err := Run(ctx, o, &bytes.Buffer{})
		over <- err
	}()
	testutil.Eventually(t, "the process to be suspended", stopped)
	interrupt()
	if err := <-over; err != nil {
		t.Fatal(err)
	}
	if stopped() {
		t.Error("the process is still suspended")
	}
}

// The preparatory run that creates the topic must not freeze the process.
func TestAFreezeWaitsForTheLoad(t *testing.T) {
	o := consuming(startFakeBroker(t, nil))
	o.Topic, o.Freeze, o.FreezePid = "Orders", 10*time.Millisecond, startOther(t).Process.Pid
	if rep := send(t, o); rep.Freeze == nil {
		t.Error("the report has no freeze")
	}
}

// startOther starts a process that may be stopped.
func startOther(t *testing.T) *exec.Cmd {
	t.Helper()
	other := exec.Command("sleep", "600")
	if err := other.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = other.Process.Kill()
		_ = other.Wait()
	})
	return other
}
