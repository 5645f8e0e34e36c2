package monitor

import (
	"time"

	"peregrine/internal/message"
)

const (
	// pairsMax bounds the pairs of group and topic for which progress is reported, and queuesMax
	// the queues that one call of Monitor.Progress visits. The accounts share these limits, so that
	// one tenant cannot crowd out the others.
	pairsMax  = 100_000
	queuesMax = 1_000_000

	// agesTime is how long one request or sample may spend finding the ages of messages, each of
	// which may take two disk reads. The remaining messages get no age.
	agesTime = 100 * time.Millisecond
	// storeTimesMax bounds the entries in each of the two maps, recent and aged, in which
	// storeTimes caches the store times of messages.
	storeTimesMax = 1 << 16

	// The mean size of a topic's messages is taken from sizeSampleUnits units in each of about
	// sizeStretches stretches, and is taken again after sizeAgeMax.
	sizeStretches, sizeSampleUnits = 16, 256
	sizeAgeMax                     = time.Minute

	// blockersMax bounds the blocking messages that a finding lists, each of which takes a read.
	blockersMax = 256

	// pauseWindows is for how many diagnosis windows the pause of a member is reported. A pause
	// shows only when there is a message, and the operator may ask some minutes after that.
	pauseWindows = 10
)

// The cost of the history: the samples of the consumer groups that a master takes in each diagnosis
// window, so that it knows how long a condition has lasted.
const (
	samplesPerWindow = 6
	// samplePollMax is the longest normal sleep of Run. It bounds how late Run notices a change of
	// the window's length, or that a paused master serves again.
	samplePollMax = time.Second
	// After a sample, Run rests sampleRestFactor times as long as that took, up to sampleRestMax.
	sampleRestFactor, sampleRestMax = 20, time.Minute
	// frozenMin is how much too late Run must wake up, at the least, before it assumes that the
	// process was frozen. It then discards the history, which would blame the consumers for the
	// pause.
	frozenMin = 5 * time.Second
	// routesTime is the time that one sample may spend asking the name servers for routes.
	routesTime = 500 * time.Millisecond
	// These bound the time for counting the retries that still wait as delayed messages:
	// scheduledTime in a whole sample, and scheduledTimeEach for one group.
	scheduledTime, scheduledTimeEach = 250 * time.Millisecond, 50 * time.Millisecond
	// tagScanMax and recordScanMax bound the messages that a sample checks in one queue, against
	// tags and against an SQL92 expression.
	tagScanMax, recordScanMax = 1024, 32
	// liteHeadsMax is how many unfinished batches of messages are watched for a stall in a group
	// that consumes lite topics.
	liteHeadsMax = 16
	// These estimate the memory of the history of a group or of one of its topics, and of a stall.
	// They allow for two samples, since the old sample exists while the new sample is built.
	historyBytes, stallBytes = 1536, 384
	// readingBytes estimates the memory of a reading, which is one snapshot of a topic's traffic
	// counters, without its filter expression.
	readingBytes = 128
)

// The thresholds and sizes of findings.
const (
	// catchUpWindows is how many diagnosis windows a group may need to work off its backlog before
	// it is reported as too slow.
	catchUpWindows    = 5
	catchUpSecondsMax = 366 * 24 * 3600
	// Retries count as piling up if there are at least retriesMin, and at least 1/retriesDivisor of
	// the messages consumed in a window.
	retriesMin, retriesDivisor = 10, 10
	// Dead letters are reported from the same thresholds as retries: retriesMin and retriesDivisor.
	// But if every delivered message has become a dead letter, deadLettersMin of them are enough.
	deadLettersMin = 3
	// A message counts as about to expire in the last 1/expiryMarginDivisor of its retention time.
	expiryMarginDivisor = 5
	// forcedLately is the time after an early deletion of a log file during which the full disk,
	// and not the setting, is taken to limit the retention.
	forcedLately message.Millis = 3600_000

	findingsPerCauseMax = 5
	subscriptionsMax    = 100
	idBytesMax          = 255
	filterBytesMax      = 200
)
