package broker

import "time"

const (
	// lossRepeatInterval is the minimum time between two warnings that a group lost messages to
	// retention. lossLinesMax bounds the warnings per deletion.
	lossRepeatInterval = 10 * time.Minute
	lossLinesMax       = 20

	// scanInterval is the period of the scan for expired clients and brokers
	// (ClientHousekeepingService).
	scanInterval = 10 * time.Second

	// sampleInterval is the sampling period for the rates in GET_BROKER_RUNTIME_INFO.
	sampleInterval = time.Second

	// reviveQueueNums is the number of queues of the POP revive topic (reviveQueueNum).
	reviveQueueNums = 8
)

const (
	// catchUpMax is how long a master that stops waits for its slaves.
	catchUpMax = 2 * time.Second
	// promotionPoll is how often a new master that waits for its log looks for a new assignment.
	promotionPoll = 20 * time.Millisecond
	// findMasterInterval is how often a slave that has only haMasterAddress asks the name servers.
	findMasterInterval = time.Second
	// deletionWait is how long one attempt to apply a topic's deletion waits for dispatch.
	deletionWait = time.Second
)

const (
	// leaseCheckMax is the longest pause between two looks at the lease, a handover and the disk.
	leaseCheckMax = 50 * time.Millisecond
	// diskFaultMin is how long a problem of the disk lasts before the controller is told.
	diskFaultMin = time.Second
	// asyncSyncFactor is how many times syncFlushTimeout a sync may take with ASYNC_FLUSH, where it
	// covers more and no send waits for it.
	asyncSyncFactor = 3
)

// closeBytesMin is the free space that closing the store needs for its last writes.
const closeBytesMin = 1 << 20

// ownSyncsMin is after how many syncs of the log their mean replaces the time that the start has
// measured. The first syncs are slower than the rest, because the store is still creating files.
const ownSyncsMin = 100

// A slave compares its clock with the master's every clockPoll, unless the response takes longer
// than clockRoundTripMax, in ms.
const (
	clockPoll         = 5 * time.Second
	clockRoundTripMax = 1000
)

// catalogPoll is the pause of a promotion that waits for the catalog. Each attempt costs the
// controllers a sync.
const catalogPoll = 200 * time.Millisecond
