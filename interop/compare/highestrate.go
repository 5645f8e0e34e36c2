package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"peregrine/bench/generator"
)

// searchDuration is the length of the short runs that find where the rounds begin.
const searchDuration = 2 * time.Second

// offeredRates are in messages per second. Each rate is about a quarter above the rate before it.
var offeredRates = []float64{
	1000, 1250, 1600, 2000, 2500, 3200, 4000, 5000, 6300, 8000,
	10_000, 12_500, 16_000, 20_000, 25_000, 32_000, 40_000, 50_000, 63_000, 80_000,
	100_000, 125_000, 160_000, 200_000, 250_000, 320_000, 400_000, 500_000, 630_000, 800_000, 1_000_000,
}

// p99Bounds are in ms. The row uses the first bound that the machine can keep at all.
var p99Bounds = []float64{10, 20, 50, 100, 200, 500, 1000}

// highestRateRow has the load of the warm-up. Its rate is high enough for the JIT compiler, and low
// enough for Apache to keep up.
var highestRateRow = rowAtRate(10_000)

func rowAtRate(rate float64) *row {
	return &row{name: "highest-rate", mode: "e2e", change: func(o *generator.Options) {
		o.Size = bodyBytes
		o.Rate = rate
	}}
}

// rateSearch finds the highest of offeredRates that one broker delivers within a p99.
type rateSearch struct {
	p99Bound float64
	run      func(rate float64, duration time.Duration) (sample, error)
	next     int // the index in offeredRates at which the next round begins
}

// try reports whether the broker keeps up with a rate. A broker may reject the sends of a rate that
// is too high as busy. A failure, such as a lost message, is an error at every rate.
func (search *rateSearch) try(index int, duration time.Duration) (m sample, keepsUp bool, err error) {
	rate := offeredRates[index]
	if m, err = search.run(rate, duration); err != nil {
		return m, false, err
	}
	if m.hasFailed() {
		return m, false, fmt.Errorf("at %s messages/s: %q", grouped(rate), m.problems)
	}
	keepsUp = len(m.problems) == 0 && m.rate >= rateHeldShare*rate && m.p99 < search.p99Bound
	m.rate = rate
	return m, keepsUp, nil
}

// climb raises the rate in short runs, so that the long rounds need only a few attempts. A high p99
// does not end the climb, because a pause of the machine can cause a high p99 at any rate. A high
// p50 or a rejected send shows that the broker itself is the limit.
func (search *rateSearch) climb() error {
	for index := range offeredRates {
		m, keepsUp, err := search.try(index, searchDuration)
		isOverloaded := m.p50 >= search.p99Bound || len(m.problems) > 0
		if err != nil || isOverloaded {
			return err
		}
		if keepsUp {
			search.next = index
		}
	}
	return nil
}

// round lowers the rate until the broker keeps up for the whole duration. The next round begins one
// step above the result, so that a pause of the machine in one round does not lower all rounds.
func (search *rateSearch) round(duration time.Duration) (sample, error) {
	for index := search.next; index >= 0; index-- {
		m, keepsUp, err := search.try(index, duration)
		if err != nil || keepsUp {
			search.next = min(index+1, len(offeredRates)-1)
			return m, err
		}
	}
	return sample{}, fmt.Errorf("the p99 is not under %g ms even at %s messages/s", search.p99Bound, grouped(offeredRates[0]))
}

// measureHighestRate sets p99Bound, and returns the samples by side and round.
func (c *comparison) measureHighestRate(ctx context.Context, p99Bound *float64) ([][]sample, error) {
	if err := c.prepareSides(ctx, highestRateRow); err != nil {
		return nil, err
	}
	// The control is the last side, which is a peregrine, at a rate that leaves it nearly idle.
	control, err := c.runAtRate(ctx, c.sides[len(c.sides)-1], smallRate, c.duration)
	if err != nil {
		return nil, fmt.Errorf("the control: %w", err)
	}
	*p99Bound = boundAbove(control.p99)
	searches := map[*side]*rateSearch{}
	for _, s := range c.sides {
		run := func(rate float64, duration time.Duration) (sample, error) { return c.runAtRate(ctx, s, rate, duration) }
		searches[s] = &rateSearch{p99Bound: *p99Bound, run: run}
		if err := searches[s].climb(); err != nil {
			s.stop()
			return nil, sideError{s.name, err}
		}
	}
	return c.interleave(highestRateRow, func(s *side) (sample, error) {
		m, err := searches[s].round(c.duration)
		m.controlP99 = control.p99
		return m, err
	})
}

// boundAbove returns the lowest of p99Bounds that is above a p99, or else the highest bound.
func boundAbove(p99 float64) (bound float64) {
	for _, bound = range p99Bounds {
		if p99 < bound {
			break
		}
	}
	return bound
}

func (c *comparison) runAtRate(ctx context.Context, s *side, rate float64, duration time.Duration) (sample, error) {
	r := rowAtRate(rate)
	m, err := c.measure(ctx, s, r, duration)
	fmt.Fprintf(os.Stderr, "  %-9s %7.0f/s for %v: %s  %q\n", s.name, rate, duration, m.describe(r), m.problems)
	return m, err
}
