package index

import "time"

const (
	// logReadBytes of the log are read at a time to find out whether index files are missing.
	logReadBytes = 256 << 10
	// RetryInterval is the least time between two attempts to make an index file (case R09).
	RetryInterval = 30 * time.Second
	// FlushInterval is how often the index is synced: what a power cut takes is made again from the log.
	FlushInterval = 10 * time.Second
	// walkItems is what recovery reads of an index file with one call.
	walkItems = 32 << 10
	// windowItemsMin and windowItemsMax are what a query reads of a file with one call: 640 bytes for a chain whose
	// items lie far from each other, 80 KiB for one of a hot key.
	windowItemsMin = 32
	windowItemsMax = 4096
	// itemsPerQueryMax bounds the items that a query looks at (two thirds of a second), readsPerQueryMax the records
	// that it reads, most of which have another key with the same hash then. The answer says that there may be more.
	itemsPerQueryMax = 20_000_000
	readsPerQueryMax = 5_000
)
