package measure

import (
	"math"

	"peregrine/bench/report"

	hdr "github.com/HdrHistogram/hdrhistogram-go"
)

func LatencyOf(h *hdr.Histogram) *report.Latency {
	if h == nil {
		return nil
	}
	if h.TotalCount() == 0 {
		return &report.Latency{}
	}
	return &report.Latency{
		Count: h.TotalCount(), MeanNs: h.Mean(), MinNs: h.Min(), P50Ns: h.ValueAtPercentile(50), P90Ns: h.ValueAtPercentile(90),
		P99Ns: h.ValueAtPercentile(99), P999Ns: h.ValueAtPercentile(99.9), P9999: h.ValueAtPercentile(99.99), MaxNs: h.Max(),
		Curve: curveOf(h),
	}
}

// curveOf returns latencies in milliseconds at 0, 0.1, 0.2, ... nines (p50 is 0.3 nines, p99 is 2),
// as far as the sample count allows.
func curveOf(h *hdr.Histogram) (curve []float64) {
	for i := 0; ; i++ {
		beyond := math.Pow(10, -float64(i)/10)
		if beyond*float64(h.TotalCount()) < 1 {
			return curve
		}
		curve = append(curve, float64(h.ValueAtPercentile(100*(1-beyond)))/1e6)
	}
}
