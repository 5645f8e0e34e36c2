package wire

// peregrine's own requests for a backup. A master and a slave both serve them.
const (
	// RequestGetBackupSnapshot is like RequestGetSnapshot, but comes from an administrator.
	RequestGetBackupSnapshot RequestCode = 29011
	// RequestReadLog asks for bytes of the commit log, which are the body of the response.
	RequestReadLog RequestCode = 29012
)

// ReadLogBytesMax bounds the body of a response to READ_LOG.
const ReadLogBytesMax = 1 << 20

// ReadLogRequestHeader is the header of READ_LOG. The response has fewer bytes than MaxBytes at the
// end of a file or of the log, and none if Offset is not in the log.
type ReadLogRequestHeader struct {
	Offset   int64 `wire:"offset"`
	MaxBytes int32 `wire:"maxBytes"`
	// IsSaved tells the broker that a backup of its broker name has just succeeded.
	IsSaved bool `wire:"saved"`
}

// ReadLogResponseHeader is the response header of READ_LOG.
type ReadLogResponseHeader struct {
	// Instance changes whenever the broker opens its store, and only then can its log be truncated.
	Instance     string `wire:"instance"`
	History      string `wire:"history"` // of the tables
	First        int64  `wire:"first"`
	End          int64  `wire:"end"`
	SegmentBytes int64  `wire:"segmentBytes"`
	IsMaster     bool   `wire:"master"`
	HasTier      bool   `wire:"tier"`
	// BaseTime is the time of the broker's oldest base snapshot, in milliseconds, or 0.
	BaseTime int64 `wire:"baseTime"`
}
