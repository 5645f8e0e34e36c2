package measure

import "time"

const (
	LatencyMaxNs   = int64(120 * time.Second) // longer latencies are clamped
	LatencyDigits  = 3                        // significant digits of every histogram
	errorCodesMax  = 32                       // distinct error codes; further ones count as "other"
	RemarkBytesMax = 200
	SpikeMin       = 10 * time.Millisecond  // the broker's default threshold for a stall
	SpikeGapMin    = 100 * time.Millisecond // slow requests that are closer belong to one spike
	spansKept      = 16                     // by a worker, of its slow requests and of its own delays
)
