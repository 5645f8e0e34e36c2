package fetch

import "time"

const (
	// suspendMax is the longest that a pull is held, whatever the client asks for.
	suspendMax = 2 * time.Minute

	// coldTriesMax is how often a cold reader looks again when retention deletes what it reads.
	coldTriesMax = 3

	// unitBytes is the size of a ConsumeQueue unit, in which maxFilterMessageSize is counted.
	unitBytes = 20

	// residentGapMax is how far apart two records of an answer may lie for one question to the kernel whether they are in memory.
	residentGapMax = 32 << 10

	// unitsPerLook is how many ConsumeQueue units a hot pull copies out of the queue's memory at a time.
	unitsPerLook = 64

	// pullBodyMax is the hard limit of one pull answer's body; the first message passes whatever its size, and no
	// record is larger than the frame that brought it.
	pullBodyMax = 8 << 20
)
