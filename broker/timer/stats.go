package timer

import (
	"encoding/json"
	"maps"
	"sync/atomic"

	"peregrine/broker/delay"
	"peregrine/internal/message"
	"peregrine/wire"
)

// counters are written by the goroutine of loop and read by Stats.
type counters struct {
	lateness                                    delay.LatenessCounter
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
	delay.Deliveries
	Pending       int64          // a recalled timer counts until it is due
	Uncopied      int64          // records of the timer queue that Pending does not count yet
	Behind        message.Millis // how long the next timer is overdue
	Enqueued      uint64
	Recalled      uint64 // counted when they are due
	Undeliverable uint64 // skipped permanently
	Failures      uint64 // failed attempts, which are retried
}

// Stats may be called by any goroutine.
func (s *Service) Stats() Stats {
	c := &s.counters
	stats := Stats{Deliveries: c.lateness.Load(), Enqueued: c.enqueued.Load(), Recalled: c.recalled.Load(),
		Undeliverable: c.undeliverable.Load(), Failures: c.failures.Load()}
	if q := s.queue(); q != nil {
		stats.Uncopied = max(0, int64(q.Max())-s.next.Load())
	}
	if due := message.Millis(s.overdue.Load()); due > 0 {
		stats.Behind = max(0, s.opts.Now()-due)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, n := range s.pending {
		stats.Pending += n
	}
	return stats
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
	stats := s.Stats()
	counts := map[string]metric{}
	s.mu.Lock()
	for topic, n := range s.pending {
		counts[topic] = metric{n, now}
	}
	s.mu.Unlock()
	version := wire.DataVersion{Timestamp: int64(now), Counter: int64(stats.Enqueued + stats.Delivered)}
	body, _ := json.Marshal(map[string]any{"dataVersion": version, "timingCount": counts}) // cannot fail
	return body
}
