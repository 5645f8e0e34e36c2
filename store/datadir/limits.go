package datadir

const (
	// TombstonesMax bounds the deleted topics that still have records in the log. Further deletions
	// fail until log files expire.
	TombstonesMax = 100_000
	// Ext and index files below plausibleFileBytes count as truncated even if they all agree.
	plausibleFileBytes = 1024
	// stateTailBytes is the number of log bytes that TailChecksum covers.
	stateTailBytes = 4096
	// stateBytesMax is the largest state file that is read: 64 MiB are some 600,000 queues.
	stateBytesMax = 64 << 20
)

// ForksMax bounds the offsets in ForksName. A slave that was away for more crashes of its master
// than this finds no fork, and keeps its log.
const ForksMax = 64
