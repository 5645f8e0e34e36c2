package main

import (
	"context"
	"fmt"
	"os"
	"time"
)

const (
	quietLook    = 500 * time.Millisecond // both brokers write back as often
	quietIdleMin = 0.85                   // share of the processors' time; waiting for the device is not idle
	quietWaitMax = 10 * time.Second
)

// awaitQuiet waits until the last run's broker has dispatched, indexed and written back, which the next one would else pay for. A
// machine that does not get quiet, or does not tell, is measured as it is.
func awaitQuiet(ctx context.Context) {
	for began := time.Now(); time.Since(began) < quietWaitMax && ctx.Err() == nil; {
		idleBefore, allBefore := processorTicks()
		time.Sleep(quietLook)
		if idle, all := processorTicks(); idle-idleBefore >= quietIdleMin*(all-allBefore) {
			return
		}
	}
}

// processorTicks is the first line of /proc/stat, zeros without one.
func processorTicks() (idle, all float64) {
	text, _ := os.ReadFile("/proc/stat")
	var user, nice, system, device float64
	_, _ = fmt.Sscanf(string(text), "cpu %f %f %f %f %f", &user, &nice, &system, &idle, &device)
	return idle, user + nice + system + idle + device
}
