package bench

import (
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/bench/benchtest"
	"peregrine/bench/generator"
)

// An open loop must record a slow sample for every message that was scheduled while the broker
// stalled. A generator with coordinated omission would record one per pending request.
func TestOpenLoopHasNoCoordinatedOmission(t *testing.T) {
	const (
		rate       = 1000
		firstStall = 100 // the send at which the stall begins
		stall      = 500 * time.Millisecond
		slow       = stall / 10
	)
	for name, workload := range map[string]func(*benchtest.Broker) generator.Options{"response times": shortLoad,
		"delivery times": consuming} {
		t.Run(name, func(t *testing.T) {
			var resume atomic.Pointer[time.Time]
			f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
				f.Before = func(n uint64) {
					if n == firstStall {
						resume.Store(new(time.Now().Add(stall)))
					}
					if at := resume.Load(); at != nil {
						time.Sleep(time.Until(*at))
					}
				}
			})
			o := workload(f)
			o.Rate = rate
			o.Warmup = 0
			o.Duration = 3 * stall
			o.HistogramFile = filepath.Join(t.TempDir(), "stall.hlog")
			if rep := send(t, o); len(rep.Errors) > 0 || rep.Skipped > 0 {
				t.Fatal(rep.Failures)
			}

			times, _ := loggedTimes(t, o.HistogramFile)
			slowSamples := int64(0)
			for _, bar := range times.Distribution() {
				if bar.From >= int64(slow) {
					slowSamples += bar.Count
				}
			}
			// Only a lower bound is checked, since a busy machine adds slow samples.
			if want := rate * (stall - slow).Seconds(); float64(slowSamples) < 0.9*want {
				t.Errorf("%d samples took %v or more, want about %.0f", slowSamples, slow, want)
			}
		})
	}
}
