package snapshots

import "time"

const (
	// sessionsMax bounds the snapshots that a master sends at a time.
	sessionsMax = 4
	// chunkBytes is the size at which a response is complete. Its last frame can add 256 KiB.
	chunkBytes = 512 << 10
	// readWait is how long a request waits for the next chunk, and idleMax how long that waits for
	// a request.
	readWait = 20 * time.Millisecond
	idleMax  = 30 * time.Second
	// pollInterval is a slave's pause while it waits for a chunk or for its own log.
	pollInterval = 20 * time.Millisecond
	// syncWait bounds the wait for a sync of the log, which delays a change of master.
	syncWait = 30 * time.Second
	// repeatPause is the least time between two snapshots of one history.
	repeatPause = 10 * time.Second
	// lightBatch is the number of light queues that a slave writes at once.
	lightBatch = 4096

	// basePoll is the pause between two looks at the base snapshots, and basePause the pause after
	// an attempt to write a base snapshot, which makes all services save their state.
	basePoll  = time.Second
	basePause = 5 * time.Second
	// baseLogFactor bounds the writes and the space of base snapshots. The log must grow by so many
	// times the size of a base snapshot before the next is written, and a base snapshot that is
	// larger than baseBytesMin needs a log, or a log file, of so many times its size.
	baseLogFactor = 32
	baseBytesMin  = 1 << 20
	// baseSumBytes is how much of the log the checksum of a base snapshot covers.
	baseSumBytes = 64 << 10
)
