// Package stagetime records the durations of request stages in exponential histograms. Each writer
// has its own histograms, so recording is uncontended; readers sum them.
package stagetime

import (
	"math/bits"
	"sync/atomic"
	"time"
)

// The first bucket ends at 1 us. Bounds double, and the last bucket is unbounded.
const bucketCount = 24

const bucketNs = 1000

// Times is a histogram of durations. Its buckets are not cumulative.
type Times struct {
	Buckets [bucketCount]uint64
	SumNs   uint64
}

// Bounds returns the upper bounds of all buckets but the last, in seconds.
func Bounds() []float64 {
	bounds := make([]float64, bucketCount-1)
	for i := range bounds {
		bounds[i] = float64(int64(bucketNs)<<i) / 1e9
	}
	return bounds
}

// Bucket returns the index for ns in a histogram of count buckets whose bounds start at unitNs and
// double. The last bucket is unbounded.
//
// hot: 0 allocs.
func Bucket(ns, unitNs int64, count int) int {
	if ns <= unitNs {
		return 0
	}
	return min(bits.Len64(uint64((ns-1)/unitNs)), count-1)
}

// Stage is a single-writer histogram; AddTo may run concurrently. The zero value is ready to use.
type Stage struct {
	buckets [bucketCount]atomic.Uint64
	sumNs   atomic.Uint64
}

// Took records n observations of d.
//
// hot: 0 allocs, two plain loads and stores.
func (s *Stage) Took(d time.Duration, n uint64) {
	b := &s.buckets[Bucket(int64(d), bucketNs, bucketCount)]
	b.Store(b.Load() + n)
	s.sumNs.Store(s.sumNs.Load() + n*uint64(max(d, 0)))
}

// AddTo adds the histogram to sum.
func (s *Stage) AddTo(sum *Times) {
	for i := range s.buckets {
		sum.Buckets[i] += s.buckets[i].Load()
	}
	sum.SumNs += s.sumNs.Load()
}
