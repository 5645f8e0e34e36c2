package snapshot

import "time"

const (
	// dataBytesMax is the most content of a file in one frame.
	dataBytesMax = 256 << 10
	// nameBytesMax bounds a path, a topic and a history.
	nameBytesMax = 600
	// pathsBytesMax bounds the paths of one snapshot, which are kept in memory. It is enough for
	// some 250,000 files of compaction topics.
	pathsBytesMax = 16 << 20
	fileBytesMax  = 1 << 40
	// queuesMax bounds the ordinary queues, and lightQueuesMax the light ones.
	queuesMax      = 4 << 20
	lightQueuesMax = 256 << 20
	// offsetMax keeps the position of a unit in its queue from overflowing.
	offsetMax = 1 << 56

	// listAttemptsMax bounds the attempts to open the files of a directory that keeps changing.
	listAttemptsMax = 20
	// lockPoll is the pause while a compaction pass holds the lock of a copy.
	lockPoll = 10 * time.Millisecond
)
