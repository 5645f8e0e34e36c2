package produce

import (
	"errors"

	"peregrine/broker/engine"
	"peregrine/flush"
	"peregrine/store"
	"peregrine/wire"
)

// ErrTopicNotReady is returned by Batch.Add when a topic must first be created or, in development
// mode, given the type that the message needs. Batch.Prepare does both. Compare with ==.
var ErrTopicNotReady = wire.NewError(wire.ResponseTopicNotExist, "the topic must be created first")

// StoreError converts an append or sync error to a response. The code is the one that
// SendMessageProcessor uses for the matching PutMessageStatus, and the remark names the cause. A
// failed sync gets a code that no client treats as stored.
func StoreError(err error) *wire.Error {
	switch {
	case errors.Is(err, store.ErrTooLarge), errors.Is(err, store.ErrProperties), errors.Is(err, store.ErrBadTopic):
		return wire.NewError(wire.ResponseMessageIllegal, "the message is illegal: "+err.Error())
	case errors.Is(err, store.ErrDiskFull), errors.Is(err, store.ErrShutdown), errors.Is(err, store.ErrSyncFailed),
		errors.Is(err, store.ErrWriteFailed), errors.Is(err, flush.ErrFlushFailed), errors.Is(err, store.ErrRole):
		return wire.NewError(wire.ResponseServiceNotAvailable, "service not available now: "+err.Error())
	case errors.Is(err, engine.ErrSlaveTimeout):
		return errSlaveTimeout
	case errors.Is(err, store.ErrQueueGone):
		return wire.NewError(wire.ResponseTopicNotExist, err.Error()+", send again")
	case errors.Is(err, store.ErrNotReady):
		return wire.NewError(wire.ResponseSystemError, "create mapped file failed, server is busy or broken: "+err.Error())
	}
	return wire.NewError(wire.ResponseSystemError, err.Error())
}
