package produce

import (
	"errors"

	"peregrine/broker/engine"
	"peregrine/broker/tables/topics"
	"peregrine/flush"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Send stores one request and blocks until it may be acknowledged. It creates missing topics.
// status is SUCCESS, or FLUSH_DISK_TIMEOUT or FLUSH_SLAVE_TIMEOUT if the message is stored but not
// known to be durable or replicated. The batch must be empty; Reset it after reading the result.
func (b *Batch) Send(req *Request) (r *Result, status wire.ResponseCode, err *wire.Error) {
	r, err = b.Prepare(req)
	if err != nil {
		b.s.count.failed.Add(1)
		return nil, 0, err
	}
	err = b.CommitAndWait()
	switch {
	case r.Err != nil:
		return nil, 0, r.Err
	case IsStored(err):
		// The producer gets the offsets too: sending the message again would store it twice.
		return r, err.Code, nil
	case err != nil:
		return nil, 0, err
	}
	return r, wire.ResponseSuccess, nil
}

var (
	errFlushTimeout = wire.NewError(wire.ResponseFlushDiskTimeout, "the message is stored, but was not synced within syncFlushTimeout")
	errSlaveTimeout = wire.NewError(wire.ResponseFlushSlaveTimeout, engine.ErrSlaveTimeout.Error())

	// ErrNoSlave answers a send that has not waited for its replicas; see engine.Gate.LacksSlaves.
	ErrNoSlave = wire.NewError(wire.ResponseSlaveNotAvailable,
		"the message is stored, but too few slaves are available to copy it; start a slave, or lower inSyncReplicas if it is gone for good")
)

// IsStored reports whether err is about a send that is stored, but not synced or replicated.
func IsStored(err *wire.Error) bool {
	return err == errFlushTimeout || err == errSlaveTimeout || err == ErrNoSlave
}

// CommitAndWait commits the batch and blocks until its sends may be acknowledged. The error applies
// to the sends whose Result has none; see IsStored.
func (b *Batch) CommitAndWait() *wire.Error {
	b.Commit()
	b.s.engine.WakeDispatcher()
	// The gate passes the log in order, so the highest end covers the others.
	var end message.PhyOffset
	for i := range b.Len() {
		if r := b.Result(i); r.Err == nil && r.Wait {
			end = max(end, r.End())
		}
	}
	if end == 0 {
		return nil
	}
	return b.s.awaitAck(end)
}

// awaitAck is Await for a record whose producer must learn whether the record has all its copies.
func (s *Service) awaitAck(end message.PhyOffset) *wire.Error {
	switch err := s.Await(end); {
	case errors.Is(err, flush.ErrFlushTimeout):
		return errFlushTimeout
	case err != nil:
		return StoreError(err)
	case s.gate.Replicated() < end:
		return ErrNoSlave
	}
	return nil
}

// Prepare is like Add, but creates a missing topic or sets its type, which blocks on the disk.
func (b *Batch) Prepare(req *Request) (*Result, *wire.Error) {
	for created := 0; ; created++ {
		switch err := b.add(req); {
		case err == nil:
			return b.Result(b.Len() - 1), nil
		case err != ErrTopicNotReady:
			return nil, err
		case created == 2:
			// A send needs at most two topics, a retry topic and a dead letter topic. If one is
			// still missing after two creations, it is being deleted at the same time.
			return nil, topics.NotExist(string(req.Header.Topic))
		}
		if err := b.prepareTopic(req); err != nil {
			return nil, err
		}
	}
}

// prepareTopic creates the topic for which add has just returned ErrTopicNotReady, or sets its
// type.
func (b *Batch) prepareTopic(req *Request) *wire.Error {
	h := req.Header
	if b.send.deadLetter {
		_, err := b.s.topics.CreateDeadLetterTopic(req.Access.Account(), groupOfRetry(h.Topic))
		return err
	}
	if b.send.topic != nil {
		return b.s.topics.AdoptType(b.send.topic.Name(), b.send.props.neededType())
	}
	c := topics.SendCreation{
		Topic: string(h.Topic), DefaultTopic: string(h.DefaultTopic), QueueNums: h.DefaultTopicQueueNums, UnitMode: h.UnitMode,
		By: req.Access.Account(),
	}
	// Check the queue id before creating the topic. add could not check it without the topic, and
	// would reject the send only after the topic had been created in vain.
	if n, ok := b.s.topics.QueueNumsOnSend(c); ok && max(h.QueueID, 0) >= n {
		return invalidQueueID(h, &wire.TopicConfig{ReadQueueNums: n, WriteQueueNums: n, Perm: topics.PermRead | topics.PermWrite})
	}
	_, err := b.s.topics.CreateOnSend(c)
	return err
}
