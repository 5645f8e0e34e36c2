package index

import "time"

const (
	// logReadBytes is the read size when the index is checked against the log.
	logReadBytes = 256 << 10
	// RetryInterval is the minimum time between attempts to create an index file.
	RetryInterval = 30 * time.Second
	// FlushInterval is how often the index is synced. Lost items are rebuilt from the log.
	FlushInterval = 10 * time.Second
	// pacedSyncMax is for how long a sync writes the slots or the items in small steps. It then
	// writes the rest at once, because no key is indexed meanwhile.
	pacedSyncMax = 2 * time.Second
	// asyncStepBytes is the size of these steps with ASYNC_FLUSH, where few sends wait for the
	// disk. A volume of 125 MB/s needs 2 ms for a step.
	asyncStepBytes = 256 << 10
	// walkItems is the read size, in items, during recovery.
	walkItems = 32 << 10
	// windowItemsMin and windowItemsMax bound a query's read size: 640 bytes for a sparse chain, 80
	// KiB for a hot key.
	windowItemsMin = 32
	windowItemsMax = 4096
	// itemsPerQueryMax bounds the items that a query visits (about 0.7 s) and readsPerQueryMax the
	// records it reads. Reaching either sets Result.Truncated.
	itemsPerQueryMax = 20_000_000
	readsPerQueryMax = 5_000
	// itemsPerTimeRead is what reading the store time of a record counts towards itemsPerQueryMax.
	itemsPerTimeRead = 15
)
