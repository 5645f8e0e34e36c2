package produce

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"peregrine/broker/tables/owners"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// sendState is what the steps of Batch.add find out about one send.
type sendState struct {
	// resolve sets these.
	topic      *topics.Topic     // nil if it must be created; the dead letter topic for a dead letter
	config     *wire.TopicConfig // never nil
	kind       topics.Kind
	queueID    message.QueueID // physical; validate may change it
	logical    bool            // the producer has named a logical queue of a static topic, and is told one
	retry      bool            // it is addressed to a retry topic
	deadLetter bool            // and has used up its retries

	props sendProperties // validate sets it
	plain bool           // validate sets it; see isPlain

	// build sets these.
	first   int // the send's records are Batch.messages[first:]
	timers  []builtTimer
	isMixed bool // some messages of a batch send are delayed

	// admit sets these.
	idempotent bool
	delay      time.Duration
	halfOwner  account.ID
}

// builtTimer is a record of the send that goes to the timer queue.
type builtTimer struct {
	index int // in Batch.messages
	due   message.Millis
}

// storedQueueID returns the queue of the send's records, unless route changes it.
func (s *sendState) storedQueueID() message.QueueID {
	if s.deadLetter {
		return 0 // a dead letter topic has one queue
	}
	return s.queueID
}

// isPlain reports whether a send is one message that goes straight to the queue that it names.
// Besides access control and quotas, it meets no feature: validate, addSingle and admit each skip
// all of theirs. A new feature that applies to sends must therefore show here.
//
// hot: 0 allocs.
func (s *sendState) isPlain(h *wire.SendMessageHeader) bool {
	const specialFlags = message.SysFlagTransactionMask | message.SysFlagInnerBatch
	specialMessage := s.props.special || h.Batch || h.SysFlag&specialFlags != 0
	specialTopic := s.retry || s.kind != topics.Simple || s.config.Mapping != nil
	if specialMessage || specialTopic || s.topic == nil {
		return false
	}
	return s.topic.IdempotenceWindow() <= 0
}

func (s *sendState) useLogicalQueue(id int32) *wire.Error {
	physical, err := s.topic.PhysicalQueue(id)
	s.queueID = message.QueueID(physical)
	return err
}

// missingTopic is the configuration against which a send is validated before its topic exists.
var missingTopic = wire.TopicConfig{ReadQueueNums: topics.QueueNumsMax, WriteQueueNums: topics.QueueNumsMax}

// add applies the checks of SendMessageProcessor in its order, so that a send with two faults gets
// the same response from both brokers. Unlike Apache RocketMQ, it creates no topic, queue or group
// before the message is known to be valid.
//
// hot: 0 allocs, no locks besides the read lock of the topic table.
func (b *Batch) add(req *Request) *wire.Error {
	if err := b.s.checkAvailable(); err != nil {
		return err
	}
	if err := b.resolve(req); err != nil {
		return err
	}
	if err := b.validate(req); err != nil {
		return err
	}
	if err := b.build(req); err != nil {
		return err
	}
	if err := b.admit(req); err != nil {
		return err
	}
	b.accept()
	return nil
}

// resolve finds the topic and the queue.
//
// hot: 0 allocs, no locks besides the read lock of the topic table.
func (b *Batch) resolve(req *Request) *wire.Error {
	h, send := req.Header, &b.send
	send.topic = b.lookupTopic(b.s.topics, h.Topic)
	if err := b.s.checkSendTopic(h, send.topic); err != nil {
		return err
	}
	if send.topic != nil {
		send.config = send.topic.Config()
		send.kind = send.topic.Kind()
	} else {
		// Validation goes on, so that an invalid send does not leave a new topic behind.
		send.config = &missingTopic
		send.kind = topics.Simple
	}

	send.queueID = message.QueueID(h.QueueID)
	send.logical = send.config.Mapping != nil && req.Command != nil && !req.Command.NamesPhysicalQueue()
	if send.logical && h.QueueID >= 0 {
		if err := send.useLogicalQueue(h.QueueID); err != nil {
			return err
		}
	}
	if send.queueID < 0 { // the producer leaves the choice to the broker
		send.queueID = message.QueueID(b.s.store.IntN(max(1, int(send.config.WriteQueueNums))))
	} else if int32(send.queueID) >= max(send.config.ReadQueueNums, send.config.WriteQueueNums) {
		// The bound includes the read queues: while a topic shrinks, producers with an older route
		// still send to queues that consumers drain.
		return invalidQueueID(h, send.config)
	}

	send.deadLetter = false
	send.retry = bytes.HasPrefix(h.Topic, retryPrefix)
	if send.retry {
		return b.resolveRetry(req)
	}
	return nil
}

