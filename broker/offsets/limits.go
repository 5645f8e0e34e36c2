package offsets

const (
	// QueueIDMax is the highest queue id that accepts commits. Clients choose the id, and each
	// (group, topic) pair has an array up to its highest one.
	QueueIDMax = 1<<16 - 1
	// PairsMax bounds the (group, topic) pairs, each of which costs about 300 bytes. Commits for
	// further pairs fail.
	PairsMax = 1_000_000
	// versionStep is the number of commits per data version (consumerOffsetUpdateVersionStep).
	versionStep = 500
	// ResetsMax bounds the pending resets. Further ones are committed but not returned to a pull.
	ResetsMax = 1_000_000
)
