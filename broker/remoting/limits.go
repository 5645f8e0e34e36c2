package remoting

import "time"

const (
	// batchRecordsMax is the batch size at which a loop commits before the end of its iteration.
	batchRecordsMax = 1024

	// An iteration with at least sharedWakeSendsMax sends wakes the dispatcher at once. So do the
	// next directWakes iterations after a wake-up that none could share. See dispatchWaker.
	sharedWakeSendsMax = 8
	directWakes        = 64

	// pendingAcksMax bounds a loop's responses that wait for the gate. Further sends get
	// SYSTEM_BUSY.
	pendingAcksMax = 1 << 17

	// heldPullsPerConnMax and the memory budget bound long polling. Further empty pulls return at
	// once.
	heldPullsPerConnMax = 8192

	// heldPullBytes is the memory of a held pull with its entries in the heap and the long-poll
	// table.
	heldPullBytes = 256

	// slowReaderTimeout is how long a pull is deferred before its connection is closed.
	slowReaderTimeout = 30 * time.Second

	// skippingHoldMax is how long, in ms, a pull stays held after its SQL92 filter has rejected a
	// message. The response lets the consumer advance its offset.
	skippingHoldMax = 1000

	// coldBufferBytes is the initial buffer size for a cold response; coldHeaderBytes of it are
	// reserved for the header.
	coldBufferBytes = 64 << 10
	coldHeaderBytes = 512

	// freeHoldsMax is how many held pulls a loop keeps for reuse.
	freeHoldsMax = 1024

	// copiedBodyMax is the largest response body that is copied into the output buffer. Up to this
	// size a copy is cheaper than a vectored write from the mapping.
	copiedBodyMax = 32 << 10

	// controlJobsMax bounds the control queue of each connection, and coldJobsMax that of the cold
	// readers. Further requests get SYSTEM_BUSY.
	controlJobsMax = 4096
	coldJobsMax    = 1024

	// controlWorkersAuto and coldReadersAuto are the default pool sizes. A control worker that
	// creates a topic blocks on the disk, so there are more workers than a
	// small machine has CPUs.
	controlWorkersAuto = 8
	coldReadersAuto    = 4

	// namesrvWorkers is the number of workers in each of the name server's lanes.
	namesrvWorkers = 2

	// A control request is charged controlJobBytes plus decodedPerByte times its size, for the
	// copies that decoding makes. A connection may queue one of up to controlFreeBytes even over
	// budget.
	controlJobBytes  = 128
	decodedPerByte   = 3
	controlFreeBytes = 4 << 10

	// controlPostedMax is the size of a connection's responses after which its requests wait until
	// the loop confirms that the client reads.
	controlPostedMax = 256 << 10

	// retainedFrameMax is the largest frame that scratch space may keep reachable after its
	// request.
	retainedFrameMax = 4 << 10

	// remarkBytesMax bounds the remark of a processor's response.
	remarkBytesMax = 16 << 10

	// stuckAfterDefault is how long one request may take before the health checks fail. It is far
	// above the timeouts of clients, because a failed liveness check restarts the process.
	stuckAfterDefault = 30 * time.Second

	// logInterval is the minimum time between two log lines about one condition.
	logInterval = 10 * time.Second
)
