package delay

import (
	"sync/atomic"

	"peregrine/internal/message"
)

// LatenessBounds are the upper bounds of the lateness histogram in ms. A final bucket holds the
// rest.
var LatenessBounds = [...]message.Millis{0, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 5000, 60_000}

// levelCounters are written by a level's goroutine and read by Stats.
type levelCounters struct {
	lateness      [len(LatenessBounds) + 1]atomic.Uint64
	latenessSum   atomic.Uint64 // ms
	undeliverable atomic.Uint64
	expired       atomic.Uint64
	failures      atomic.Uint64
}

func (c *levelCounters) delivered(late message.Millis) {
	late = max(late, 0)
	class := 0
	for class < len(LatenessBounds) && late > LatenessBounds[class] {
		class++
	}
	c.lateness[class].Add(1)
	c.latenessSum.Add(uint64(late))
}

// LevelStats holds one level's offsets and its totals since the start.
type LevelStats struct {
	Level         int
	Next, Max     message.QueueOffset // next offset to deliver, and the end of the queue
	Delivered     uint64
	Lateness      [len(LatenessBounds) + 1]uint64 // deliveries per bucket of LatenessBounds
	LatenessSumMs uint64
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
		for class := range c.lateness {
			st.Lateness[class] = c.lateness[class].Load()
			st.Delivered += st.Lateness[class]
		}
		st.LatenessSumMs, st.Undeliverable = c.latenessSum.Load(), c.undeliverable.Load()
		st.Expired, st.Failures = c.expired.Load(), c.failures.Load()
	}
	return stats
}
