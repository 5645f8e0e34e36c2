package timer

import (
	"encoding/json"
	"maps"
	"sync"
	"sync/atomic"

	"peregrine/broker/migrate/apachetimer"
	"peregrine/broker/stats"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// counters are written by the delivery goroutine and read by Stats.
type counters struct {
	lateness                stats.Histogram
	enqueued, recalled      atomic.Uint64
	undeliverable, failures atomic.Uint64
	unwritten               atomic.Int64 // see pendingSet.unwrittenBytes
	overdue                 atomic.Int64 // due time of the next entry if that has passed, or 0
}

// published is what the delivery goroutine tells administrators and slaves about the pending
// timers. It is safe for concurrent use.
type published struct {
	mu      sync.Mutex       // guards the fields below; leaf
	byTopic map[string]int64 // pending timers
	// saved has the topics with pending timers in the last checkpoint, and in a checkpoint that is
	// being written. After a crash those timers are pending again, even if they are done by now.
	saved map[string]int64
	// uncounted is set while byTopic may lack some timers: from the loss of the state file, which
	// has the numbers, until no timer is pending. savedUncounted is the same for saved.
	uncounted, savedUncounted bool

	// The timers before queue offset doneNext that are due before doneDue are delivered.
	doneNext message.QueueOffset
	doneDue  message.Millis
}

// count changes the number of pending timers of a topic.
func (p *published) count(topic []byte, change int64) {
	p.mu.Lock()
	defer p.mu.Unlock()

	// After the loss of the state file, runs have timers that were never counted.
	if n := p.byTopic[string(topic)] + change; n > 0 {
		p.byTopic[string(topic)] = n
	} else {
		delete(p.byTopic, string(topic))
	}
}

// has reports whether a topic may have pending timers, now or after a crash.
func (p *published) has(topic string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byTopic[topic] > 0 || p.saved[topic] > 0 || p.uncounted || p.savedUncounted
}

// beginSave puts the numbers of pending timers by topic into the state of a new checkpoint.
func (p *published) beginSave(st *state) {
	p.mu.Lock()
	defer p.mu.Unlock()
	st.Pending = maps.Clone(p.byTopic)
	st.Uncounted = p.uncounted
	maps.Copy(p.saved, p.byTopic)
	p.savedUncounted = p.savedUncounted || p.uncounted
}

// endSave notes that st is the checkpoint that a start would read.
func (p *published) endSave(st *state) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.saved = maps.Clone(st.Pending)
	p.savedUncounted = st.Uncounted
}

// clearCounts resets the numbers of pending timers. It is called when no timer is pending, so any
// that are still counted were lost to corruption.
func (p *published) clearCounts() {
	p.mu.Lock()
	defer p.mu.Unlock()
	clear(p.byTopic)
	p.uncounted = false
}

// counts returns a copy of the numbers by topic.
func (p *published) counts() map[string]int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.byTopic)
}

func (p *published) total() (timers int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, n := range p.byTopic {
		timers += n
	}
	return timers
}

// setDone notes how far the timer queue is copied, and the due time of the first pending timer. A
// slave that polls this progress drops the timers before both, so the two values must be from the
// same instant.
func (p *published) setDone(next message.QueueOffset, due message.Millis) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.doneNext = next
	p.doneDue = due
}

// timercheck returns the progress in the format of Apache RocketMQ, or nil before setDone.
func (p *published) timercheck(now func() message.Millis) []byte {
	p.mu.Lock()
	defer p.mu.Unlock()

	// Return nothing rather than a checkpoint of zeros. A slave that runs Apache RocketMQ adopts
	// whatever it gets, also from a master that has just been demoted. If that slave were then
	// elected, it would repeat all old timers, and deliver no new timer until it had visited every
	// second since 1970. If it gets an error, it keeps the checkpoint that it has.
	if p.doneDue == 0 {
		return nil
	}

	// The read time counts as delivered, so it is before the first pending timer.
	readTime := max(min(now(), p.doneDue-1), 0)
	return apachetimer.AppendCheckpoint(nil, readTime, p.doneNext)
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
		st.Uncopied = max(0, int64(q.Max())-s.copier.next.Load())
	}
	if due := message.Millis(s.counters.overdue.Load()); due > 0 {
		st.Behind = max(0, s.opts.Now()-due)
	}
	st.Pending = s.published.total()
	return st
}

// Unwritten returns about how many bytes the pending timers will yet add to the disk, and the
// records of the timer queue that this does not include. Any goroutine may call it.
func (s *Service) Unwritten() (bytes int64, uncopied store.Backlog) {
	uncopied = store.Backlog{Kind: store.BacklogDelayed, Queue: s.queue(), From: message.QueueOffset(s.copier.next.Load())}
	return s.counters.unwritten.Load(), uncopied
}

// PendingByTopic returns a copy of the numbers of pending timers.
func (s *Service) PendingByTopic() map[string]int64 { return s.published.counts() }

// CheckpointBody returns the response body of GET_TIMER_CHECK_POINT (TimerCheckpoint.encode). It is
// nil on a slave, and on a master that has not begun to deliver.
func (s *Service) CheckpointBody() []byte { return s.published.timercheck(s.opts.Now) }

// CountFor returns the number of a topic's timers that are not due yet, including recalled timers.
func (s *Service) CountFor(topic string) int64 { return s.published.counts()[topic] }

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
	for topic, n := range s.published.counts() {
		counts[topic] = metric{n, now}
	}
	version := wire.DataVersion{Timestamp: int64(now), Counter: int64(st.Enqueued + st.Delivered)}
	body, _ := json.Marshal(map[string]any{"dataVersion": version, "timingCount": counts}) // cannot fail
	return body
}
