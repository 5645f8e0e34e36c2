package wire

import "peregrine/internal/message"

// These are peregrine's own requests, for the retries of a group.
const (
	// RequestRedeliver delivers a stored message again, to one group.
	RequestRedeliver RequestCode = 29110
	// RequestSkipRetries makes a group pass over its retries. Its header is a
	// TopicGroupRequestHeader. With a topic of the group it covers POP's retries of that topic, and
	// with %RETRY%group those of push consumers, including the ones that are not due yet.
	RequestSkipRetries RequestCode = 29111
	// RequestMarkDeadLetter records that a dead letter is handled, although an older letter is
	// pending and keeps the offset of RedriveGroup from passing it.
	RequestMarkDeadLetter RequestCode = 29113
	// RequestUnblockQueue stores a message as a dead letter of a group, and moves the group past
	// it. The response is QUERY_NOT_FOUND unless the group's diagnosis has the message as a
	// blocker.
	RequestUnblockQueue RequestCode = 29114
)

// RedeliverRequestHeader is the header of REDELIVER. It names a message by its place in a queue,
// which it keeps in the tier too.
type RedeliverRequestHeader struct {
	Group   string `wire:"group,required"`
	Topic   string `wire:"topic,required"` // that stores it, such as a dead letter queue
	QueueID int32  `wire:"queueId,required"`
	Offset  int64  `wire:"offset,required"`
	// MsgID is its UNIQ_KEY or its offset message id. After a failover, or in a topic that was
	// created again, another message can have its place.
	MsgID string `wire:"msgId,required"`
	// Once makes no second copy of the same record. If the key index cannot tell, the response is
	// QUERY_NOT_FOUND, with RemarkIndexIncomplete if that will pass.
	Once   bool `wire:"once,omitempty"`
	DryRun bool `wire:"dryRun,omitempty"`
}

// RedeliverResponseHeader says where the copy is, or would be.
type RedeliverResponseHeader struct {
	Topic   string `wire:"topic"`
	Existed bool   `wire:"existed,omitempty"` // see Once
}

// UnblockQueueRequestHeader is the header of UNBLOCK_QUEUE. It names a message as REDELIVER does.
type UnblockQueueRequestHeader struct {
	Group   string `wire:"group,required"`
	Topic   string `wire:"topic,required"`
	QueueID int32  `wire:"queueId,required"`
	Offset  int64  `wire:"offset,required"`
	MsgID   string `wire:"msgId,required"`
}

// MarkDeadLetterRequestHeader is the header of MARK_DEAD_LETTER. It names a letter by its place in
// the dead letter topic of Group.
type MarkDeadLetterRequestHeader struct {
	Group   string `wire:"group,required"`
	QueueID int32  `wire:"queueId,required"`
	Offset  int64  `wire:"offset,required"`
}

// DeadLetterMarks is the body that peregrine adds to the response to a QUERY_CONSUMER_OFFSET of
// RedriveGroup, if later letters are marked as handled. It is standard JSON.
type DeadLetterMarks struct {
	Offsets []message.QueueOffset `json:"offsets"`
}

// ScheduledRetries counts the messages that push consumers have sent back and that are not due yet.
type ScheduledRetries struct {
	Count int64 `json:"count"`
	More  bool  `json:"more,omitempty"` // a limit has ended the count
}
