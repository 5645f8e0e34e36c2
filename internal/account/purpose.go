package account

// Purpose says why a record is written, which decides what its account pays for it. The rules are
// in broker/tables/quota/writes.go.
type Purpose uint8

// The purposes.
const (
	// Unpaid is a record of the broker's own.
	Unpaid Purpose = iota
	// Prepaid is the delivery of a delayed, timer or half message, for which its send has paid.
	Prepaid
	// Sent is a producer's message or its recall.
	Sent
	// SentBack is the retry or the dead letter of a message that a pull consumer has failed.
	SentBack
	// Checked is a copy of a half message whose producer has not decided in time.
	Checked
	// Popped is a POP record or a retry. Each delivery causes only a few of them.
	Popped
	// Renewed is a POP record that a client can cause again and again without consuming anything.
	Renewed
	// Kept is a copy without which a popped message would be lost, such as a dead letter.
	Kept
	// Changed is an entry of the state log.
	Changed
)
