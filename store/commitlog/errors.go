package commitlog

import (
	"fmt"

	"peregrine/internal/message"
	"peregrine/store/internal/base"
)

// syncError is the permanent error after a failed sync.
type syncError struct {
	at    message.PhyOffset
	cause error
}

func (e *syncError) Error() string {
	return fmt.Sprintf("store: commitlog sync from %d failed; no further writes are accepted: %v", e.at, e.cause)
}

func (e *syncError) Is(target error) bool { return target == base.ErrSyncFailed }

func (e *syncError) Unwrap() error { return e.cause }

// dispatchError rejects appends while queues cannot be written.
type dispatchError struct{ cause error }

func (e *dispatchError) Error() string {
	return "store: dispatch is failing: " + e.cause.Error()
}

// Is matches ErrWriteFailed. The cause may also match ErrDiskFull.
func (e *dispatchError) Is(target error) bool { return target == base.ErrWriteFailed }

func (e *dispatchError) Unwrap() error { return e.cause }
