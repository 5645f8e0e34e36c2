package cli

import (
	"fmt"

	"peregrine/broker"
	"peregrine/broker/delay"
	"peregrine/broker/stats"
	"peregrine/perf"
)

// registerDelays registers the delay and retry metrics. Unused levels have no series.
func (s *service) registerDelays(r *perf.Registry, snap *snapshot) {
	byLevel := func(name, help string, total bool, read func(l *delay.LevelStats) float64) {
		r.Series("peregrine_"+name, help, total, func(add func(labels string, value float64)) {
			levels := snap.get().Delays.Levels
			for i := range levels {
				if levels[i].Max > 0 {
					add(fmt.Sprintf("level=\"%d\"", levels[i].Level), read(&levels[i]))
				}
			}
		})
	}
	byLevel("delayed_pending", "delayed messages not yet delivered, by level",
		false, func(l *delay.LevelStats) float64 { return float64(l.Pending()) })
	byLevel("delayed_delivered_total", "delayed messages delivered, by level",
		true, func(l *delay.LevelStats) float64 { return float64(l.Delivered) })
	byLevel("delayed_late_seconds_total", "total lateness of delivered messages, by level",
		true, func(l *delay.LevelStats) float64 { return float64(l.Lateness.Sum) / 1000 })
	byLevel("delayed_undeliverable_total", "delayed messages skipped as undeliverable, by level", true,
		func(l *delay.LevelStats) float64 { return float64(l.Undeliverable) })
	byLevel("delayed_expired_total", "delayed messages that retention deleted before they were due, by level",
		true, func(l *delay.LevelStats) float64 { return float64(l.Expired) })
	byLevel("delayed_retries_total", "failed deliveries that were retried, by level", true,
		func(l *delay.LevelStats) float64 { return float64(l.Failures) })

	r.Histogram("peregrine_delayed_lateness_seconds", "time from a delayed message's due time to its delivery",
		latenessBounds(), func(counts []uint64) float64 {
			sum := int64(0)
			for _, l := range snap.get().Delays.Levels {
				for class, n := range l.Lateness.Buckets[:len(counts)] {
					counts[class] += n
				}
				sum += l.Lateness.Sum
			}
			return float64(sum) / 1000
		})
	counter := func(name, help string, read func(*broker.Stats) uint64) {
		r.Counter("peregrine_"+name, help, func() uint64 { return read(snap.get()) })
	}
	counter("delay_offsets_corrected_total", "saved delay offsets that were outside their queue",
		func(s *broker.Stats) uint64 { return s.Delays.Corrected })
	counter("delayed_found_total", "delayed messages that crash recovery found already delivered",
		func(s *broker.Stats) uint64 { return s.Delays.Found })
	counter("sent_back_total", "messages that consumers sent back (code 36)", func(s *broker.Stats) uint64 { return s.SentBack })
	counter("dead_letters_total", "messages moved to a dead-letter queue", func(s *broker.Stats) uint64 { return s.DeadLetters })
}

// latenessBounds returns stats.LatenessBounds in seconds.
func latenessBounds() []float64 {
	bounds := make([]float64, len(stats.LatenessBounds))
	for i, ms := range stats.LatenessBounds {
		bounds[i] = float64(ms) / 1000
	}
	return bounds
}

// registerTimers registers the metrics of timer messages.
func registerTimers(r *perf.Registry, snap *snapshot) {
	r.Gauge("peregrine_timers_pending", "timer messages not yet due, including recalled ones",
		func() float64 { return float64(snap.get().Timers.Pending) })
	r.Gauge("peregrine_timers_behind_seconds", "how long the next timer message is overdue",
		func() float64 { return float64(snap.get().Timers.Behind) / 1000 })
	r.Counter("peregrine_timers_delivered_total", "timer messages delivered", func() uint64 { return snap.get().Timers.Delivered })
	r.Counter("peregrine_timers_recalled_total", "recalled timer messages, counted when they are due",
		func() uint64 { return snap.get().Timers.Recalled })
	r.Counter("peregrine_timers_undeliverable_total", "timer messages skipped as undeliverable",
		func() uint64 { return snap.get().Timers.Undeliverable })
	r.Counter("peregrine_timers_retries_total", "failed timer deliveries that were retried",
		func() uint64 { return snap.get().Timers.Failures })
	r.Histogram("peregrine_timers_lateness_seconds", "time from a timer message's due time to its delivery", latenessBounds(),
		func(counts []uint64) float64 {
			timers := &snap.get().Timers
			copy(counts, timers.Lateness.Buckets[:])
			return float64(timers.Lateness.Sum) / 1000
		})
}
