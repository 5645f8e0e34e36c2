package recovery

import "time"

const (
	// probeBlockBytes is what a look at a single record reads.
	probeBlockBytes = 16 << 10
	// unitWindowUnits is how many units of a queue one read brings while records are compared with them; unitWindowsMax bounds
	// the queues that such units are held of (1.5 KiB each).
	unitWindowUnits = 64
	unitWindowsMax  = 16384
	// pendingMax bounds the records (heads and properties, 32 KiB each at most) that wait for the next one of their queue.
	pendingMax = 1024
	// unorderedRefsMax is how many names of places in the log (40 bytes each) recovery keeps at a time while it looks for where records
	// go on behind damage.
	unorderedRefsMax = 128 << 10
	// recoverWorkersMax bounds the goroutines that look at ConsumeQueue directories.
	recoverWorkersMax = 8
	// progressInterval is how often the progress callback is called.
	progressInterval = time.Second
	// corruptRangesMax bounds Report.Damaged, corruptLogLinesMax the log lines about it; further ones are only counted.
	corruptRangesMax   = 10_000
	corruptLogLinesMax = 100
	// batchUnits is the read size, in units, of a backward scan over a queue.
	batchUnits = 2048
)
