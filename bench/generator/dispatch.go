package generator

import (
	"context"
	"time"

	"peregrine/bench/report"
)

// watchDispatch polls the maximum offsets of all targets until their sum exceeds before by acked.
// over is the time of the last response. Other producers on the topic would distort the result.
func watchDispatch(ctx context.Context, targets []*target, before int64, acked uint64, over time.Time) (*report.DispatchResult, error) {
	d := &report.DispatchResult{Acknowledged: acked}
	for {
		sum, asked := int64(0), time.Now()
		for _, t := range targets {
			n, err := maxOffsets(t)
			if err != nil {
				// Apache RocketMQ sometimes resets a connection that was idle during the run.
				t.control.Close()
				n, err = maxOffsets(t)
			}
			if err != nil {
				return nil, err
			}
			sum += n
		}
		d.Grown = sum - before
		waited := time.Since(over)
		d.AfterSeconds = waited.Seconds()
		if d.Grown >= int64(acked) {
			d.CaughtUp = true
			d.InTime = waited <= DispatchLagMax
			return d, nil
		}
		if waited > dispatchWaitMax || ctx.Err() != nil {
			return d, nil
		}
		time.Sleep(max(dispatchPollGap, 2*time.Since(asked))) // leave the CPU to the broker
	}
}
