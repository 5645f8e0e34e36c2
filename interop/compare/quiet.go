package main

import (
	"context"
	"fmt"
	"os"
	"time"
)

const (
	quietInterval = 500 * time.Millisecond // the flush interval of both brokers
	quietIdleMin  = 0.85                   // fraction of CPU time; iowait counts as busy
	quietWaitMax  = 10 * time.Second
)

// awaitQuiet waits up to quietWaitMax for the previous run's dispatch, indexing and writeback to
// finish. Without /proc/stat it assumes that the machine is idle.
func awaitQuiet(ctx context.Context) {
	for began := time.Now(); time.Since(began) < quietWaitMax && ctx.Err() == nil; {
		idleBefore, allBefore := processorTicks()
		time.Sleep(quietInterval)
		if idle, all := processorTicks(); idle-idleBefore >= quietIdleMin*(all-allBefore) {
			return
		}
	}
}

// processorTicks returns the CPU counters of /proc/stat, or zeros if it is unavailable.
func processorTicks() (idle, all float64) {
	text, _ := os.ReadFile("/proc/stat")
	var user, nice, system, device float64
	_, _ = fmt.Sscanf(string(text), "cpu %f %f %f %f %f", &user, &nice, &system, &idle, &device)
	return idle, user + nice + system + idle + device
}
