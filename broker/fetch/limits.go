package fetch

import (
	"time"

	"peregrine/internal/shrink"
)

const (
	// suspendMax caps the long-poll timeout that a client requests.
	suspendMax = 2 * time.Minute

	// scanAttemptsMax bounds the attempts of a blocking scan that races with retention.
	scanAttemptsMax = 3

	// parseWorkPerByte is the work of parsing a filter, per byte of Matcher.Bytes.
	parseWorkPerByte = 16

	// readWork is the least work of reading a record on a cold reader; see filterWorkMax.
	readWork = 256

	// gzipContentMax is the largest decompressed size, in bytes, of a stored gzip body that a pull
	// converts to zlib for a Remoting consumer. A larger body is delivered as it is stored.
	gzipContentMax = 16 << 20

	// unitBytes is the size of a ConsumeQueue unit, in which maxFilterMessageSize is counted.
	unitBytes = 20

	// unitsPerRead is the size of the cursor's buffer.
	unitsPerRead = 512

	// pullBodyMax is the hard limit of a result. The first message is exempt; it is no larger than
	// the frame it arrived in.
	pullBodyMax = 8 << 20
)

// The simulation lowers these.
var (
	// scanUnitsMax bounds the units that one pull examines, whatever the settings.
	scanUnitsMax = shrink.Limit("fetch.scanUnitsMax", 1<<16, 4)

	// filterWorkMax bounds the bytes that a pull with an SQL92 filter reads, plus Matcher.Cost. It
	// takes a few milliseconds.
	filterWorkMax = shrink.Limit("fetch.filterWorkMax", 4<<20, 2048)
)
