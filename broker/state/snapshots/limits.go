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
)
