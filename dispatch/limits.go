package dispatch

import (
	"time"

	"peregrine/internal/shrink"
)

const (
	// ShardsMax bounds peregrine.reputShards. More shards than cores only add wake-ups.
	ShardsMax = 64

	// batchesPerShard bounds a shard's open, queued and active batches. More would only make them
	// smaller.
	batchesPerShard = 4

	// blockBytesMax is the amount of log read at a time, unless a single record is larger.
	blockBytesMax = 1 << 20

	// inlineBytesMax is the most log that RunInline reads. The work is per record, so one large
	// message is no reason to wake the reader.
	inlineBytesMax = blockBytesMax / 4

	// After reading paceRecordsMin or more records, the reader sleeps for paceInterval instead of
	// parking. Otherwise every event loop iteration would wake it under load. Single messages are
	// not delayed. In a burst the delay can reach 1 ms, the runtime's timer resolution on an idle
	// processor.
	paceRecordsMin = 16
	paceInterval   = 200 * time.Microsecond

	// Backoff for failed queue writes. Apache retries 30 times at one-second intervals; starting
	// shorter hides transient errors.
	retryPauseMin = 10 * time.Millisecond
	retryPauseMax = time.Second
	retryTimeMax  = 30 * time.Second

	// readTriesMax is the number of failed log reads after which the error is permanent.
	readTriesMax = 8

	// indexRest is how long the indexer sleeps after catching up, and so how stale a query can be.
	indexRest = 10 * time.Millisecond

	// indexLagLogMin is the index lag, in bytes, above which startup logs a message.
	indexLagLogMin = 64 << 20

	// stopGrace is how long Stop waits, past its deadline, for goroutines that are inside a system
	// call.
	stopGrace = time.Second

	// cacheLinePad keeps two atomics on different pairs of cache lines (adjacent-line prefetch
	// makes it 128).
	cacheLinePad = 128
)

// The simulation lowers these.
var (
	// batchRecordsMax amortizes queue writes and channel operations while keeping batches, at 28
	// bytes per record, in the L2 cache. In BenchmarkDispatch, larger values are no faster with 8
	// queues and slower with 512.
	batchRecordsMax = shrink.Limit("dispatch.batchRecordsMax", 4096, 2)

	// indexBatchMax bounds one call to Add, which blocks queries for about 1 ms.
	indexBatchMax = shrink.Limit("dispatch.indexBatchMax", 1024, 2)

	// batchLogBytesMax is the amount of log after which partial batches are submitted. It bounds
	// the delay with large records.
	batchLogBytesMax = shrink.Limit("dispatch.batchLogBytesMax", 4<<20, 2048)
)
