package delay

import (
	"errors"
	"fmt"
	"log/slog"

	"peregrine/internal/account"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

var (
	// ErrUndeliverable matches the errors after which a message must be skipped. Any other error of
	// a Target means retry.
	ErrUndeliverable = errors.New("the message cannot be delivered")
	// ErrNoDestination is the error for a record that Restore rejects.
	ErrNoDestination = fmt.Errorf("%w: the record has no valid REAL_TOPIC and REAL_QID", ErrUndeliverable)
	// ErrTopicDeleted matches the only cause of ErrUndeliverable that is no loss.
	ErrTopicDeleted = errors.New("deleted after the message was sent")
)

// Target appends delayed and timer messages to their real topics.
type Target struct {
	Store      *store.Store
	Appender   Appender
	ReadQueues func(topic []byte) int32 // see Options
	Logger     *slog.Logger
}

// Deliver appends the only element of batch, a copy of the record at source, and makes it name
// that. If its queue is no longer readable, another is used. The caller holds Store.HoldDeletions.
func (t *Target) Deliver(batch []store.Message, source message.PhyOffset) error {
	m := &batch[0]
	m.PreparedTransactionOffset = source
	m.Purpose = account.Prepaid
	if t.Store.TopicDeletedAfter(string(m.Topic), source) {
		return fmt.Errorf("%w: topic %s was %w", ErrUndeliverable, m.Topic, ErrTopicDeleted)
	}

	// The topic may have shrunk during the delay, and no consumer would read the old queue.
	if n := message.QueueID(t.ReadQueues(m.Topic)); n > 0 && m.QueueID >= n {
		t.Logger.Warn("the queue of a delayed message is not readable; using another", "topic", string(m.Topic), "queue", m.QueueID)
		m.QueueID %= n
	}
	return t.Append(batch)
}

// Append appends the only element of batch as it is.
func (t *Target) Append(batch []store.Message) error {
	if _, err := t.Appender.Append(batch); err != nil {
		return err
	}

	// These three errors are about the record itself and would come at every attempt. Other errors,
	// such as a full disk, can be temporary.
	err := batch[0].Err
	if errors.Is(err, store.ErrBadTopic) || errors.Is(err, store.ErrTooLarge) || errors.Is(err, store.ErrProperties) {
		return fmt.Errorf("%w: %w", ErrUndeliverable, err)
	}
	return err
}

// IsLost reports whether err means that a record is corrupt or has expired.
func IsLost(err error) bool {
	return errors.Is(err, store.ErrNoRecord) || errors.Is(err, store.ErrOutOfRange)
}

// NewBackoff returns the pauses between the attempts at a delivery that keeps failing.
func NewBackoff() loop.Backoff { return loop.Backoff{Min: retryPauseMin, Max: retryPauseMax} }
