package redelivery

import "time"

const (
	// scanInterval is the pause between two searches for retries that no member reads. It takes two
	// of them to begin a move, so that a member which has lost its connection can come back first.
	scanInterval = 2 * time.Second
	// movesPerStep is how many retries of one queue are moved before those of the next.
	movesPerStep = 256

	// These bound the waits of members.go. For queueWaitMax, a queue waits for the end of a
	// deployment. For readerWaitMax, a copy waits until a member that selects it reads a retry
	// queue. For memberWaitMax, it waits for such a member to connect, as members do after a
	// restart.
	queueWaitMax  = 10 * time.Minute
	readerWaitMax = time.Hour
	memberWaitMax = 2 * time.Minute

	// growthBytes is more than the store adds to the properties of a copy, for a lite topic.
	growthBytes = 320

	// copiesMax is how many records with the id of a message are searched for its copy. It is the
	// newest or close to it, unless it has failed many times since.
	copiesMax = 64
	// copiesBytesMax bounds the memory for those.
	copiesBytesMax = 16 << 20
	// indexLagMax is the lag in bytes up to which the index counts as complete, as for a query.
	indexLagMax = 16 << 20

	// deadLetterLife is for how long an unhandled dead letter is kept.
	deadLetterLife = 30 * 24 * time.Hour

	// countTime bounds the count of scheduled retries, which reads all delayed messages.
	countTime = 250 * time.Millisecond
)
