package idempotence

import "time"

const (
	// rebuildBytesMax bounds the log that is read to build the tables, and with it the time for
	// which a new master rejects the sends to idempotent topics.
	rebuildBytesMax = 4 << 30
	// leadWaitMax is how long a start or a promotion waits for that. It then goes on without.
	leadWaitMax = 250 * time.Millisecond
	// postponedMax bounds the rollbacks and recalls that are noted during the rest of it.
	postponedMax = 1 << 16

	// sweepInterval is the time between two releases of expired entries.
	sweepInterval = time.Second
	// sweepChunksMax bounds the chunks that a sweep releases while it holds the lock.
	sweepChunksMax = 16
	// warnInterval is the least time between two warnings about the memory limit.
	warnInterval = time.Minute

	// keepMax is the largest capacity for records that an Appender keeps between appends.
	keepMax = 4096
)
