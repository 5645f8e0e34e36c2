package delay

import (
	"sync/atomic"

	"peregrine/internal/message"
)

// LatenessBounds are the upper bounds of the lateness histogram in ms. A final bucket holds the
// rest.
var LatenessBounds = [...]message.Millis{0, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 5000, 60_000}

// LatenessCounter is a histogram of deliveries. It is safe for concurrent use.
type LatenessCounter struct {
	buckets [len(LatenessBounds) + 1]atomic.Uint64
	sum     atomic.Uint64 // ms
}

// Add counts a delivery.
func (c *LatenessCounter) Add(late message.Millis) {
	late = max(late, 0)
	class := 0
	for class < len(LatenessBounds) && late > LatenessBounds[class] {
		class++
	}
	c.buckets[class].Add(1)
	c.sum.Add(uint64(late))
}

// Deliveries is a snapshot of a LatenessCounter.
type Deliveries struct {
	Delivered     uint64
	Lateness      [len(LatenessBounds) + 1]uint64 // deliveries per bucket of LatenessBounds
	LatenessSumMs uint64
}

// Load returns the totals.
func (c *LatenessCounter) Load() Deliveries {
	d := Deliveries{LatenessSumMs: c.sum.Load()}
	for class := range c.buckets {
		d.Lateness[class] = c.buckets[class].Load()
		d.Delivered += d.Lateness[class]
	}
	return d
}

// levelCounters are written by a level's goroutine and read by Stats.
type levelCounters struct {
	lateness      LatenessCounter
	undeliverable atomic.Uint64
	expired       atomic.Uint64
	failures      atomic.Uint64
}

// LevelStats holds one level's offsets and its totals since the start.
type LevelStats struct {
	Level     int
	Next, Max message.QueueOffset // next offset to deliver, and the end of the queue
	Deliveries
	Undeliverable uint64 // skipped permanently
	Expired       uint64 // retention deleted them before they were due
	Failures      uint64 // failed attempts, which are retried
}

// Pending returns the number of undelivered messages.
func (s *LevelStats) Pending() int64 { return max(0, int64(s.Max-s.Next)) }

// Stats is a snapshot for metrics.
type Stats struct {
	Levels    []LevelStats // level 1 first
	Corrected uint64       // stored offsets that were outside their queue
	Found     uint64       // deliveries found by the crash scan
}

// Stats may be called by any goroutine.
func (s *Service) Stats() Stats {
	stats := Stats{Levels: make([]LevelStats, len(s.levels)), Corrected: s.corrected.Load(), Found: s.found.Load()}
	for i, l := range s.levels {
		st := &stats.Levels[i]
		st.Level = i + 1
		st.Next = message.QueueOffset(l.published.Load())
		if q := s.opts.Store.LookupQueue(scheduleTopic, l.id); q != nil {
			st.Max = q.Max()
		}
		c := &l.counters
		st.Deliveries, st.Undeliverable = c.lateness.Load(), c.undeliverable.Load()
		st.Expired, st.Failures = c.expired.Load(), c.failures.Load()
	}
	return stats
}
