package produce

import (
	"bytes"

	"peregrine/broker/tables/topics"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// addSingle completes the record of a non-batch send.
//
// hot: 0 allocs once the arena has grown.
func (b *Batch) addSingle(m *store.Message, req *Request) *wire.Error {
	h := req.Header
	m.Body = req.Body
	m.BodyCRC = message.BodyCRC(req.Body) // here, so that it is not computed under the append lock
	m.Flag = h.Flag
	m.ReconsumeTimes = h.ReconsumeTimes
	m.Properties = b.storedProperties(h.Properties, req.PropertiesBorrowed)
	m.PropertiesSuffix = b.s.settings.Load().propertiesSuffix
	if b.send.plain {
		return checkGrowth(m.Properties, len(m.PropertiesSuffix))
	}
	if err := b.route(m); err != nil {
		return err
	}
	if due := b.send.props.due; due > 0 {
		b.send.timers = append(b.send.timers, builtTimer{b.send.first, due})
	}
	return checkGrowth(m.Properties, len(m.PropertiesSuffix)+b.send.props.extraGrowth())
}

// addBatch completes m, and adds further records if the messages of the batch send need them.
//
// hot: 0 allocs once the batch has grown.
func (b *Batch) addBatch(m *store.Message, req *Request) (err *wire.Error) {
	props := &b.send.props
	if props.level > 0 {
		return errDelayedBatch
	}
	if b.send.packs(req.Header) {
		err = b.addBatchRecord(m, req)
	} else {
		err = b.addElements(req)
	}
	if err != nil {
		return err
	}
	// The response needs the id after the request's buffer has been reused.
	props.uniqKey = b.retain(props.uniqKey, req.PropertiesBorrowed)
	return nil
}

// laterProperties are added to a stored message when it is checked, delayed, retried or moved to a
// dead letter queue, by the broker or the consumer. The values are their maximum lengths.
var laterProperties = map[string]int{
	message.PropertyRetryTopic: topics.RetryNameBytesMax, message.PropertyRealTopic: topics.RetryNameBytesMax,
	message.PropertyOriginMessageID: message.OffsetMsgIDBytesMax, message.PropertyWait: len("false"),
	message.PropertyRealQueueID: int32Digits, message.PropertyDelay: int32Digits,
	message.PropertyTransactionCheckTimes: int32Digits, message.PropertyTranPreparedQueueOffset: int64Digits,
	message.PropertyReconsumeTime: int32Digits, message.PropertyMaxReconsumeTimes: int32Digits,
	message.PropertyMinOffset: int64Digits, message.PropertyMaxOffset: int64Digits, message.PropertyConsumeStartTime: int64Digits,
}

const int32Digits, int64Digits = 11, 20

// checkGrowth rejects properties that leave no space for a suffix and laterProperties. Such a
// message could be stored now, but its retry or its delayed delivery would fail for ever.
//
// hot: 0 allocs on success.
func checkGrowth(text []byte, suffixBytes int) *wire.Error {
	n := len(text) + suffixBytes
	if n <= message.PropertiesBytesMax-growthBytesMax {
		return nil // the usual case, which is spared a search for each property
	}
	if limit := message.PropertiesBytesMax - growth(text); n > limit {
		return propertiesTooLong(n, limit)
	}
	return nil
}

// growth returns the most bytes that laterProperties can add to text.
func growth(text []byte) int {
	n := 2 + message.PropertyCRCBytes // final separators, and a checksum that may be enabled later
	for name, longest := range laterProperties {
		if value, ok := message.GetProperty(text, name); ok {
			n += max(0, longest-len(value))
		} else {
			n += len(name) + longest + 2
		}
	}
	return n
}

// addElements adds one record per element of the body, using the last message as the template. The
// records are joined, and their properties are stored unchanged but for light queues and delays.
//
// hot: 0 allocs.
func (b *Batch) addElements(req *Request) *wire.Error {
	first := len(b.messages) - 1
	template := b.messages[first]
	it := message.Batch(req.Body)
	var e message.BatchElement
	// Limit the number of messages. A record takes many times the memory of a small element of the
	// body, so the limit on the body's size does not bound the memory.
	limit := min(batchElementsMax, budget.Process().Items())
	n := 0
	for ; it.Next(&e); n++ {
		if n == limit {
			return batchTooMany(limit)
		}
		if err := b.checkElement(req, n, &e); err != nil {
			return err
		}
		m := &b.messages[first]
		if n > 0 {
			m = b.addMessage()
			*m = template
			m.Joined = true
		}
		m.Body = e.Body
		m.BodyCRC = message.BodyCRC(e.Body)
		m.Flag = e.Flag
		m.Properties = b.element.light.withoutOffsets(e.Properties)
		if b.element.isDelayedElement() {
			if err := b.delayElement(m); err != nil {
				return err
			}
		}
	}
	if err := it.Err(); err != nil {
		return unreadableBatch(err)
	}
	b.messages = b.messages[:first+n]
	return nil
}

// delayElement routes a message of a batch send as if it had been sent alone. A client may pack
// messages into a batch without the application's knowledge, as Java does with setAutoBatch.
//
// hot: 0 allocs once the arena has grown.
func (b *Batch) delayElement(m *store.Message) (err *wire.Error) {
	send := &b.send
	ofBatch := send.props
	defer func() { send.props = ofBatch }()
	send.props = b.element
	send.props.half = false // a forwarded message still has TRAN_MSG
	if send.props.isTimer() {
		send.props.due, err = b.s.timerDue(m.Properties)
		if err != nil {
			return err
		}
	}
	m.Properties = b.storedProperties(m.Properties, false)
	if err := b.route(m); err != nil {
		return err
	}
	send.isMixed = true
	if send.props.due > 0 {
		send.timers = append(send.timers, builtTimer{len(b.messages) - 1, send.props.due})
	}
	return checkGrowth(m.Properties, send.props.extraGrowth())
}

// checkElement validates message index of a batch send.
//
// hot: 0 allocs on success.
func (b *Batch) checkElement(req *Request, index int, e *message.BatchElement) *wire.Error {
	props := &b.element
	props.scan(e.Properties)
	if props.exempt {
		b.send.props.exempt = true
	}
	if err := b.checkLightElement(req, index, e.Properties); err != nil {
		return err
	}
	if err := checkGrowth(e.Properties, props.extraGrowth()); err != nil {
		return err
	}
	if props.timed {
		props.dropServedTimes(e.Properties, b.s.store.Now())
	}
	if props.isDelayedElement() && b.send.packs(req.Header) {
		return errDelayedBatch // all messages share one record
	}
	if props.inner {
		return errInnerNum
	}
	return nil
}

func unreadableBatch(err error) *wire.Error {
	return wire.NewError(wire.ResponseMessageIllegal, "the batch cannot be read: "+err.Error())
}

// storedProperties returns the properties to store for a non-batch message, without the suffix, and
// sets the send's uniqKey. Like Apache RocketMQ 5.x, it generates a missing UNIQ_KEY and removes
// droppedProperties. The result aliases text or the arena.
//
// hot: 0 allocs once the arena has grown.
func (b *Batch) storedProperties(text []byte, borrowed bool) []byte {
	p := &b.send.props
	isComplete := !p.rewrite && !p.unterminated && p.uniqKey != nil
	if isComplete && !borrowed {
		return text // they are copied only once, into the log
	}
	start := len(b.arena)
	if p.rewrite {
		drop := droppedProperties[:len(droppedProperties)-1]
		if p.dropPriority {
			drop = droppedProperties[:]
		}
		b.arena = message.AppendPropertiesWithout(b.arena, text, drop...)
	} else {
		b.arena = append(b.arena, text...)
		// Add the missing separator, or the suffix would become a part of the last value.
		if p.unterminated {
			b.arena = append(b.arena, message.PropertySeparator)
		}
	}
	if p.uniqKey == nil {
		p.exempt = true
		b.arena = append(b.arena, message.PropertyUniqKey...)
		b.arena = append(b.arena, message.NameValueSeparator)
		at := len(b.arena)
		b.arena = b.uniqIDs.Append(b.arena, b.s.store.Now())
		p.uniqKey = b.arenaFrom(at)
		b.arena = append(b.arena, message.PropertySeparator)
	} else if at := bytes.Index(b.arena[start:], p.uniqKey); at >= 0 {
		// The id still points into text, which may be gone when the response is written.
		at += start
		p.uniqKey = b.arena[at : at+len(p.uniqKey) : at+len(p.uniqKey)]
	}
	return b.arenaFrom(start)
}

// droppedProperties are removed from what the client sent. A client that forwards a consumed
// message sends them back, although they describe that earlier message. The suffix replaces the
// first three. The priority must be last, because it is removed only if dropPriority is set.
var droppedProperties = [...]string{message.PropertyMsgRegion, message.PropertyTraceSwitch, message.PropertyCluster,
	message.PropertyPopCK, message.PropertyOriginGroup, message.PropertyInnerMultiQueueOffset, message.PropertyPriority}
