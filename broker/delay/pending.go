package delay

import (
	"time"

	"peregrine/internal/message"
	"peregrine/store"
)

// PendingEnds returns the offset after the last message of each level that has one to deliver, by
// queue id. It includes the messages that are stored but not dispatched yet.
func (s *Service) PendingEnds() map[message.QueueID]message.QueueOffset {
	ends := map[message.QueueID]message.QueueOffset{}
	for _, l := range s.usedLevels() {
		q := s.opts.Store.LookupQueue(scheduleTopic, l.id)
		if q != nil && q.Next() > message.QueueOffset(l.published.Load()) {
			ends[l.id] = q.Next()
		}
	}
	return ends
}

// CountFor counts the messages that will be delivered to a topic. It reads every waiting record.
// isPartial is set if the deadline has passed, or if some are only in the tier.
func (s *Service) CountFor(topic string, deadline time.Time) (n int64, isPartial bool) {
	var units [unitsPerRead]store.Unit
	var record []byte
	for _, l := range s.usedLevels() {
		q := s.opts.Store.LookupQueue(scheduleTopic, l.id)
		if q == nil {
			continue
		}
		next := max(message.QueueOffset(l.published.Load()), q.First())
		isPartial = isPartial || next < q.Min()
		c := q.Cursor(max(next, q.Min()), q.Max(), units[:], store.Blocking)
		for c.Next() {
			if time.Now().After(deadline) {
				return n, true
			}
			var v message.View
			var err error
			record, err = q.ReadRecord(record[:0], c.Offset(), *c.Unit(), &v)
			if err == nil && s.willReach(topic, &v) {
				n++
			}
		}
		isPartial = isPartial || c.Err() != nil
	}
	return n, isPartial
}

func (s *Service) willReach(topic string, v *message.View) bool {
	target, _ := message.GetProperty(v.Properties, message.PropertyRealTopic)
	return string(target) == topic && !s.opts.Store.TopicDeletedAfter(topic, v.PhyOffset) && !s.isSkipped(target, v.QueueID, v.QueueOffset)
}

func (s *Service) isSkipped(topic []byte, level message.QueueID, offset message.QueueOffset) bool {
	return s.opts.IsSkipped != nil && s.opts.IsSkipped(topic, level, offset)
}
