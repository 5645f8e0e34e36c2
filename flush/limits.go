package flush

import "time"

const (
	// MaxWaiters limits the goroutines blocked in Wait. Normally there are a few dozen: control
	// workers and the delay and transaction services.
	MaxWaiters = 16384

	// laterMax is how long a record of RequestLater waits for the sync of another record.
	laterMax = 10 * time.Millisecond

	// gatherTimeMax bounds the wait of a sync for blocking senders; see gathering.
	gatherTimeMax = 10 * time.Millisecond
	// Each sync whose senders return in time adds 1 to a score, and each other sync takes away
	// gatherMissCost. Syncs wait from gatherScoreMin on. So four out of five must be in time, which
	// does not happen by chance, and two misses in a row change nothing.
	gatherMissCost = 4
	gatherScoreMin = 8
	gatherScoreMax = 16

	// lossWindowMargin is the part of Pace.LossWindow that is left for a late timer, and for a
	// writeback that is running when the sync is due.
	lossWindowMargin = 10 * time.Millisecond

	// writeBackIntervalMin lets the writebacks grow with the rate of a fast disk. A thousand small
	// writebacks each second would take CPU time from the event loops.
	writeBackIntervalMin = 4 * time.Millisecond

	// BucketCount is the size of the sync duration histogram; see Bounds.
	BucketCount = 21

	// TailBytes starts at tailBytesFirst, and is at least tailBytesMin and the bytes of
	// tailTimeMin. With less, the latency of each sync would cost much of a disk's speed.
	tailBytesFirst = 32 << 20
	tailBytesMin   = 4 << 20
	tailTimeMin    = 500 * time.Millisecond

	// PromptBytes is what the last promptSamples syncs have written in promptTimeMin, or in the
	// time of promptSyncs of the fastest sync. A send waits for two syncs, and a sync without zeros
	// has three writes in a row, so with fewer the disk would be idle most of the time.
	promptTimeMin  = 6 * time.Millisecond
	promptBytesMin = 512 << 10
	promptSyncs    = 8
	promptSamples  = 16

	// The time of a sync of at least fullBatchBytes shows the disk's speed. The time of a smaller
	// sync is mostly the disk's latency, and would hardly grow if the sync had more to write. When
	// the disk is the limit, a sync has at least half of TailBytes.
	fullBatchBytes = tailBytesMin / 2

	// pageSize is the unit of flushCommitLogLeastPages. Apache RocketMQ ignores the system's page
	// size.
	pageSize = 4096

	// cacheLinePad keeps two atomics on different pairs of cache lines (adjacent-line prefetch
	// makes it 128).
	cacheLinePad = 128
)