// resolveRetry turns a send to a retry topic into a dead letter if its retries are used up.
// Consumers send such messages when CONSUMER_SEND_MSG_BACK has failed, and orderly ones always do.
func (b *Batch) resolveRetry(req *Request) *wire.Error {
	h, send := req.Header, &b.send
	exhausted, err := b.s.checkRetrySend(h, req.Version)
	if err != nil {
		return err
	}
	// As in Apache RocketMQ, the retry topic must exist even for a dead letter. Prepare creates it
	// first, and the dead letter topic in its next round.
	if !exhausted || send.topic == nil {
		return nil
	}
	send.deadLetter = true
	send.topic = b.s.topics.Find(wire.DLQPrefix + groupOfRetry(h.Topic))
	if send.topic != nil {
		send.config = send.topic.Config()
	}
	return nil
}

func groupOfRetry(topic []byte) string { return string(topic[len(retryPrefix):]) }

// validate reads the properties, and checks everything that does not depend on the stored form.
//
// hot: 0 allocs on success.
func (b *Batch) validate(req *Request) *wire.Error {
	h, send := req.Header, &b.send
	if len(h.Properties) > message.PropertiesBytesMax { // before they are parsed
		return propertiesTooLong(len(h.Properties), message.PropertiesBytesMax)
	}
	if err := b.checkSource(req); err != nil {
		return err
	}
	send.props.scan(h.Properties)
	send.plain = send.isPlain(h)
	if send.plain {
		return b.s.checkBody(h, send, req.Body)
	}
	return b.validateFeatures(req)
}

// validateFeatures is the rest of validate for a send that is not plain.
//
// hot: 0 allocs on success.
func (b *Batch) validateFeatures(req *Request) *wire.Error {
	h, send := req.Header, &b.send
	props := &send.props
	if props.neededType() != "" && b.s.topics.AdoptsType(send.topic) {
		return ErrTopicNotReady
	}
	if props.timed && props.mayBeServed {
		props.dropServedTimes(h.Properties, b.s.store.Now())
	}
	if props.wantsReply {
		b.nameRequester(req)
	}
	if !h.Batch {
		send.queueID = props.applyPriority(send.queueID, send.config.WriteQueueNums)
	}
	// On a static topic, the broker may have chosen the queue itself, at random or by priority.
	// That physical queue must also belong to a logical queue.
	if send.config.Mapping != nil {
		if err := send.useLogicalQueue(send.topic.LogicalQueue(int32(send.queueID))); err != nil {
			return err
		}
	}
	// A consumer that sends a committed message back may leave TRAN_MSG in it. As a half message
	// it would wait for a decision that its producer has made long ago.
	if send.deadLetter || (h.ReconsumeTimes > 0 && props.level > 0) {
		props.half = false
	}
	if err := b.s.checkSendContent(h, send, req.Body); err != nil {
		return err
	}
	if err := b.checkLight(req); err != nil {
		return err
	}

	// A dead letter keeps the timer properties of its message, and is stored at once regardless.
	if !props.isTimer() || send.deadLetter {
		return nil
	}
	if h.Batch {
		return errDelayedBatch
	}
	due, err := b.s.timerDue(h.Properties)
	props.due = due
	return err
}

