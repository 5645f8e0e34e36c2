package datadir

const (
	// deletedTopicsMax bounds the topics that were deleted while messages of theirs are in the log (peregrine.deleted); beyond
	// it a deletion is refused until files of the log have expired.
	TombstonesMax = 100_000
	// stateTailBytes of the log before its end have to be as the state file has them.
	stateTailBytes = 4096
	// stateBytesMax is the largest state file that is read: 64 MiB are some 600,000 queues.
	stateBytesMax = 64 << 20
)
