package produce

import (
	"slices"

	"peregrine/broker/delay"
	"peregrine/broker/topics"
	"peregrine/broker/transaction"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

var (
	halfTopic = []byte(topics.HalfTopic)
	nameDelay = []byte(message.PropertyDelay)
	noDelay   = []byte("-1")
)

// route rewrites a message that is not stored as it was addressed: a half message, a dead letter, a
// delayed message or a timer message.
//
// hot: 0 allocs once the arena has grown.
func (b *Batch) route(m *store.Message) *wire.Error {
	if !b.props.half && !b.deadLetter && b.props.level <= 0 && b.props.due == 0 {
		return nil
	}
	b.rewritten.Parse(m.Properties)
	b.rewritten.Add(m.PropertiesSuffix)
	m.PropertiesSuffix = nil
	switch {
	case b.props.half:
		topic := b.s.topics.Lookup(halfTopic)
		if topic == nil {
			return topics.NotExist(topics.HalfTopic)
		}
		// These mark the broker's copies. A client that forwards a consumed message sends them too.
		b.rewritten.Delete(message.PropertyTransactionCheckTimes)
		b.rewritten.Delete(message.PropertyTranPreparedQueueOffset)
		b.arena, m.Properties = transaction.AppendHalfProperties(b.arena, &b.rewritten, m.Topic, m.QueueID)
		m.Queue = topic.Queue(0).Sequence()
		m.Topic = topic.NameBytes()
		m.QueueID = 0
		m.SysFlag &^= message.SysFlagTransactionMask
	case b.deadLetter:
		// add has chosen the topic, because the remaining checks apply to it. Apache RocketMQ sets
		// DELAY to -1 so that no later step delays the message.
		b.rewritten.Set(nameDelay, noDelay)
		start := len(b.arena)
		b.arena = b.rewritten.AppendTo(b.arena)
		m.Properties = slices.Clip(b.arena[start:])
	case b.props.due > 0:
		b.routeTimer(m)
	default:
		b.arena = delay.Divert(b.s.engine.DelayLevels(), &m.Record, b.props.level, &b.rewritten, b.arena)
		m.Queue = b.s.queueOf(m).Sequence()
	}
	if int64(m.Size()+b.props.extraGrowth()+growthBytesMax+topics.RetryNameBytesMax+message.BlankBytes) > b.s.store.SegmentBytes() {
		return StoreError(store.ErrTooLarge) // a later copy might not fit into a log file
	}
	return nil
}

// queueOf returns the queue of a record, creating it if needed. As in Apache's store, the topic
// need not be configured.
func (s *Service) queueOf(m *store.Message) *store.Queue {
	if q := s.store.LookupQueue(m.Topic, m.QueueID); q != nil && !q.Gone() {
		return q
	}
	return s.store.Queue(string(m.Topic), m.QueueID)
}
