package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"peregrine/bench"
	"peregrine/interop"
	"peregrine/wire"
)

// catchUpMax is the time allowed for the queues and the index to catch up after the last response.
const catchUpMax = time.Second

// measureDispatch sends at full rate and measures how long the queues and the index take to catch
// up.
func measureDispatch(ctx context.Context, o options, ours *interop.Peregrine) (passed bool, err error) {
	load := bench.DefaultOptions()
	load.Addr, load.Encoding, load.CheckDispatch, load.Duration = ours.Addr(), wire.EncodingBinary, true, o.burst
	burst, err := o.load(ctx, load, os.Stderr)
	if err == nil {
		err = ctx.Err()
	}
	if err != nil {
		return false, err
	}
	queues, index, err := catchUpTimes(ours.Addr(), burst)
	if err != nil {
		return false, err
	}
	machine := burst.Conditions.Machine
	fmt.Printf("%s; load average %.2f before.\n%d messages in %v, %.0f/s%s\n",
		machine, machine.Load[0], burst.Acked, o.burst, burst.Rate, failures(burst))
	passed = printResult("ConsumeQueue catch-up time", queues.Round(100*time.Microsecond).String(), "under "+catchUpMax.String(),
		burst.Dispatch.CaughtUp && queues < catchUpMax)
	passed = printResult("index catch-up time (upper bound)", index.Round(100*time.Microsecond).String(), "under "+catchUpMax.String(),
		index < catchUpMax) && passed
	return passed && len(burst.Failures) == 0, nil
}

// catchUpTimes returns the queues' catch-up time and an upper bound on the index's. It must be
// called right after the load ends.
func catchUpTimes(addr string, rep *bench.Report) (queues, index time.Duration, err error) {
	queues = time.Duration(rep.Dispatch.AfterSeconds * float64(time.Second))
	lastResponse := time.Now().Add(-queues)
	err = withClient(addr, awaitIndexed)
	return queues, time.Since(lastResponse), err
}
