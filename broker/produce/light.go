package produce

import (
	"bytes"
	"fmt"
	"slices"

	"peregrine/broker/acl"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/wire"
)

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

// lightRecord is a record of the send that is being added, with the light queues that it names.
type lightRecord struct {
	index int // in the send
	names [][]byte
}

// checkLight validates and authorizes the light queues of record index of a send, whose properties
// are text and p.
func (b *Batch) checkLight(req *Request, index int, text []byte, p *sendProperties) *wire.Error {
	set := b.s.settings.Load()
	switch {
	case isCopy(req.Header.Topic) || !set.EnableLmq && !set.EnableMultiDispatch:
		return nil
	case b.s.light == nil || !set.EnableMultiDispatch:
		return errLightOff
	case !message.FeedsLightQueues(req.Header.Topic):
		return errLightTopic
	case req.Header.Batch && (p == &b.props || b.packing):
		return errLightBatch
	}
	names, err := light.Names(text)
	if err != nil {
		return illegalLight(err.Error())
	}
	if limit := min(batchElementsMax, budget.Process().Items()); b.lightCount+len(names) > limit {
		return illegalLight(fmt.Sprintf("the batch names more than %d light message queues", limit))
	}
	for _, name := range names {
		if err := req.Access.Authorize(acl.Topic(name)); err != nil {
			return err
		}
	}
	p.lightBytes = light.GrowthBytes(len(names))
	if len(names) > 0 {
		b.props.lightBytes = max(b.props.lightBytes, p.lightBytes)
		b.light, b.lightCount = append(b.light, lightRecord{index, names}), b.lightCount+len(names)
	}
	return nil
}

// addressLight makes the records of a valid send enter their light queues. For a record that is
// routed elsewhere it only checks the quota.
func (b *Batch) addressLight(records []store.Message) *wire.Error {
	service, before := b.s.light, b.pins.Len()
	if err := service.Err(); err != nil {
		return wire.NewError(wire.ResponseServiceNotAvailable, "service not available now: light message queues: "+err.Error())
	}
	if lag, limit := service.Behind(), b.s.settings.Load().DispatchLagMaxBytes; lag > limit {
		return wire.Busy(wire.CauseDispatchLag, fmt.Sprintf(
			"[REJECTREQUEST]system busy, light message queues are %d bytes behind (peregrine.dispatchLagMaxBytes is %d)", lag, limit))
	}
	for _, r := range b.light {
		if err := service.Pin(&b.pins, r.names, true); err != nil {
			service.Unpin(&b.pins, before)
			return wire.NewError(wire.ResponseLMQQuotaExceeded, "[LMQ_CONSUME_QUEUE_NUM_EXCEEDED]"+err.Error())
		}
		if m := &records[r.index]; message.FeedsLightQueues(m.Topic) {
			b.pins.Address(m, r.names)
		} else {
			service.Unpin(&b.pins, before)
		}
	}
	return nil
}

// addressLight is the same for one of the broker's own records. Its send has been acknowledged, so
// no quota applies. If that was while the feature was off, the queues are used as far as possible.
func (s *Service) addressLight(m *store.Message, pins *light.Pins) {
	if !message.MentionsLightQueues(m.Properties) || !message.FeedsLightQueues(m.Topic) {
		return
	}
	m.Properties = message.AppendPropertiesWithout(nil, slices.Concat(m.Properties, m.PropertiesSuffix),
		message.PropertyInnerMultiQueueOffset)
	m.PropertiesSuffix, m.Light = nil, nil
	if s.light == nil || !s.settings.Load().EnableMultiDispatch {
		return
	}
	if names, _ := light.Names(m.Properties); len(names) > 0 && checkGrowth(m.Properties, light.GrowthBytes(len(names))) == nil {
		_ = s.light.Pin(pins, names, false)
		pins.Address(m, names)
	}
}

// DeleteLightQueue deletes a light message queue, if it exists, and blocks until that is durable.
func (s *Service) DeleteLightQueue(name string) error {
	if err := s.checkAvailable(); err != nil { // only a master may pin a queue
		return err
	}
	return s.light.Delete(name, func(m *store.Message) error {
		m.BornHost, m.BornTimestamp = s.storeHost, now()
		if err := s.Send(m, false); err != nil {
			return err
		}
		return s.Durable(m.PhyOffset + message.PhyOffset(m.Size()))
	})
}
