package flush

const (
	// MaxWaiters limits the goroutines blocked in Wait. Normally there are a few dozen: control
	// workers and the delay and transaction services.
	MaxWaiters = 16384

	// BucketCount is the size of the sync duration histogram; see BucketUpperNs.
	BucketCount = 21

	// pageSize is the unit of flushCommitLogLeastPages. Apache RocketMQ ignores the system's page
	// size.
	pageSize = 4096

	// cacheLinePad keeps two atomics on different pairs of cache lines (adjacent-line prefetch
	// makes it 128).
	cacheLinePad = 128
)
