package recovery

import "time"

const (
	// probeBlockBytes is the read size for a single record.
	probeBlockBytes = 16 << 10
	// unitWindowUnits is the number of units cached per queue (1.5 KiB), for at most unitWindowsMax
	// queues.
	unitWindowUnits = 64
	unitWindowsMax  = 16384
	// durableUnitsChecked is how many units before the durable ends of all queues together are
	// checked for holes after a crash: 40 MB.
	durableUnitsChecked = 2_000_000
	// pendingMax bounds the out-of-sequence records that await their successor. Each keeps its
	// header and up to 32 KiB of properties.
	pendingMax = 1024
	// unorderedRefsMax bounds the unordered references kept in memory, at 40 bytes each.
	unorderedRefsMax = 128 << 10
	// recoverWorkersMax bounds the goroutines that process queues.
	recoverWorkersMax = 8
	// progressInterval is how often the progress callback is called.
	progressInterval = time.Second
	// At most corruptRangesMax corrupt ranges are listed and corruptLogLinesMax logged. The rest
	// are only counted.
	corruptRangesMax   = 10_000
	corruptLogLinesMax = 100
	// takeoverBlockUnits is the read size of a takeover's checks: five pages, which a network
	// volume delivers as quickly as one.
	takeoverBlockUnits = 1024
	// batchUnits is the read size, in units, of a backward scan over a queue.
	batchUnits = 2048
)
