package timer

import (
	"time"

	"peregrine/internal/shrink"
)

const (
	// memtablesPerBudget leaves room for the memtable, its sorted copy, the run that is being
	// written, and buffers.
	memtablesPerBudget = 4

	// Tier 0 holds runs below tierBytes, and each further tier is mergeWidth times larger.
	tierBytes = 1 << 20

	// unitsPerRead is the size of the copier's cursor buffer.
	unitsPerRead = 128

	// runsMax bounds the run files and their descriptors. The copier pauses at this number until
	// a merge has finished.
	runsMax = 64

	// diskPercentMax is the share of the disk above which no timers are accepted. Retention cannot
	// free runs, and on a full disk they could not be delivered either.
	diskPercentMax = 50

	// readBytes and writeBytes are the buffer sizes for reading and writing a run.
	readBytes  = 32 << 10
	writeBytes = 256 << 10

	// secondRecallsMax bounds the timers of one second that are cancelled without their exact time.
	// Each takes about 50 bytes during that second.
	secondRecallsMax = 1 << 18

	// bufferKeepBytes is the largest record buffer that is kept while nothing is due.
	bufferKeepBytes = 64 << 10

	// checkpointInterval is how long a change may stay unsaved. It only bounds the work after a
	// crash.
	checkpointInterval = 10 * time.Second

	// A slave gives a timer up once its master has delivered one that was due this much later, in
	// ms.
	overtakenBy = 60_000

	// mergeRetryPause follows a failed merge.
	mergeRetryPause = time.Minute

	// tickInterval caps a sleep, so that a change of the wall clock is noticed.
	tickInterval = time.Second

	// handOverStallMax is how long HandOver waits for an overloaded log to accept a record. It
	// tries every handOverPause.
	handOverStallMax = 30 * time.Second
	handOverPause    = 100 * time.Millisecond

	// List looks at up to listedEntriesMax entries, and waits for the delivery goroutine for up to
	// listWaitMax.
	listedEntriesMax = 100_000
	listWaitMax      = 2 * time.Second

	// handleBytesMax bounds a recall handle. Its parts come from the properties of one message.
	handleBytesMax = 48 << 10
)

// The simulation lowers these.
var (
	// batchMax is how many timers are copied or delivered before the other gets a turn.
	batchMax = shrink.Limit("timer.batchMax", unitsPerRead, 1)

	// mergeWidth runs of the same tier are merged into one.
	mergeWidth = shrink.Limit("timer.mergeWidth", 8, 2)
)
