package consumequeue

const (
	// ringUnitsMin and ringUnitsMax bound the newest units that one queue keeps in memory; both are
	// powers of two.
	ringUnitsMin = 16
	ringUnitsMax = 4096
	// ringBudgetBytes is the default memory of all rings together: 32 MiB hold 128 units of each of
	// 10,000 queues, or ringUnitsMin of 87,000.
	ringBudgetBytes = 32 << 20
	// viewRingUnits is the ring of a light queue that has readers, a power of two.
	viewRingUnits = 32
	// partialFlushQueuesMax is the number of dirty queues above which Flush leaves all of them to
	// the pass that advances the checkpoint. Earlier syncs would only add to its cost.
	partialFlushQueuesMax = 256
	// Flush syncs groups of flushGroupQueues on flushWorkers goroutines. The files of the groups in
	// progress should fit into a small descriptor cache.
	flushGroupQueues = 32
	flushWorkers     = 4
	// ringIdleTicks is the idle time, in seconds, after which a ring may be freed under memory
	// pressure.
	ringIdleTicks = 5
	// Queue ids below queueIDDenseMax index a slice. So do larger ones if the topic has enough
	// queues to fill a quarter of it; the others use a map.
	queueIDDenseMax = 4096
	// queueShardCount is the number of tables that topics are spread over, a power of two. Creating
	// a topic copies one.
	queueShardCount = 256
	// PreBlankUnitsMax bounds the gap that AppendUnits fills, so that a corrupt queue offset cannot
	// fill the disk.
	PreBlankUnitsMax = 3_000_000
	// unitChunk is how many units are encoded for one pwrite.
	unitChunk = 2048
	// firstReadUnits, about a page, is the size of the first read near the end of a queue.
	firstReadUnits = 200
	// cachedBatchBytesMin is the size below which a batch record is cheap to read again.
	cachedBatchBytesMin = 64 << 10
	// corruptReportsMax bounds the corrupt units that are remembered and logged.
	corruptReportsMax = 10_000
)
