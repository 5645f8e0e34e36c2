package repair

const (
	// rangesMax and fillsMax bound the corrupt ranges and fills of one repair. The next one handles
	// the rest.
	rangesMax = 10_000
	fillsMax  = 200_000
	// lostMax bounds the lost queue offsets per range.
	lostMax = 10_000
	// fillerBytesMax bounds fillers of no queue.
	fillerBytesMax = 1 << 20
	// copyBytes is the size of the copy buffer.
	copyBytes = 1 << 20
	// runsMax is the highest number of a backup directory.
	runsMax = 9999
)
