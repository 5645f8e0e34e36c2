package broker

import (
	"math"

	"peregrine/broker/tables/offsets"
	"peregrine/internal/message"
	"peregrine/store"
)

// recoverOffsets fits the consumer offsets to the queues of a master.
func (b *Broker) recoverOffsets() error {
	b.lite.ClampOffsets(b.offsets.AsOf()) // which clampOffsets resets
	b.clampOffsets(true)

	// Once new messages have filled a queue up to the old offset, another crash would make that
	// look right. The usual cause of a failure is a full disk, and then there are no new messages.
	if err := b.offsets.Persist(); err != nil {
		b.logger.Error("saving state files failed", "err", err)
	}
	return nil
}

// clampOffsets moves consumer offsets that are past the end of their queue back to it. With
// ASYNC_FLUSH a power cut can lose consumed messages but keep the offset, and the group would then
// skip as many new messages. Dispatch must have caught up. A missing queue ends at 0.
//
// A new master may have polled its offsets from Apache RocketMQ. A queue that begins after that
// may have replaced a deleted one, so its groups begin at 0.
func (b *Broker) clampOffsets(master bool) {
	asOf := b.offsets.AsOf()
	if master {
		defer b.offsets.SetAsOf(offsets.Current)
	} else if asOf != offsets.Current {
		b.offsets.SetAsOf(min(asOf, b.store.Wrote()))
	}
	pairs, _ := b.offsets.Pairs(math.MaxInt)
	for _, p := range pairs {
		if b.topics.Find(p.Topic) == nil {
			continue // the topic gets no messages, and new offsets if it is created again
		}
		if !master && message.IsLightName(p.Topic) {
			continue // its end is not known until the log is confirmed
		}
		p.Each(func(id message.QueueID, offset message.QueueOffset) {
			end := message.QueueOffset(0)
			if q := b.store.LookupQueue([]byte(p.Topic), id); q != nil {
				mayRewind := master && offset > 0 && p.Group != offsets.TransactionGroup
				if mayRewind && b.beginsAfter(q, asOf) {
					b.offsets.Rewind(p.Group, p.Topic, id, 0)
					return
				}
				end = q.Next() // above Max while records wait for replicas
			}
			if offset <= end {
				return
			}
			b.offsets.Rewind(p.Group, p.Topic, id, end)
			b.logger.Warn("consumer offset is past the end of the queue; moving it back", "group", p.Group, "topic", p.Topic,
				"queue", int32(id), "offset", int64(offset), "end", int64(end))
		})
	}
}

// beginsAfter reports whether the record at offset 0 of a queue is at or after phy.
func (b *Broker) beginsAfter(q *store.Queue, phy message.PhyOffset) bool {
	if phy >= b.store.Wrote() || q.Min() > 0 || q.Max() == 0 {
		return false
	}
	if b.cfg.EnableLmq && message.IsLightName(q.Topic()) { // there are too many to read each
		return b.light.Oldest(q.Topic()) >= phy
	}
	u, err := q.LogUnitAt(0)
	return err == nil && u.Phy >= phy
}
