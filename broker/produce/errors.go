package produce

import (
	"errors"

	"peregrine/flush"
	"peregrine/store"
	"peregrine/wire"
)

// ErrTopicMissing is returned by Batch.Add when a topic must be created first. Compare with ==.
var ErrTopicMissing = wire.NewError(wire.ResponseTopicNotExist, "the topic must be created first")

// StoreError maps what the store says to the answer of a send: the original's code (PutMessageStatus to ResponseCode in
// SendMessageProcessor, 5.5.0), the true cause in the remark. A failed sync is answered with a code that no client counts
// as stored.
func StoreError(err error) *wire.Error {
	switch {
	case errors.Is(err, store.ErrTooLarge), errors.Is(err, store.ErrProperties), errors.Is(err, store.ErrBadTopic):
		return wire.NewError(wire.ResponseMessageIllegal, "the message is illegal: "+err.Error())
	case errors.Is(err, store.ErrDiskFull), errors.Is(err, store.ErrShutdown), errors.Is(err, store.ErrSyncFailed),
		errors.Is(err, store.ErrWriteFailed), errors.Is(err, flush.ErrFlushFailed):
		return wire.NewError(wire.ResponseServiceNotAvailable, "service not available now: "+err.Error())
	case errors.Is(err, store.ErrQueueGone):
		return wire.NewError(wire.ResponseTopicNotExist, err.Error()+", send again")
	case errors.Is(err, store.ErrNotReady):
		return wire.NewError(wire.ResponseSystemError, "create mapped file failed, server is busy or broken: "+err.Error())
	}
	return wire.NewError(wire.ResponseSystemError, err.Error())
}
