package statelog

import (
	"time"

	"peregrine/internal/shrink"
)

const (
	// recordBytesMax bounds a record with several entries. A change that is larger takes several
	// records, and a crash can come between them.
	recordBytesMax = 1 << 20
	// entriesMax bounds the entries of a record. Each has at least three bytes, and takes far more
	// memory than that.
	entriesMax = 1 << 16

	// flushInterval is the longest that a master keeps commits out of the log.
	flushInterval = time.Second
	// flushGap is the pause after each batch, so that a client cannot get a record for every
	// commit.
	flushGap = 10 * time.Millisecond

	// Toward replayBytesMax, reading a record costs as much as recordCost bytes.
	recordCost = 4 << 10

	// A slave reads its log every followInterval, which bounds what is left for its promotion.
	// For a Machine that is not in use it pauses for idleInterval.
	followInterval = 100 * time.Millisecond
	idleInterval   = time.Second

	// ReadBytesMax bounds the log that a start reads for a Machine. It is saved early once the log
	// has grown by this much.
	ReadBytesMax = 256 << 20

	// A slave's pause after a record that it could not apply doubles from retryMin to retryMax.
	retryMin = 50 * time.Millisecond
	retryMax = 5 * time.Second
)

// The simulation lowers these.
var (
	// replayBytesMax bounds what a start reads of the state log. A file that lags by more is
	// written again although its table has not changed.
	replayBytesMax = shrink.Limit("statelog.replayBytesMax", 16<<20, 8192)
)
