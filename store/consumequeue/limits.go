package consumequeue

const (
	// ringUnitsMin and ringUnitsMax bound the newest units that one queue keeps in memory; both are
	// powers of two.
	ringUnitsMin = 64
	ringUnitsMax = 4096
	// ringBudgetBytes is the default memory of all rings together: 16 MiB are 170 queues at
	// ringUnitsMax, 10,900 at ringUnitsMin.
	ringBudgetBytes = 16 << 20
	// ringIdleTicks is the idle time, in seconds, after which a ring may be freed under memory
	// pressure.
	ringIdleTicks = 5
	// Queue ids below queueIDDenseMax index a slice. Larger ones, which are rare, use a map.
	queueIDDenseMax = 4096
	// queueShardCount is the number of tables that topics are spread over, a power of two. Creating
	// a topic copies one.
	queueShardCount = 256
	// PreBlankUnitsMax bounds the gap that AppendUnits fills, so that a corrupt queue offset cannot
	// fill the disk.
	PreBlankUnitsMax = 3_000_000
	// unitChunk is how many units are encoded for one pwrite.
	unitChunk = 2048
	// corruptReportsMax bounds the corrupt units that are remembered and logged.
	corruptReportsMax = 10_000
)
