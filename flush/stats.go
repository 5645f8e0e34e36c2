package flush

import (
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/stagetime"
)

// Stats holds counters for metrics. It is not an atomic snapshot.
type Stats struct {
	Flushed message.PhyOffset // end of the durable data

	Waiters int // goroutines blocked in Wait

	// Syncs includes those that failed.
	Syncs     int64 `metric:"syncs_total" help:"syncs of the log"`
	TotalNs   int64 // sum of all durations
	RunningNs int64 // age of the running sync, or 0; reveals a stalled disk

	// Buckets counts syncs by duration and is not cumulative; see Bounds.
	Buckets [BucketCount]int64
}

// bucketUnitNs is the upper bound of the first bucket. Bounds double; the last bucket is unbounded.
const bucketUnitNs = 16_000

// Bounds returns the upper bounds of all buckets but the last, in seconds.
func Bounds() []float64 {
	bounds := make([]float64, BucketCount-1)
	for i := range bounds {
		bounds[i] = float64(int64(bucketUnitNs)<<i) / 1e9
	}
	return bounds
}

func bucketOf(ns int64) int { return stagetime.Bucket(ns, bucketUnitNs, BucketCount) }

// counters are written by the flusher.
type counters struct {
	syncs, totalNs atomic.Int64
	epoch          time.Time    // set once; the origin of runningSince
	runningSince   atomic.Int64 // start of the running sync in ns since epoch, plus 1; 0 if idle
	buckets        [BucketCount]atomic.Int64
}

func (c *counters) begin(at time.Time) { c.runningSince.Store(int64(at.Sub(c.epoch)) + 1) }

func (c *counters) end(took time.Duration) {
	ns := int64(took)
	c.runningSince.Store(0)
	c.syncs.Add(1)
	c.totalNs.Add(ns)
	c.buckets[bucketOf(ns)].Add(1)
}

// Stats returns the counters. It is safe for concurrent use and briefly locks the waiter list.
func (c *Committer) Stats() Stats {
	s := Stats{
		Flushed: c.Flushed(),
		Syncs:   c.counters.syncs.Load(),
		TotalNs: c.counters.totalNs.Load(),
	}
	if since := c.counters.runningSince.Load(); since != 0 {
		s.RunningNs = max(1, int64(time.Since(c.counters.epoch))-since+1)
	}
	for i := range s.Buckets {
		s.Buckets[i] = c.counters.buckets[i].Load()
	}
	c.mu.Lock()
	s.Waiters = len(c.waiters)
	c.mu.Unlock()
	return s
}
