package node

import (
	"strconv"

	"peregrine/broker/delay"
	"peregrine/broker/stats"
	"peregrine/perf"
)

// registerDelays registers the metrics by delay level, and the lateness of delayed and timer
// messages. Unused levels have no series.
func registerDelays(r *perf.Registry, snap *snapshot) {
	levels := perf.RegisterFields(r, func(add func(string, *delay.LevelStats)) {
		for _, l := range snap.get().Delays.Levels {
			if l.Max > 0 {
				add(perf.Labels("", "level", strconv.Itoa(l.Level)), &l)
			}
		}
	})
	levels.Computed("delayed_pending", "delayed messages not yet delivered, by level",
		func(s *delay.LevelStats) float64 { return float64(s.Pending()) })
	levels.Computed("delayed_late_seconds_total", "total lateness of delivered messages, by level",
		func(s *delay.LevelStats) float64 { return float64(s.Lateness.Sum) / 1000 })

	bounds := scaleBounds(stats.LatenessBounds, 1000)
	r.Histogram("peregrine_delayed_lateness_seconds", "time from a delayed message's due time to its delivery", bounds,
		func(counts []uint64) (sum float64) {
			sumMs := int64(0)
			for _, l := range snap.get().Delays.Levels {
				for i := range counts {
					counts[i] += l.Lateness.Buckets[i]
				}
				sumMs += l.Lateness.Sum
			}
			return float64(sumMs) / 1000
		})
	r.Histogram("peregrine_timers_lateness_seconds", "time from a timer message's due time to its delivery", bounds,
		func(counts []uint64) (sum float64) {
			lateness := &snap.get().Timers.Lateness
			copy(counts, lateness.Buckets[:])
			return float64(lateness.Sum) / 1000
		})
}
