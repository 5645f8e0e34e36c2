package timer

import (
	"time"

	"peregrine/internal/shrink"
)

const (
	// memtablesPerBudget divides the timers' memory budget to give the size of the memtable, the
	// heap of new timers. The rest is for its sorted copy, the file that is being written, and
	// buffers.
	memtablesPerBudget = 4

	// The sorted files of timers (runs) are grouped by size into tiers, and only runs of one tier
	// are merged. Tier 0 holds runs below tierBytes, and each further tier is mergeWidth times
	// larger.
	tierBytes = 1 << 20

	// unitsPerRead is how many units of the timer queue are read at once when it is copied.
	unitsPerRead = 128

	// runsMax bounds the sorted files of pending timers (runs), and so their descriptors. At this
	// number, copying from the timer queue pauses until a merge has finished.
	runsMax = 64

	// diskPercentMax is the share of the disk that the files of pending timers may take before new
	// timers are rejected. Retention cannot delete those files, and on a full disk their timers
	// could not be delivered either.
	diskPercentMax = 50

	// readBytes and writeBytes are the buffer sizes for reading and writing a run.
	readBytes  = 32 << 10
	writeBytes = 256 << 10

	// secondRecallsMax bounds the recalls that match their timer only by its second, and not by its
	// exact time, within one second; see second.go. Each takes about 50 bytes during that second.
	secondRecallsMax = 1 << 18

	// bufferKeepBytes is the largest record buffer that is kept while nothing is due.
	bufferKeepBytes = 64 << 10

	// checkpointInterval is how long a change may stay unsaved. It only bounds the work after a
	// crash.
	checkpointInterval = 10 * time.Second

	// overtakenBy is in ms. A slave drops a pending timer once its master has delivered a timer
	// that was sent later and was due this much later. The master delivers in order, so it must
	// have skipped the earlier timer, which the log does not show.
	overtakenBy = 60_000

	// mergeRetryPause follows a failed merge.
	mergeRetryPause = time.Minute

	// tickInterval caps a sleep, so that a change of the wall clock is noticed.
	tickInterval = time.Second

	// handOverStallMax is how long HandOver waits for an overloaded log to accept a record. It
	// tries every handOverPause.
	handOverStallMax = 30 * time.Second
	handOverPause    = 100 * time.Millisecond

	// List looks at up to listedEntriesMax entries, reads up to listedBytesMax of their records to
	// find a key, and waits for the delivery goroutine for up to listWaitMax.
	listedBytesMax   = 64 << 20
	listedEntriesMax = 100_000
	listWaitMax      = 2 * time.Second

	// handleBytesMax bounds a recall handle. Its parts come from the properties of one message.
	handleBytesMax = 48 << 10
)

// The simulation lowers these.
var (
	// batchMax is how many timers are copied from the timer queue, or delivered, in a row. One
	// goroutine does both in turn, so that neither holds up the other for long.
	batchMax = shrink.Limit("timer.batchMax", unitsPerRead, 1)

	// mergeWidth is how many sorted files of timers (runs) of similar size are merged into one.
	mergeWidth = shrink.Limit("timer.mergeWidth", 8, 2)
)
