package remoting

import "time"

const (
	// batchRecordsMax is the batch size at which a loop commits before the end of its iteration.
	batchRecordsMax = 1024

	// pendingAcksMax bounds a loop's responses that wait for the gate. Further sends get
	// SYSTEM_BUSY.
	pendingAcksMax = 1 << 17

	// heldPullsPerConnMax and heldPullsMax bound long polling. Further empty pulls return at once.
	heldPullsPerConnMax = 8192
	heldPullsMax        = 1 << 18

	// slowReaderTimeout is how long a pull is deferred before its connection is closed.
	slowReaderTimeout = 30 * time.Second

	// coldBufferBytes is the initial buffer size for a cold response; coldHeaderBytes of it are
	// reserved for the header.
	coldBufferBytes = 64 << 10
	coldHeaderBytes = 512

	// freeHoldsMax is how many held pulls a loop keeps for reuse.
	freeHoldsMax = 1024

	// copiedBodyMax is the largest response body that is copied into the output buffer. Up to this
	// size a copy is cheaper than a vectored write from the mapping.
	copiedBodyMax = 32 << 10

	// controlJobsMax bounds the queue of each control worker, and coldJobsMax that of the cold
	// readers. Further requests get SYSTEM_BUSY.
	controlJobsMax = 4096
	coldJobsMax    = 1024

	// controlWorkersAuto and coldReadersAuto are the default pool sizes. A control worker that
	// creates a topic blocks all its connections on the disk, so there are more workers than a
	// small machine has CPUs.
	controlWorkersAuto = 8
	coldReadersAuto    = 4

	// controlBytesMax bounds the bytes queued for all control workers. Further requests get
	// SYSTEM_BUSY.
	controlBytesMax = 64 << 20
)
