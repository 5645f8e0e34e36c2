package cli

import (
	"fmt"
	"sync"
	"time"

	"peregrine/broker"
	"peregrine/perf"
)

// groupSnapshot caches group statistics for the duration of a scrape, since they may need disk
// reads.
type groupSnapshot struct {
	service *service
	mu      sync.Mutex // guards the fields below
	taken   time.Time
	stats   broker.GroupStats
}

func (s *groupSnapshot) get() broker.GroupStats {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.service.running.Load() && time.Since(s.taken) > snapshotTTL {
		s.stats = s.service.broker.GroupStats()
		s.taken = time.Now()
	}
	return s.stats
}

// registerRetention registers the retention and consumer lag metrics.
func (s *service) registerRetention(r *perf.Registry, snap *snapshot) {
	r.Gauge("peregrine_oldest_message_age_seconds", "age of the oldest message in the log", func() float64 {
		if stored := snap.get().OldestStored; stored > 0 {
			return max(0, float64(time.Now().UnixMilli()-int64(stored))/1000)
		}
		return 0
	})
	r.Series("peregrine_disk_used_percent", "usage of the fullest store partition, rounded up; absent if unknown",
		false, func(add func(string, float64)) {
			if percent := snap.get().Retention.UsedPercent; percent >= 0 {
				add("", float64(percent))
			}
		})
	r.Gauge("peregrine_retention_pending_bytes", "bytes deleted from the log but not yet freed because readers may still map them",
		func() float64 {
			return float64(snap.get().Retention.PendingBytes)
		})
	for _, c := range []struct {
		name, help string
		read       func(*broker.Stats) int64
	}{
		{"retention_log_files_total", "log files deleted", func(s *broker.Stats) int64 { return s.Retention.Files }},
		{"retention_forced_files_total", "log files deleted before fileReservedTime because the disk was nearly full",
			func(s *broker.Stats) int64 { return s.Retention.Forced }},
		{"retention_queue_files_total", "queue files deleted", func(s *broker.Stats) int64 { return s.Retention.QueueFiles }},
		{"messages_lost_total", "messages that retention deleted before a group consumed them", func(s *broker.Stats) int64 {
			return int64(s.Lost)
		}},
	} {
		r.Counter("peregrine_"+c.name, c.help, func() uint64 { return uint64(c.read(snap.get())) })
	}

	groups := &groupSnapshot{service: s}
	series := func(name, help string, total bool, read func(broker.GroupStats) []broker.GroupSeries) {
		r.Series("peregrine_group_"+name, help, total, func(add func(string, float64)) {
			for _, v := range read(groups.get()) {
				labels := fmt.Sprintf("group=%q", v.Group)
				if v.Topic != "" {
					labels += fmt.Sprintf(",topic=%q", v.Topic)
				}
				add(labels, v.Value)
			}
		})
	}
	series("lag_messages", "messages that a group has not consumed", false, func(s broker.GroupStats) []broker.GroupSeries { return s.Lag })
	series("oldest_unconsumed_seconds", "age of the oldest message that a group has not consumed",
		false, func(s broker.GroupStats) []broker.GroupSeries { return s.Age })
	series("messages_lost_total", "messages that retention deleted before the group consumed them",
		true, func(s broker.GroupStats) []broker.GroupSeries { return s.Lost })
	series("different_subscriptions", "distinct subscriptions in a group whose members disagree, which makes them miss messages", false,
		func(s broker.GroupStats) []broker.GroupSeries { return s.Conflicts })
	r.Gauge("peregrine_group_series_left_out", "per-group series omitted to bound the cost of a scrape", func() float64 {
		return float64(groups.get().LeftOut)
	})
}
