package dispatch

import (
	"errors"
	"fmt"

	"peregrine/internal/message"
)

var (
	// ErrTimeout is returned by CaughtUp when its deadline passes.
	ErrTimeout = errors.New("dispatch: the consume queues did not catch up with the commit log in time")

	// ErrStopped is returned by CaughtUp when the dispatcher stops first.
	ErrStopped = errors.New("dispatch: stopped")

	// ErrBadRecord matches any *RecordError.
	ErrBadRecord = errors.New("dispatch: bad record")

	// ErrQueueWrite matches any *QueueError.
	ErrQueueWrite = errors.New("dispatch: a consume queue could not be written")

	errPhyOffset   = errors.New("PHYSICALOFFSET does not match the record's offset")
	errPastFileEnd = errors.New("record extends past the end of the file")
	errNoEndOfFile = errors.New("missing end-of-file marker")
)

// RecordError reports an unreadable record. It is permanent, because the next record cannot be
// located.
type RecordError struct {
	Phy   message.PhyOffset
	Cause error
}

func (e *RecordError) Error() string {
	return fmt.Sprintf("dispatch: cannot read the record at log offset %d: %v", e.Phy, e.Cause)
}

// Unwrap returns ErrBadRecord and the cause.
func (e *RecordError) Unwrap() []error { return []error{ErrBadRecord, e.Cause} }

// QueueError reports that writes to a queue fail. After retryTimeMax it is permanent, unless the
// disk is full, in which case the retries continue.
type QueueError struct {
	Topic   string
	QueueID message.QueueID
	First   message.QueueOffset // first unit that is not written
	Cause   error
}

func (e *QueueError) Error() string {
	return fmt.Sprintf("dispatch: cannot write offset %d of queue %d of topic %s: %v", e.First, e.QueueID, e.Topic, e.Cause)
}

// Unwrap returns ErrQueueWrite and the cause.
func (e *QueueError) Unwrap() []error { return []error{ErrQueueWrite, e.Cause} }
