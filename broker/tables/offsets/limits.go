package offsets

const (
	// QueueIDMax is the highest queue id that accepts commits.
	QueueIDMax = 1<<16 - 1
	// pairBytes and queueBytes estimate the memory of a (group, topic) pair without its names, and
	// of one offset. Both exceed the size in the file.
	pairBytes, queueBytes = 384, 48
	// lightPartBytes bounds the light offsets in a response, by an estimate that exceeds their
	// size unless the names need escapes.
	lightPartBytes = 4 << 20
	// scanStep is how many entries a scan visits before it releases the table's lock.
	scanStep = 256
	// defaultVersionStep is the default of consumerOffsetUpdateVersionStep.
	defaultVersionStep = 500
	// queuesPerEntry bounds the offsets in one entry of the state log, and entriesPerWrite the
	// entries that are in memory at once.
	queuesPerEntry, entriesPerWrite = 256, 4096
	// activityStep is how old a pair's time of activity may get before it is renewed, in ms.
	activityStep = 10 * 60_000
	// ResetsMax bounds the pending resets. Further ones are committed but not returned to a pull.
	ResetsMax = 1_000_000
)
