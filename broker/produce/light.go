package produce

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"peregrine/broker/tables/acl"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/wire"
)

// A send takes two steps here. checkLight is a part of validation, because a name that is invalid
// or not authorized must reject the send before its topic is created. addressLight comes last,
// because it creates queues.
//
// A message enters its light queues when it enters its own queue: at the send or, if it is delayed
// or transactional, at its delivery. INNER_MULTI_QUEUE_OFFSET is removed from whatever else is
// appended, also while the feature is off, because the queues are built from that property.

func illegalLight(problem string) *wire.Error {
	return wire.NewError(wire.ResponseMessageIllegal, "the message is illegal: "+problem)
}

var (
	errLightOff   = illegalLight("property INNER_MULTI_DISPATCH needs both enableLmq and enableMultiDispatch")
	errLightTopic = illegalLight("a message to a system topic cannot have the property INNER_MULTI_DISPATCH")
	errLightBatch = illegalLight("property INNER_MULTI_DISPATCH belongs in the messages of a batch, and not in a topic with " +
		"queue.type=BatchCQ")
)

// isCopy reports whether a topic holds copies of messages, which are in their light queues already.
func isCopy(topic []byte) bool {
	return bytes.HasPrefix(topic, retryPrefix) || bytes.HasPrefix(topic, dlqPrefix)
}

// lightProperties is what the properties of one message say about light queues.
type lightProperties struct {
	named       bool // INNER_MULTI_DISPATCH is set
	hasOffsets  bool // INNER_MULTI_QUEUE_OFFSET is set: only a broker may do that
	growthBytes int  // the space for its offsets; set once the names are checked
}

// withoutOffsets returns the text of p, in new memory if it has offsets. With them, a client could
// put units into any light queue without being authorized for it.
//
// hot: 0 allocs unless there are offsets.
func (p *lightProperties) withoutOffsets(text []byte) []byte {
	if !p.hasOffsets {
		return text
	}
	return message.AppendPropertiesWithout(nil, text, message.PropertyInnerMultiQueueOffset)
}

// lightSends is the state of a Batch for light queues.
type lightSends struct {
	pins light.Pins // the queues of the accepted sends, which must keep their next offsets until Commit

	// These describe the send that is being added.
	records []lightRecord // nil unless it names light queues
	names   int           // in all records
	by      account.ID
}

// lightRecord is a record of the send that is being added, with the light queues that it names.
type lightRecord struct {
	index int // in the send
	names [][]byte
}

// checkLight begins a send, and checks the light queues that its header names.
//
// hot: 0 allocs unless there are any.
func (b *Batch) checkLight(req *Request) *wire.Error {
	b.light.records = nil
	b.light.names = 0
	if b.send.props.lite {
		return b.addLiteRecord(req, 0, req.Header.Properties, &b.send.props.light, req.Header.Batch)
	}
	if !b.send.props.light.named {
		return nil
	}
	// The last argument marks the property as misplaced in the header of a batch send, because the
	// header's properties are not stored with the messages of the batch.
	return b.addLightRecord(req, 0, req.Header.Properties, &b.send.props.light, req.Header.Batch)
}

// checkLightElement checks the light queues that message index of a batch send names.
//
// hot: 0 allocs unless there are any.
func (b *Batch) checkLightElement(req *Request, index int, text []byte) *wire.Error {
	if b.element.lite {
		return b.addLiteRecord(req, index, text, &b.element.light, b.send.packs(req.Header))
	}
	if !b.element.light.named {
		return nil
	}
	// The last argument marks the property as misplaced if the batch becomes one record. A unit of
	// a light queue points to a whole record, and cannot select one message within it.
	return b.addLightRecord(req, index, text, &b.element.light, b.send.packs(req.Header))
}

// addLightRecord validates and authorizes the light queues of record index of a send, whose
// properties are text and p. misplaced means that they cannot take effect where they are named.
func (b *Batch) addLightRecord(req *Request, index int, text []byte, p *lightProperties, misplaced bool) *wire.Error {
	set := b.s.settings.Load()
	switch {
	case isCopy(req.Header.Topic):
		// Ignore the property in a send to a retry or dead letter topic. A consumer sends a message
		// back with all its properties, and the message is in its light queues already.
		return nil
	case !set.EnableLmq && !set.EnableMultiDispatch:
		return nil // it is then an ordinary property, as in Apache RocketMQ
	case !b.s.light.Active() || !set.EnableLmq || !set.EnableMultiDispatch:
		return errLightOff // the message would be acknowledged and never reach these queues
	case !message.FeedsLightQueues(req.Header.Topic):
		return errLightTopic
	case misplaced:
		return errLightBatch
	}
	names, err := light.Names(text)
	if err != nil {
		return illegalLight(err.Error())
	}
	// Each name costs memory and work under the append lock, however small the batch is in bytes.
	if limit := min(batchElementsMax, budget.Process().Items()); b.light.names+len(names) > limit {
		return illegalLight(fmt.Sprintf("the batch names more than %d light message queues", limit))
	}
	// The front end has authorized only the topic in the header.
	for _, name := range names {
		if err := req.Access.Authorize(acl.Topic(name)); err != nil {
			return err
		}
	}
	if len(names) > 0 {
		b.noteLightRecord(req, index, p, names)
	}
	return nil
}

