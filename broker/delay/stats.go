package delay

import (
	"sync/atomic"

	"peregrine/broker/stats"
	"peregrine/internal/message"
)

// levelCounters are written by a level's goroutine and read by Stats.
type levelCounters struct {
	lateness      stats.Histogram
	undeliverable atomic.Uint64
	expired       atomic.Uint64
	failures      atomic.Uint64
}

// LevelStats holds one level's offsets and its totals since the start.
type LevelStats struct {
	Level         int
	Next, Max     message.QueueOffset // next offset to deliver, and the end of the queue
	Lateness      stats.Counts        // of the deliveries, in stats.LatenessBounds
	Delivered     uint64              `metric:"delayed_delivered_total" help:"delayed messages delivered, by level"`
	Undeliverable uint64              `metric:"delayed_undeliverable_total" help:"delayed messages skipped as undeliverable, by level"`
	Expired       uint64              `metric:"delayed_expired_total" help:"delayed messages that retention deleted before they were due, by level"`
	Failures      uint64              `metric:"delayed_retries_total" help:"failed deliveries that were retried, by level"`
}

// Pending returns the number of undelivered messages.
func (s *LevelStats) Pending() int64 { return max(0, int64(s.Max-s.Next)) }

// Stats is a snapshot for metrics.
type Stats struct {
	Levels    []LevelStats // level 1 first
	Corrected uint64       `metric:"delay_offsets_corrected_total" help:"saved delay offsets that were outside their queue"`
	Found     uint64       `metric:"delayed_found_total" help:"delayed messages that crash recovery found already delivered"`
}

// Stats may be called by any goroutine.
func (s *Service) Stats() Stats {
	all := Stats{Levels: make([]LevelStats, len(s.levels)), Corrected: s.corrected.Load(), Found: s.found.Load()}
	for i, l := range s.levels {
		st := &all.Levels[i]
		st.Level = i + 1
		st.Next = message.QueueOffset(l.published.Load())
		if q := s.opts.Store.LookupQueue(scheduleTopic, l.id); q != nil {
			st.Max = q.Max()
		}
		c := &l.counters
		c.lateness.AddTo(&st.Lateness)
		st.Delivered = st.Lateness.Count
		st.Undeliverable = c.undeliverable.Load()
		st.Expired = c.expired.Load()
		st.Failures = c.failures.Load()
	}
	return all
}
