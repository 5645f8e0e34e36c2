package delay

import (
	"errors"
	"time"

	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// PendingEnds returns the offset after the last message of each level that has one to deliver, by
// queue id. It includes the messages that are stored but not dispatched yet.
func (s *Service) PendingEnds() map[message.QueueID]message.QueueOffset {
	ends := map[message.QueueID]message.QueueOffset{}
	for b := range s.backlogs {
		if end := b.Queue.Next(); end > b.From {
			ends[b.Queue.ID()] = end
		}
	}
	return ends
}

// CountFor counts the messages that will be delivered to a topic. It reads every waiting record.
// isPartial is set if the deadline has passed, or if some are only in the tier.
func (s *Service) CountFor(topic string, deadline time.Time) (n int64, isPartial bool) {
	isPartial = s.eachWaiting(deadline, func(target []byte, _ *message.View) bool {
		if string(target) == topic {
			n++
		}
		return true
	})
	return n, isPartial
}

// List returns the next count messages of each level whose topics match, one level after the other.
// Unless it is empty, key is their id or one of their keys.
func (s *Service) List(count int, key string, match func(topic []byte) bool, deadline time.Time) wire.PendingList {
	list, listed := wire.PendingList{Key: key}, map[message.QueueID]int{}
	isPartial := s.eachWaiting(deadline, func(topic []byte, v *message.View) bool {
		if !match(topic) || !list.Wants(v.Properties) {
			return true
		}
		id, _ := message.GetProperty(v.Properties, message.PropertyUniqKey)
		room := count - listed[v.QueueID]
		if !list.Add(len(list.Messages)+room, topic, id, nil, int64(s.opts.Levels.TagsCode(v))) {
			return false
		}
		list.Messages[len(list.Messages)-1].Level = int32(v.QueueID) + 1
		list.Messages[len(list.Messages)-1].Stored = int64(v.StoreTimestamp)
		listed[v.QueueID]++
		return true
	})
	list.More = list.More || isPartial
	return list
}

// EachPending visits the messages that will be delivered to a topic. It is for a store from a
// backup, in which the service has not started, and so first reads the rest of the log.
func (s *Service) EachPending(topic string, visit func(*message.View) error) error {
	err := s.follower.CatchUp()
	never := time.Now().AddDate(1, 0, 0)
	isPartial := s.eachWaiting(never, func(target []byte, v *message.View) bool {
		if err == nil && string(target) == topic {
			err = visit(v)
		}
		return err == nil
	})
	if err == nil && isPartial {
		return errors.New("the queues of the delayed messages cannot be read")
	}
	return err
}

// eachWaiting visits the messages that will be delivered, each with its real topic. If visit
// returns false, it goes on with the next level. isPartial is as in CountFor.
func (s *Service) eachWaiting(deadline time.Time, visit func(topic []byte, v *message.View) (more bool)) (isPartial bool) {
	var units [unitsPerRead]store.Unit
	var record []byte
	var v message.View
	for b := range s.backlogs {
		q := b.Queue
		next := max(b.From, q.First())
		if q.Tier() != nil && next < q.Min() {
			isPartial = true
			next = q.Min()
		}
		c := q.Cursor(next, q.Max(), units[:], store.Blocking)
		for more := true; more && c.Next(); {
			if time.Now().After(deadline) {
				return true
			}
			var err error
			if record, err = q.ReadRecord(record[:0], c.Offset(), *c.Unit(), &v); err != nil {
				continue
			}
			topic, _ := message.GetProperty(v.Properties, message.PropertyRealTopic)
			if !s.opts.Store.TopicDeletedAfter(string(topic), v.PhyOffset) && !s.opts.IsSkipped(topic, v.QueueID, v.QueueOffset) {
				more = visit(topic, &v)
			}
		}
		isPartial = isPartial || c.Err() != nil
	}
	return isPartial
}
