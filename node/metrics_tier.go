package node

import (
	"maps"
	"slices"
	"time"

	"peregrine/perf"
	"peregrine/store/tiered"
)

// registerTier registers the metrics of tiered storage, which have no samples without a tier.
func registerTier(r *perf.Registry, snap *snapshot) {
	tier := perf.RegisterFields(r, func(add func(string, *tiered.Stats)) {
		if t := &snap.get().Tier; t.Enabled {
			add("", t)
		}
	})
	tier.Computed("tier_behind_seconds", "age of the oldest message that is not in the tier", func(s *tiered.Stats) float64 {
		if s.BehindSince == 0 {
			return 0
		}
		return float64(max(0, time.Now().UnixMilli()-int64(s.BehindSince)) / 1000)
	})

	byRequest := func(name, help string, read func(*tiered.Stats) []int64) {
		r.Series(name, help, true, func(add func(string, float64)) {
			if t := &snap.get().Tier; t.Enabled {
				for i, n := range read(t) {
					add(perf.Labels("", "request", tiered.Requests[i]), float64(n))
				}
			}
		})
	}
	byRequest("peregrine_tier_requests_total", "requests to the object store", func(t *tiered.Stats) []int64 { return t.Requests[:] })
	byRequest("peregrine_tier_request_errors_total", "requests to the object store that failed",
		func(t *tiered.Stats) []int64 { return t.Failures[:] })
}

func (c *scrape) writeTier() {
	rows := collect(c, func(add func(int64, string, ...string)) {
		sizes := c.broker.TierBytes()
		for _, topic := range slices.Sorted(maps.Keys(sizes)) {
			add(sizes[topic], c.node, "topic", topic)
		}
	})
	write(c, rows, "peregrine_tier_topic_bytes", "size of a topic's unexpired messages in the tier", itself)
}
