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

// dispatchLevelMax is how long queues and index may need after the last answer.
const dispatchLevelMax = time.Second

// measureDispatch sends at full rate and looks how long queues and index need to become level.
func measureDispatch(ctx context.Context, o options, ours *interop.Peregrine) (good bool, err error) {
	load := bench.DefaultOptions()
	load.Addr, load.Encoding, load.CheckDispatch, load.Duration = ours.Addr(), wire.EncodingBinary, true, o.burst
	burst, err := o.load(ctx, load, os.Stderr)
	if err == nil {
		err = ctx.Err()
	}
	if err != nil {
		return false, err
	}
	queues, index, err := levelAfter(ours.Addr(), burst)
	if err != nil {
		return false, err
	}
	machine := burst.Conditions.Machine
	fmt.Printf("%s; load average %.2f before.\n%d messages in %v, %.0f/s%s\n", machine, machine.Load[0], burst.Acked, o.burst, burst.Rate, failures(burst))
	good = verdict("ConsumeQueues level after the last answer", queues.Round(100*time.Microsecond).String(), "under "+dispatchLevelMax.String(), burst.Dispatch.CaughtUp && queues < dispatchLevelMax)
	good = verdict("index level after the last answer, at most", index.Round(100*time.Microsecond).String(), "under "+dispatchLevelMax.String(), index < dispatchLevelMax) && good
	return good && len(burst.Failures) == 0, nil
}

// levelAfter is how long after the last answer of a load that has just ended the queues were level, and the index at the latest.
func levelAfter(addr string, rep *bench.Report) (queues, index time.Duration, err error) {
	queues = time.Duration(rep.Dispatch.AfterSeconds * float64(time.Second))
	lastAnswer := time.Now().Add(-queues)
	err = withClient(addr, awaitProbe)
	return queues, time.Since(lastAnswer), err
}
