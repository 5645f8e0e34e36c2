package monitor

import "time"

const (
	// pairsMax is the number of group and topic pairs above which no progress is reported, and
	// queuesMax the number of queues that one view visits. Accounts share it.
	pairsMax  = 100_000
	queuesMax = 1_000_000

	// agesTime is a view's time budget for message ages, each of which may take two disk reads.
	agesTime = 100 * time.Millisecond
	// storeTimesMax bounds each of the two generations of cached store times.
	storeTimesMax = 1 << 16
)
