package main

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"peregrine/internal/sysio"
	"peregrine/interop"
)

// Targets for an idle broker.
const (
	startRuns     = 9
	startMax      = 100 * time.Millisecond // median from exec to the ready line, empty store
	idleFor       = 30 * time.Second
	idleCPUMax    = 0.01 // cores
	idleAnonMax   = 40 << 20
	stabilizeTime = 3 * time.Second
	bytesPerMiB   = 1 << 20
)

// measureIdle measures startup time on an empty store, and CPU and memory use while idle.
func measureIdle(ctx context.Context, binary, dir string) (passed bool, err error) {
	var ready []time.Duration
	var broker *interop.Peregrine
	for i := range startRuns {
		if broker, err = startPeregrine(binary, filepath.Join(dir, fmt.Sprint("start", i)), nil); err != nil {
			return false, err
		}
		ready = append(ready, broker.ReadyAfter)
		if i < startRuns-1 {
			if err := broker.Stop(syscall.SIGTERM); err != nil {
				return false, err
			}
		}
	}
	defer stopBroker(broker)
	slices.Sort(ready)
	median := ready[len(ready)/2]
	passed = printResult("start to ready, empty store, median of "+fmt.Sprint(startRuns), median.Round(100*time.Microsecond).String(),
		"at most "+startMax.String(), median <= startMax)
	fmt.Printf("  (all: %v)\n", ready)

	pid := broker.Process().Pid()
	wait := func(d time.Duration) error {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(d):
			return nil
		}
	}
	if err := wait(stabilizeTime); err != nil {
		return false, err
	}
	before, err := sysio.CPUOf(pid)
	if err != nil {
		return false, err
	}
	if err := wait(idleFor); err != nil {
		return false, err
	}
	after, err := sysio.CPUOf(pid)
	if err != nil {
		return false, err
	}
	cores := (after - before).Seconds() / idleFor.Seconds()
	passed = printResult(fmt.Sprintf("CPU while idle, %v", idleFor), fmt.Sprintf("%.2f %% of a core", cores*100),
		fmt.Sprintf("below %.0f %%", idleCPUMax*100), cores < idleCPUMax) && passed
	anon, err := sysio.RssAnonOf(pid)
	if err != nil {
		return false, err
	}
	passed = printResult("anonymous memory while idle (RssAnon)", fmt.Sprintf("%.1f MiB", float64(anon)/bytesPerMiB),
		fmt.Sprintf("below %d MiB", idleAnonMax/bytesPerMiB), anon < idleAnonMax) && passed
	return passed, nil
}

func printResult(what, value, goal string, met bool) bool {
	word := "ok"
	if !met {
		word = "MISSED"
	}
	fmt.Printf("%-50s %-20s %-20s %s\n", what, value, goal, word)
	return met
}
