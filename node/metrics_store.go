package node

import (
	"maps"
	"slices"

	"peregrine/perf"
	"peregrine/store/kv"
)

// registerDisks registers the usage of the store's partitions.
func registerDisks(r *perf.Registry, snap *snapshot) {
	r.Series("peregrine_commitlog_dir_used_percent", "usage of the partition of each log directory, by dir; absent with only one",
		false, func(add func(string, float64)) {
			dirs := snap.get().LogDirs
			for _, dir := range slices.Sorted(maps.Keys(dirs)) {
				add(perf.Labels("", "dir", dir), float64(dirs[dir]))
			}
		})
	r.Series("peregrine_disk_used_percent", "usage of the queues' or the log's emptiest partition, whichever is higher; absent if unknown",
		false, func(add func(string, float64)) {
			if percent := snap.get().Retention.UsedPercent; percent >= 0 {
				add("", float64(percent))
			}
		})
}

// registerKV registers the metrics of the key-value stores that are in use.
func registerKV(r *perf.Registry, snap *snapshot) {
	stores := perf.RegisterFields(r, func(add func(string, *kv.Stats)) {
		s := snap.get()
		if s.KVQueues != nil {
			add(`store="queues"`, s.KVQueues)
		}
		if s.Light.Store != nil {
			add(`store="light"`, s.Light.Store)
		}
	})
	stores.Computed("kv_failing", "1 while a key-value store cannot write or is corrupt, by store; absent if unused",
		func(s *kv.Stats) float64 { return oneIf(!s.Healthy) })
}
