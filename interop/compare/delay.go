package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"time"

	"peregrine/bench"
)

// Targets for the p99 lateness of delayed messages.
const (
	delayIdleMax   = 50 * time.Millisecond
	delayLoadedMax = 200 * time.Millisecond
	probeFor       = 5 * time.Second
	loadFor        = 30 * time.Second
)

// measureDelays sends 1,000 messages at levels 1 to 3, first to an idle broker and then to one at
// half of its capacity.
func measureDelays(ctx context.Context, addr string) (passed bool, err error) {
	fmt.Println("idle broker")
	passed = bench.Main([]string{"delay", "--addr", addr, "--limit", delayIdleMax.String()}, os.Stdout, os.Stderr) == 0
	load := bench.DefaultOptions()
	load.Addr, load.Warmup, load.Duration = addr, time.Second, probeFor
	probe, err := bench.Run(ctx, load, io.Discard)
	if err != nil {
		return false, err
	}
	load.Rate, load.Duration = probe.Rate/2, loadFor
	fmt.Printf("broker at %.0f messages/s, half of %.0f\n", load.Rate, probe.Rate)
	ended := make(chan error, 1)
	busy, stop := context.WithCancel(ctx)
	go func() {
		_, err := bench.Run(busy, load, io.Discard)
		ended <- err
	}()
	passed = bench.Main([]string{"delay", "--addr", addr, "--limit", delayLoadedMax.String()}, os.Stdout, os.Stderr) == 0 && passed
	stop()
	return passed, <-ended
}
