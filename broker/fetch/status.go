package fetch

import (
	"peregrine/internal/message"
	"peregrine/wire"
)

// Status is Apache RocketMQ's GetMessageStatus. Its name is the remark of a pull response.
type Status uint8

const (
	StatusFound Status = iota
	StatusNoMatchedMessage
	StatusMessageWasRemoving
	StatusOffsetFoundNull
	StatusOffsetOverflowBadly
	StatusOffsetOverflowOne
	StatusOffsetTooSmall
	StatusNoMessageInQueue
	StatusOffsetReset
	StatusResetPending // peregrine's own: the next pull gets StatusOffsetReset
)

var statusNames = [...]string{"FOUND", "NO_MATCHED_MESSAGE", "MESSAGE_WAS_REMOVING", "OFFSET_FOUND_NULL",
	"OFFSET_OVERFLOW_BADLY", "OFFSET_OVERFLOW_ONE", "OFFSET_TOO_SMALL", "NO_MESSAGE_IN_QUEUE", "OFFSET_RESET", "RESET_PENDING"}

// code returns the response code for a pull at offset (PullMessageProcessor.composeResponseHeader).
func (s Status) code(offset message.QueueOffset) wire.ResponseCode {
	switch s {
	case StatusFound:
		return wire.ResponseSuccess
	case StatusNoMatchedMessage, StatusMessageWasRemoving, StatusResetPending:
		return wire.ResponsePullRetryImmediately
	case StatusOffsetFoundNull, StatusOffsetOverflowOne:
		return wire.ResponsePullNotFound
	case StatusNoMessageInQueue:
		if offset == 0 {
			return wire.ResponsePullNotFound
		}
	}
	return wire.ResponsePullOffsetMoved
}

func (s Status) String() string { return statusNames[s] }
