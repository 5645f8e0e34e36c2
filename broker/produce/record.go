package produce

import (
	"bytes"

	"peregrine/broker/topics"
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
	m.Body, m.BodyCRC = req.Body, message.BodyCRC(req.Body)
	m.Flag, m.ReconsumeTimes = h.Flag, h.ReconsumeTimes
	m.Properties, m.PropertiesSuffix = b.storedProperties(h.Properties, req.PropertiesBorrowed), b.s.settings.Load().propertiesSuffix
	if err := b.route(m); err != nil {
		return err
	}
	return checkGrowth(m.Properties, len(m.PropertiesSuffix)+b.props.extraGrowth())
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

// checkGrowth rejects properties that leave no space for a suffix and laterProperties.
//
// hot: 0 allocs on success.
func checkGrowth(text []byte, suffixBytes int) *wire.Error {
	n := len(text) + suffixBytes
	if n <= message.PropertiesBytesMax-growthBytesMax {
		return nil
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
// records are joined, and their properties are stored unchanged but for light queues.
//
// hot: 0 allocs.
func (b *Batch) addElements(req *Request) *wire.Error {
	first := len(b.messages) - 1
	it := message.Batch(req.Body)
	var e message.BatchElement
	n, limit := 0, min(batchElementsMax, budget.Process().Items())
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
			*m = b.messages[first]
			m.Joined = true
		}
		m.Body = e.Body
		m.BodyCRC = message.BodyCRC(e.Body)
		m.Flag = e.Flag
		m.Properties = e.Properties
		if b.element.lightOffsets {
			m.Properties = message.AppendPropertiesWithout(nil, e.Properties, message.PropertyInnerMultiQueueOffset)
		}
	}
	if err := it.Err(); err != nil {
		return unreadableBatch(err)
	}
	b.messages = b.messages[:first+n]
	return nil
}

// checkElement validates message index of a batch send.
//
// hot: 0 allocs on success.
func (b *Batch) checkElement(req *Request, index int, e *message.BatchElement) *wire.Error {
	if b.element.scan(e.Properties); b.element.light {
		if err := b.checkLight(req, index, e.Properties, &b.element); err != nil {
			return err
		}
	}
	if err := checkGrowth(e.Properties, b.element.lightBytes); err != nil {
		return err
	}
	switch err := b.s.checkProperties(&b.element); {
	case err != nil:
		return err
	case b.element.level > 0 || b.element.isTimer():
		return errDelayedBatch
	case b.element.half:
		return errBadHalf
	}
	return nil
}

func unreadableBatch(err error) *wire.Error {
	return wire.NewError(wire.ResponseMessageIllegal, "the batch cannot be read: "+err.Error())
}

// storedProperties returns the properties to store for a non-batch message, without the suffix, and
// sets b.props.uniqKey. Like Apache RocketMQ 5.x, it generates a missing UNIQ_KEY and removes
// droppedProperties. The result aliases text or the arena.
//
// hot: 0 allocs once the arena has grown.
func (b *Batch) storedProperties(text []byte, borrowed bool) []byte {
	p := &b.props
	if !p.rewrite && !p.unterminated && p.uniqKey != nil && !borrowed {
		return text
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
		if p.unterminated {
			b.arena = append(b.arena, message.PropertySeparator)
		}
	}
	if p.uniqKey == nil {
		b.arena = append(b.arena, message.PropertyUniqKey...)
		b.arena = append(b.arena, message.NameValueSeparator)
		at := len(b.arena)
		b.arena = b.uniqIDs.Append(b.arena, now())
		p.uniqKey = b.arena[at:len(b.arena):len(b.arena)]
		b.arena = append(b.arena, message.PropertySeparator)
	} else if at := bytes.Index(b.arena[start:], p.uniqKey); at >= 0 {
		at += start
		p.uniqKey = b.arena[at : at+len(p.uniqKey) : at+len(p.uniqKey)]
	}
	return b.arena[start:len(b.arena):len(b.arena)]
}

// droppedProperties are removed from what the client sent; the suffix replaces the first three. The
// priority must be last, because it is removed only if dropPriority is set.
var droppedProperties = [...]string{message.PropertyMsgRegion, message.PropertyTraceSwitch, message.PropertyCluster,
	message.PropertyPopCK, message.PropertyOriginGroup, message.PropertyInnerMultiQueueOffset, message.PropertyPriority}
