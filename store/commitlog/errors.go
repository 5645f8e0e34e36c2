package commitlog

import (
	"fmt"

	"peregrine/internal/message"
	"peregrine/store/internal/base"
)

// syncError is the sticky refusal after a failed sync.
type syncError struct {
	at    message.PhyOffset
	cause error
}

func (e *syncError) Error() string {
	return fmt.Sprintf("store: sync of the commitlog from %d failed, nothing further is accepted: %v", e.at, e.cause)
}

func (e *syncError) Is(target error) bool { return target == base.ErrSyncFailed }

func (e *syncError) Unwrap() error { return e.cause }

// dispatchError refuses appends while queues cannot be written.
type dispatchError struct{ cause error }

func (e *dispatchError) Error() string {
	return "store: messages do not become visible: " + e.cause.Error()
}

// Is makes it an ErrWriteFailed; the cause may say more (ErrDiskFull).
func (e *dispatchError) Is(target error) bool { return target == base.ErrWriteFailed }

func (e *dispatchError) Unwrap() error { return e.cause }
