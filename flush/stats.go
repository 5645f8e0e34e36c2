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
	RunningNs int64 // age of the running sync or writeback, or 0; reveals a stalled disk

	// Busy is the time of all syncs and writebacks, including the running one.
	Busy        time.Duration
	FullBatches time.Duration `metric:"sync_full_batch_seconds_total" help:"time in writebacks of the log and in syncs of at least 2 MiB; it shows how close the disk is to its limit"`

	// Buckets counts syncs by duration and is not cumulative; see Bounds.
	Buckets [BucketCount]int64
}

// bucketUnitNs is the upper bound of the first bucket. Bounds double; the last bucket is unbounded.
const bucketUnitNs = 16_000

// Bounds returns the upper bounds of all buckets but the last, in seconds.
func Bounds() []float64 { return stagetime.BoundsOf(bucketUnitNs, BucketCount) }

func bucketOf(ns int64) int { return stagetime.Bucket(ns, bucketUnitNs, BucketCount) }

// counters are written by the flusher.
type counters struct {
	syncs, totalNs    atomic.Int64
	endedNs           atomic.Int64 // the time of the syncs and writebacks that have ended
	buckets           [BucketCount]atomic.Int64
	busy, fullBatches stagetime.Timer
}

// begin and end enclose a sync or a writeback. Their times are results of stagetime.Now.
func (c *counters) begin(isFullBatch bool) (began int64) {
	began = stagetime.Now()
	c.busy.Set(true, began)
	c.fullBatches.Set(isFullBatch, began)
	return began
}

func (c *counters) end(began int64) time.Duration {
	ns := stagetime.Now() - began
	c.busy.Set(false, began+ns)
	c.fullBatches.Set(false, began+ns)
	c.endedNs.Add(ns)
	return time.Duration(ns)
}

func (c *counters) countSync(took time.Duration) {
	c.syncs.Add(1)
	c.totalNs.Add(int64(took))
	c.buckets[bucketOf(int64(took))].Add(1)
}

// SyncAge returns for how long the running sync or writeback has lasted, or 0 if there is none. It
// is safe for concurrent use.
func (c *Committer) SyncAge() time.Duration {
	// Read busy before endedNs. Otherwise syncs that end in between would add to the age.
	busy := c.counters.busy.Total()
	if !c.counters.busy.Running() {
		return 0
	}
	return max(1, busy-time.Duration(c.counters.endedNs.Load()))
}

// Stats returns the counters. It is safe for concurrent use and briefly locks the waiter list.
func (c *Committer) Stats() Stats {
	s := Stats{
		Flushed: c.Flushed(),
		Busy:    c.counters.busy.Total(), FullBatches: c.counters.fullBatches.Total(),
		RunningNs: int64(c.SyncAge()),
		Syncs:     c.counters.syncs.Load(),
		TotalNs:   c.counters.totalNs.Load(),
	}
	for i := range s.Buckets {
		s.Buckets[i] = c.counters.buckets[i].Load()
	}
	c.mu.Lock()
	s.Waiters = len(c.waiters)
	c.mu.Unlock()
	return s
}
