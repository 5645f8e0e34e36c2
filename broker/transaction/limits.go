package transaction

import (
	"time"

	"peregrine/internal/message"
	"peregrine/internal/shrink"
)

// UsualChecks is the number of checks before a discard if transactionCheckMax is not set. It is
// Apache RocketMQ's default.
const UsualChecks = 15

const (
	// prefetchedOffsetsMax is how far a round looks ahead for open half messages to read together.
	prefetchedOffsetsMax = 16 << 10

	// sameKeyMax is how many messages with the UNIQ_KEY of a transaction are searched for its
	// commit. A producer's retries of a send share that key.
	sameKeyMax = 16
	// findBytesMax bounds the half messages that FindHalf reads.
	findBytesMax = 16 << 20

	// roundTimeMax bounds a round; the next one continues where it stopped
	// (MAX_PROCESS_TIME_LIMIT).
	roundTimeMax message.Millis = 60_000

	// opStepsMax bounds the steps of an opOrder. With more op messages it becomes coarser.
	opStepsMax = 1 << 16

	// opPendingBytesMax bounds the unwritten op entries while the store rejects appends. Further
	// outcomes are dropped, which costs an extra check after a restart. Apache RocketMQ queues
	// 20,000.
	opPendingBytesMax = 512 << 10

	// recentMax is how many outcomes are remembered at least, at about 40 bytes each.
	recentMax = 1 << 14

	// discardsMax is how many discarded transactions are remembered, at about 160 bytes each. A
	// transaction that is forgotten gets no more checks, and must be resumed before it can end.
	discardsMax = 2 * recentMax

	// The pause between two checks of a discarded transaction is its age divided by latePauseShare,
	// and at most latePauseMax. A round makes up to lateChecksMax such checks, which the Java
	// client's queue of 2,000 checks can take.
	latePauseShare                = 4
	latePauseMax   message.Millis = 3600_000
	lateChecksMax                 = 1024

	// An open transaction counts once more for each costBytes of its half message, since a round
	// reads those. chargeBytes is the memory of its entry in Accounts.
	costBytes   = 16 << 10
	chargeBytes = 48

	// copiesMax bounds ledger.newest and Service.checksSent, at about 50 bytes per entry. Rounds
	// stop copying at roundCopiesMax, which leaves room for the transactions that are resumed.
	copiesMax      = 1 << 17
	roundCopiesMax = copiesMax - recentMax

	// askedMax bounds the producers that a round keeps in memory.
	askedMax = 1 << 14

	// A waiting half message is copied forward when the log has grown past it by carryDistanceMin
	// bytes, and by carryShare times the size of all waiting ones.
	carryShare = 16
	// Retention keeps all half messages behind a waiting half message, so on a small disk the
	// distance is only this part of the disk.
	carryDiskShare = 8

	// unaskedWarnInterval is the least time between warnings that no producer can be asked.
	unaskedWarnInterval message.Millis = 300_000

	// clockSlack is how far a store time may be ahead before the clock counts as set back.
	clockSlack message.Millis = 2000

	// batchBytesMax bounds the copies that are appended at once.
	batchBytesMax = 1 << 20

	// checkAttemptsMax is how many connections of a group are tried for one check (3 in Apache
	// RocketMQ).
	checkAttemptsMax = 16

	// readTriesMax is the number of rounds after which an unreadable half message is skipped.
	readTriesMax = 3

	// dispatchWait is how long a round waits for dispatch to catch up before it starts.
	dispatchWait = 5 * time.Second

	// tierPauseMax is the longest pause between attempts to rebuild the ledger from the tier, and
	// recoveryPoll is how long a decision waits for that at a time.
	tierPauseMax = 2 * time.Second
	recoveryPoll = 250 * time.Millisecond

	// retryPause is the op writer's backoff after a failed append.
	retryPause = 100 * time.Millisecond
)

// List takes up to listedStepsMax steps through the ledger, each of which finds an open half
// message or passes up to 64 closed ones. It reads up to listedBytesMax of them.
const (
	listedStepsMax = 1 << 16
	listedBytesMax = 32 << 20
)

// The simulation lowers these.
var (
	// batchMax bounds the number of copies that are appended at once.
	batchMax = shrink.Limit("transaction.batchMax", 64, 1)

	// windowMax bounds the half messages of one round. Each round reads all op messages, so a
	// window of only a few would make the work quadratic.
	windowMax = shrink.Limit("transaction.windowMax", 1<<24, 32)

	// See carryShare.
	carryDistanceMin = shrink.Limit("transaction.carryDistanceMin", 256<<20, 8192)
)
