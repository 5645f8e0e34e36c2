package pop

import (
	"time"

	"peregrine/internal/message"
	"peregrine/internal/shrink"
)

const (
	// fetchPoll is how often, in milliseconds, a pop or a retry that waits for the disk or the
	// tier looks again.
	fetchPoll = 100
	// diskWaitsMax is how many queues a search leaves waiting for the disk before it tries only
	// those with recent messages.
	diskWaitsMax = 8
	// catchUpTime is for how long after a wait for the disk a group reads its queues in order.
	catchUpTime message.Millis = 1000
	// CountMax is the largest number of messages in one pop.
	CountMax = 32
	// InvisibleMax is the longest invisible time. Apache RocketMQ's follows from timerMaxDelaySec.
	InvisibleMax = 366 * 24 * time.Hour
	// WaitMax caps the time for which a pop is held.
	WaitMax = 2 * time.Minute
	// deliveriesMin is how many deliveries a subscription may have even if its share of the state
	// ledger is used up; see hasRoomToContinue.
	deliveriesMin = 32
	// addedQueuesMin is how many queues a subscription may gain at once when its topic grows, even
	// if its share of the state ledger is used up.
	addedQueuesMin = 1024
	// attemptIDBytesMax bounds Request.AttemptID. Clients send a UUID.
	attemptIDBytesMax = 128

	// ownedMax is how many unacknowledged messages of one topic the broker keeps invisible for one
	// connection by auto-renew. Further pops of that connection are rejected.
	ownedMax = 1 << 16

	// excusesMax is how often a message may become visible again without a counted attempt although
	// its consumer may have seen it, as after a lost response. Beyond that the attempts count, so
	// that a message that crashes its consumer still becomes a dead letter.
	excusesMax = 8
	// doubtWait is how long a message stays invisible when it is not known whether the response
	// with it has reached the client. A client that has the message can still acknowledge it in
	// that time. The SDKs connect again after a second.
	doubtWait message.Millis = 3000
	// FollowerWait is how long the later messages of an ordered batch stay invisible after a client
	// has acknowledged an earlier message whose arrival was in doubt; see prolongFollowers.
	FollowerWait message.Millis = 10_000
	// After a restart, a renewed delivery stays invisible for recipientWait if a client is known to
	// have the message, so that the client can reconnect. Otherwise it stays invisible for
	// unconfirmedWait.
	recipientWait   message.Millis = 90_000
	unconfirmedWait message.Millis = 10_000

	// copiersMax is how many subscriptions copy expired messages or dead letters at a time.
	copiersMax = 4
	// prefetchedRetriesMax is how many expired messages a subscription reads from the disk
	// together.
	prefetchedRetriesMax = 256

	// These convert the cost of reading a record into queue units, in which a pop's work is limited
	// (scanUnitsMax). A record counts as recordUnits, plus one for each recordUnitBytes of its size
	// and of the filter's cost.
	recordUnits     = 32
	recordUnitBytes = 256
	// unitsPerRead is the size of a cursor's buffer.
	unitsPerRead = 512

	// Estimates of memory. A held pop includes the front end's entry.
	subscriptionBytes = 2048
	queueBytes        = 160
	deliveryBytes     = 128
	heldBytes         = 1 << 10

	// A subscription is charged to the ledger in multiples of chargeStepBytes, and gives memory
	// back only when more than two steps are unused. A delivery that is soon acknowledged then does
	// not take the ledger's lock, which all event loops share. The charge is rounded up, because a
	// restart charges everything again, and must not find more than was admitted.
	chargeStepBytes = 4 * deliveryBytes

	// supersededMax is the size of each of the two maps in which Service.superseded remembers the
	// messages that were retried before their handle expired.
	supersededMax = 1 << 14

	// activeFor is how long after its last pop a group counts as a POP consumer of a topic.
	activeFor message.Millis = 30_000
	// forgetAfter is how long an unused subscription without deliveries stays in memory.
	forgetAfter message.Millis = 10 * 60_000
	// retryPause is the time until a failed copy to a retry topic is repeated.
	retryPause message.Millis = 1000
	// stampLeadMax is how far a pop time may be ahead of the clock. A message that is delivered or
	// changed twice within a millisecond gets a later pop time, so that its two handles differ.
	stampLeadMax message.Millis = 1000
)

// The simulation lowers these.
var (
	// entriesPerRecord bounds the entries of one log record, and the acks of one call on an event
	// loop.
	entriesPerRecord = shrink.Limit("pop.entriesPerRecord", 1024, 2)

	// resultBytesMax bounds the records of a pop or of one round of retries. The first is exempt.
	resultBytesMax = shrink.Limit("pop.resultBytesMax", 1<<20, 1024)

	// scanUnitsMax bounds the units that a pop examines under the subscription's lock.
	scanUnitsMax = shrink.Limit("pop.scanUnitsMax", 1<<14, 128)
)