// noteLightRecord keeps the valid names of a record for addressLight.
func (b *Batch) noteLightRecord(req *Request, index int, p *lightProperties, names [][]byte) {
	p.growthBytes = light.GrowthBytes(names)
	whole := &b.send.props.light
	whole.growthBytes = max(whole.growthBytes, p.growthBytes) // checkCompactable has one limit for all records
	b.light.records = append(b.light.records, lightRecord{index, names})
	b.light.names += len(names)
	b.light.by = req.Access.Account()
}

// addressLight makes the records of a valid send enter their light queues. For a record that is
// routed elsewhere it only checks the quota.
func (b *Batch) addressLight(records []store.Message) *wire.Error {
	service, pins := b.s.light, &b.light.pins
	// Light queues have their own reader of the log, so checkLag does not cover them.
	if err := service.Err(); err != nil {
		return wire.NewError(wire.ResponseServiceNotAvailable, "service not available now: light message queues: "+err.Error())
	}
	if lag, limit := service.Behind(), b.s.settings.Load().DispatchLagMaxBytes; lag > limit {
		return wire.Busy(wire.CauseDispatchLag, fmt.Sprintf(
			"[REJECTREQUEST]system busy, light message queues are %d bytes behind (peregrine.dispatchLagMaxBytes is %d)", lag, limit))
	}
	ofEarlierSends := pins.Len()
	for _, r := range b.light.records {
		ofEarlierRecords := pins.Len()
		if err := service.PinFor(b.light.by, pins, r.names, !message.FeedsLightQueues(records[r.index].Topic)); err != nil {
			service.Unpin(pins, ofEarlierSends) // a batch send is rejected as a whole
			if rejection, ok := errors.AsType[*wire.Error](err); ok {
				return rejection
			}
			return wire.NewError(wire.ResponseLMQQuotaExceeded, "[LMQ_CONSUME_QUEUE_NUM_EXCEEDED]"+err.Error())
		}
		if m := &records[r.index]; message.FeedsLightQueues(m.Topic) {
			pins.Address(m, r.names)
		} else {
			// The record is delayed or a half message, so it enters its light queues only when it
			// is delivered. They were pinned just to check the quota, since the producer cannot be
			// told about that later.
			service.Unpin(pins, ofEarlierRecords)
		}
	}
	return nil
}

// releaseLight unpins the light queues of all sends, whose append must have ended.
//
// hot: 0 allocs, and no lock unless there are any.
func (b *Batch) releaseLight() {
	b.s.light.Unpin(&b.light.pins, 0)
	b.light.records = nil
}

// internalLight holds the light queues of the broker's own records during their append.
type internalLight struct {
	service *light.Service
	records []store.Message
	pins    light.Pins
}

// addressInternalLight is addressLight for the broker's own records. Their sends have been
// acknowledged, so no quota applies. If that was while the feature was off, the queues are used as
// far as possible. Call release after the append.
func (s *Service) addressInternalLight(records []store.Message) internalLight {
	held := internalLight{service: s.light, records: records}
	for i := range records {
		m := &records[i]
		mayBeLite := s.light.Active() && bytes.Contains(m.Properties, []byte(message.PropertyLiteTopic))
		if (!mayBeLite && !message.MentionsLightQueues(m.Properties)) || !message.FeedsLightQueues(m.Topic) {
			continue
		}
		// The caller may be repeating an append that failed, and that has left its offsets in m.
		text := slices.Concat(m.Properties, m.PropertiesSuffix)
		m.Properties = message.AppendPropertiesWithout(nil, text, message.PropertyInnerMultiQueueOffset)
		m.PropertiesSuffix = nil
		m.Light = nil
		if !s.light.Active() {
			continue
		}
		// Names that are invalid, or leave no space for offsets, must not hold back the delivery.
		names := s.lightQueuesOf(m)
		if len(names) > 0 && checkGrowth(m.Properties, light.GrowthBytes(names)) == nil {
			s.light.Pin(&held.pins, names)
			held.pins.Address(m, names)
		}
	}
	return held
}

// lightQueuesOf returns the valid queues of a message that is being delivered.
func (s *Service) lightQueuesOf(m *store.Message) (names [][]byte) {
	set := s.settings.Load()
	// A message with a lite topic enters only that topic's queue. Its INNER_MULTI_DISPATCH is
	// ignored, because the send has not authorized the names in it.
	if name, ok := message.GetProperty(m.Properties, message.PropertyLiteTopic); ok {
		parentName := m.Topic
		if string(m.Topic) == message.LiteRedeliveryTopic {
			parentName, _ = message.GetProperty(m.Properties, message.PropertyRealTopic)
		}
		if parent := s.topics.Lookup(parentName); parent != nil && parent.IsLiteParent() {
			names = liteQueues(parentName, name)
		}
	} else if set.EnableLmq && set.EnableMultiDispatch {
		names, _ = light.Names(m.Properties)
	}
	return names
}

func (l internalLight) release() {
	for i := range l.records {
		l.records[i].Light = nil // it points to the queues' counters, which only the pins keep valid
	}
	l.service.Unpin(&l.pins, 0)
}

// DeleteLightQueue deletes a light message queue, if it exists, and blocks until that is durable.
func (s *Service) DeleteLightQueue(name string) error {
	if err := s.checkAvailable(); err != nil { // only a master may pin a queue
		return err
	}
	return s.light.Delete(name, func(m *store.Message) error {
		m.BornHost = s.storeHost
		m.BornTimestamp = s.store.Now()
		if err := s.Send(m, false); err != nil {
			return err
		}
		return s.Durable(m.PhyOffset + message.PhyOffset(m.Size()))
	})
}