// build appends the records of the send to b.messages. They count only once accept has run. A half,
// delayed or timer message is readdressed to its system topic here; see route.
//
// hot: 0 allocs once the batch has grown.
func (b *Batch) build(req *Request) *wire.Error {
	h, send := req.Header, &b.send
	send.first = b.Records()
	send.timers = send.timers[:0]
	send.isMixed = false
	b.messages = b.messages[:send.first] // drop the records of a send that was rejected or panicked

	m := b.addMessage()
	m.Topic = h.Topic
	if send.topic != nil {
		m.Topic = send.topic.NameBytes() // the header is only borrowed, and the record outlives it
	}
	m.QueueID = send.storedQueueID()
	m.SysFlag = h.SysFlag
	if send.config.TopicFilterType == wire.TopicFilterMultiTag {
		m.SysFlag |= message.SysFlagMultiTags
	}
	m.BornTimestamp = message.Millis(h.BornTimestamp)
	m.BornHost = *req.BornHost
	m.StoreHost = b.s.storeHost
	if h.Batch {
		return b.addBatch(m, req)
	}
	return b.addSingle(m, req)
}

// admit takes the steps that need an existing topic or that have an effect outside the batch. They
// come last because nothing undoes them.
//
// hot: 0 allocs, unless the send is a retry.
func (b *Batch) admit(req *Request) *wire.Error {
	h, send := req.Header, &b.send
	send.idempotent = false
	send.halfOwner = account.None
	if send.plain {
		return b.admitQuotas(req)
	}

	if send.topic == nil {
		return ErrTopicNotReady
	}
	if err := b.admitIdempotent(); err != nil {
		return err
	}
	if send.props.half && bytes.Equal(b.messages[send.first].Topic, halfTopic) {
		send.halfOwner = req.Access.Account()
		if err := b.s.halves.Admit(send.halfOwner, b.messages[send.first].Size()); err != nil {
			return err
		}
	}
	if err := b.admitQuotas(req); err != nil {
		return err
	}
	for _, t := range send.timers {
		if err := b.s.chargeTimer(owners.Timers, req.Access.Account(), &b.messages[t.index], t.due); err != nil {
			return err
		}
	}
	if err := b.admitKinds(); err != nil {
		return err
	}
	if !send.retry {
		return nil
	}
	// Create the group now that the send is known to be valid. checkRetrySend has only asked
	// whether the group could be created.
	group := groupOfRetry(h.Topic)
	if b.s.groups.LookupOrCreate(req.Access.Account(), group) == nil {
		return b.s.groups.Rejection(req.Access.Account(), group, noGroup(group))
	}
	if send.deadLetter {
		b.s.countDeadLetter(h)
	}
	return nil
}

// accept makes the records part of the batch. It cannot fail.
//
// hot: 0 allocs once the batch has grown.
func (b *Batch) accept() {
	send := &b.send
	records := b.messages[send.first:]
	for i := range records {
		records[i].Lifetime = send.topic.Lifetime()
		// Consumers send to a retry topic, and orderly consumers make their dead letters that way.
		records[i].Drains = send.retry
	}

	// Look the queue up only now. That creates it, and a queue stays in memory once it is created,
	// so an invalid send must not get this far. A record that route has readdressed has its queue
	// already.
	if records[0].Queue == nil || send.isMixed {
		queue := send.topic.Queue(send.storedQueueID()).Sequence()
		for i := range records {
			records[i].Queue = cmp.Or(records[i].Queue, queue)
		}
	}

	// Reset has cleared the element, and filling it in place saves a copy; see addMessage.
	n := len(b.results)
	b.results = slices.Grow(b.results, 1)[:n+1]
	res := &b.results[n]
	res.QueueID = send.queueID
	if send.logical {
		res.QueueID = message.QueueID(send.topic.LogicalQueue(int32(send.queueID)))
	}
	res.Wait = send.props.wait
	res.Delay = send.delay
	res.halfOwner = send.halfOwner
	res.UniqKey = send.props.uniqKey
	res.RecallHandle = send.props.recallHandle
	res.first = send.first
	res.end = len(b.messages)
	res.topic = send.topic
	res.isMixed = send.isMixed
	res.idempotent = send.idempotent
	res.exempt = send.props.exempt
	res.received = send.topic.Traffic.Received[send.props.messageType()].Get()
}
