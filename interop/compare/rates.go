package main

import (
	"context"
	"fmt"
	"slices"

	"peregrine/bench"
)

// ratesWarmRate is high enough for the JIT compiler, and low enough for Apache to keep up.
const ratesWarmRate = 5000

// offeredRates are in messages per second. No broker is expected to reach the last.
var offeredRates = []float64{1000, 5000, 10_000, 20_000, 30_000, 50_000, 75_000, 100_000, 150_000, 200_000, 300_000, 500_000, 1e6, 2e6}

func rowAtRate(rate float64) *row {
	return &row{name: fmt.Sprintf("rate-%.0f", rate), title: grouped(rate), mode: "e2e", offered: rate, change: func(o *bench.Options) {
		o.Size = bodyBytes
		o.Rate = rate
	}}
}

func (m sample) isSaturated() bool { return m.rate < rateHeldShare*m.offered }

// measureRates raises the rate until each side is saturated. It returns the samples of all rates,
// by side.
func (c *comparison) measureRates(ctx context.Context, _ *row) ([][]sample, error) {
	for _, s := range c.sides {
		if err := c.prepare(ctx, s, rowAtRate(ratesWarmRate)); err != nil {
			return nil, fmt.Errorf("preparing %s: %w", s.name, err)
		}
	}
	all := make([][]sample, len(c.sides))
	step := *c
	for _, rate := range offeredRates {
		samples, err := step.measureRounds(ctx, rowAtRate(rate))
		if err != nil {
			return nil, err
		}
		var keepingUp []*side
		for i, s := range step.sides {
			at := slices.Index(c.sides, s)
			all[at] = append(all[at], samples[i]...)
			if !medianOf(samples[i]).isSaturated() {
				keepingUp = append(keepingUp, s)
			}
		}
		step.sides = keepingUp
	}
	return all, nil
}
