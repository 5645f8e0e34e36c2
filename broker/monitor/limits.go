package monitor

import (
	"time"

	"peregrine/internal/message"
)

const (
	// pairsMax is the number of group and topic pairs above which no progress is reported, and
	// queuesMax the number of queues that one view visits. Accounts share it.
	pairsMax  = 100_000
	queuesMax = 1_000_000

	// agesTime is a view's time budget for message ages, each of which may take two disk reads.
	agesTime = 100 * time.Millisecond
	// storeTimesMax bounds each of the two generations of cached store times.
	storeTimesMax = 1 << 16
)

// The cost of the history.
const (
	samplesPerWindow = 6
	// samplePollMax is how soon Run notices a new window or the end of a pause of the master.
	samplePollMax = time.Second
	// After a sample, Run rests sampleRestFactor times as long as that took, up to sampleRestMax.
	sampleRestFactor, sampleRestMax = 20, time.Minute
	// frozenMin is the least delay of Run that counts as a freeze of the process.
	frozenMin = 5 * time.Second
	// routesTime is the time after which a sample asks the name servers no more.
	routesTime = 500 * time.Millisecond
	// These bound the counting of scheduled retries, in a sample and for one group.
	scheduledTime, scheduledTimeEach = 250 * time.Millisecond, 50 * time.Millisecond
	// tagScanMax and recordScanMax bound the messages that a sample checks in one queue, against
	// tags and against an SQL92 expression.
	tagScanMax, recordScanMax = 1024, 32
	// liteHeadsMax is how many open batches of a lite group are followed.
	liteHeadsMax = 16
	// These estimate the memory of a group or one of its topics, and of a stall, in two samples.
	historyBytes, stallBytes = 1536, 384
	// readingBytes is the same for a reading, without its filter.
	readingBytes = 128
)

// The thresholds and sizes of findings.
const (
	// catchUpWindows is how many windows a group may take to catch up without being too slow.
	catchUpWindows    = 5
	catchUpSecondsMax = 366 * 24 * 3600
	// Retries pile up from retriesMin on, if they exceed 1/retriesDivisor of a window's messages.
	retriesMin, retriesDivisor = 10, 10
	// The same holds for dead letters, but deadLettersMin are enough if no message has succeeded.
	deadLettersMin = 3
	// A message is about to expire in the last 1/expiryMarginDivisor of its time.
	expiryMarginDivisor = 5
	// forcedLately is for how long an early deletion shows that the disk limits the retention.
	forcedLately message.Millis = 3600_000
	// keepHoursMax fits a time.Duration.
	keepHoursMax = 1 << 21

	findingsPerCauseMax = 5
	subscriptionsMax    = 100
	idBytesMax          = 255
	filterBytesMax      = 200
)
