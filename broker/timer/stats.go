package timer

import (
	"encoding/json"
	"maps"
	"sync/atomic"

	"peregrine/broker/stats"
	"peregrine/internal/message"
	"peregrine/wire"
)

// counters are written by the goroutine of loop and read by Stats.
type counters struct {
	lateness                                    stats.Histogram
	enqueued, recalled, undeliverable, failures atomic.Uint64
}

// count changes the number of pending timers of a topic.
func (s *Service) count(topic []byte, change int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n := s.pending[string(topic)] + change; n > 0 {
		s.pending[string(topic)] = n
	} else {
		delete(s.pending, string(topic))
	}
}

// clearCounts forgets the timers that were lost to corruption.
func (s *Service) clearCounts() {
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.pending)
}

// Stats is a snapshot for metrics. Totals count from the start.
type Stats struct {
	Lateness      stats.Counts   // of the deliveries, in stats.LatenessBounds
	Delivered     uint64         `metric:"timers_delivered_total" help:"timer messages delivered"`
	Pending       int64          `metric:"timers_pending" help:"timer messages not yet due, including recalled ones"`
	Uncopied      int64          // records of the timer queue that Pending does not count yet
	Behind        message.Millis `metric:"timers_behind_seconds" unit:"ms" help:"how long the next timer message is overdue"`
	Enqueued      uint64
	Recalled      uint64 `metric:"timers_recalled_total" help:"recalled timer messages, counted when they are due"`
	Undeliverable uint64 `metric:"timers_undeliverable_total" help:"timer messages skipped as undeliverable"`
	Failures      uint64 `metric:"timers_retries_total" help:"failed timer deliveries that were retried"`
}

// Stats may be called by any goroutine.
func (s *Service) Stats() Stats {
	c := &s.counters
	st := Stats{
		Enqueued:      c.enqueued.Load(),
		Recalled:      c.recalled.Load(),
		Undeliverable: c.undeliverable.Load(),
		Failures:      c.failures.Load(),
	}
	c.lateness.AddTo(&st.Lateness)
	st.Delivered = st.Lateness.Count
	if q := s.queue(); q != nil {
		st.Uncopied = max(0, int64(q.Max())-s.next.Load())
	}
	if due := message.Millis(s.overdue.Load()); due > 0 {
		st.Behind = max(0, s.opts.Now()-due)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, n := range s.pending {
		st.Pending += n
	}
	return st
}

// PendingByTopic returns a copy of the numbers of pending timers.
func (s *Service) PendingByTopic() map[string]int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.pending)
}

// CheckpointBody returns the response body of GET_TIMER_CHECK_POINT (TimerCheckpoint.encode).
func (s *Service) CheckpointBody() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return appendTimercheck(nil, max(min(s.opts.Now(), s.doneDue-1), 0), s.doneNext)
}

// publishDone notes the due time of the first pending timer. A slave drops the earlier ones.
func (s *Service) publishDone(due message.Millis) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.doneNext, s.doneDue = message.QueueOffset(s.next.Load()), due
}

// MetricsBody returns the response body of GET_TIMER_METRICS: the pending timers by topic
// (TimerMetricsSerializeWrapper).
func (s *Service) MetricsBody() []byte {
	type metric struct {
		Count     int64          `json:"count"`
		TimeStamp message.Millis `json:"timeStamp"`
	}
	now := s.opts.Now()
	st := s.Stats()
	counts := map[string]metric{}
	s.mu.Lock()
	for topic, n := range s.pending {
		counts[topic] = metric{n, now}
	}
	s.mu.Unlock()
	version := wire.DataVersion{Timestamp: int64(now), Counter: int64(st.Enqueued + st.Delivered)}
	body, _ := json.Marshal(map[string]any{"dataVersion": version, "timingCount": counts}) // cannot fail
	return body
}
