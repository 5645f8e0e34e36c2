package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"peregrine/interop"
)

const (
	basePoll   = time.Second
	bytesPerKB = 1024
	mib        = 1 << 20
)

// usage is the broker's resource usage.
type usage struct {
	goroutines int
	anonBytes  int64 // RssAnon: heap and stacks, no mapped files
}

func (u usage) String() string {
	return fmt.Sprintf("%d goroutines, %d MiB of anonymous memory", u.goroutines, u.anonBytes/mib)
}

// measure forces a garbage collection in the broker and returns its usage.
func measure(broker *interop.Peregrine) (u usage, err error) {
	if _, err := broker.Fetch("/debug/pprof/heap?gc=1"); err != nil {
		return u, err
	}
	metrics, err := broker.Fetch("/metrics")
	if err != nil {
		return u, err
	}
	_, rest, found := strings.Cut(metrics, "\ngo_goroutines ")
	if _, err := fmt.Sscan(rest, &u.goroutines); err != nil || !found {
		return u, fmt.Errorf("no go_goroutines in the metrics: %w", err)
	}
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", broker.Process.Pid()))
	if err != nil {
		return u, err
	}
	_, rest, found = strings.Cut(string(status), "RssAnon:")
	if _, err := fmt.Sscan(rest, &u.anonBytes); err != nil || !found {
		return u, fmt.Errorf("no RssAnon in the process's status: %w", err)
	}
	u.anonBytes *= bytesPerKB
	return u, nil
}

// awaitBaseline waits until the idle broker's usage is back near base.
func awaitBaseline(ctx context.Context, broker *interop.Peregrine, base usage) error {
	for deadline := time.Now().Add(baseWithin); ; sleep(ctx, basePoll) {
		now, err := measure(broker)
		if err != nil {
			return err
		}
		if now.within(base) {
			fmt.Printf("before: %v; after: %v\n", base, now)
			return nil
		}
		if time.Now().After(deadline) || ctx.Err() != nil {
			stacks, _ := broker.Fetch("/debug/pprof/goroutine?debug=1")
			return fmt.Errorf("before: %v; %v after the last client: %v\n%s", base, baseWithin, now, stacks[:min(len(stacks), stacksShown)])
		}
	}
}

const stacksShown = 4 << 10 // bytes

// within reports whether u exceeds base by no more than the allowed slack.
func (u usage) within(base usage) bool {
	return u.goroutines <= base.goroutines+goroutinesOver && u.anonBytes <= base.anonBytes+anonOver
}
