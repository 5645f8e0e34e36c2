package broker

import (
	"math"

	"peregrine/broker/tables/offsets"
	"peregrine/internal/message"
	"peregrine/store"
)

// recoverOffsets fits the consumer offsets to the queues of a master.
func (b *Broker) recoverOffsets() error {
	// Lite topics come first, because clampOffsets resets the value of AsOf.
	b.lite.ClampOffsets(b.offsets.AsOf())
	b.clampOffsets(true)
	b.fetch.NoteForks()

	// Save the lowered offsets now. Otherwise a crash could bring back an offset that was too high,
	// and once new messages have filled the queue up to it, that offset would look valid. A failure
	// does not stop the start: the usual cause is a full disk, and then there are no new messages.
	if err := b.offsets.Persist(); err != nil {
		b.logger.Error("saving state files failed", "err", err)
	}
	return nil
}

// clampOffsets moves consumer offsets that are past the end of their queue back to it. With
// ASYNC_FLUSH a power cut can lose consumed messages but keep the offset, and the group would then
// skip as many new messages. Dispatch must have caught up. A missing queue ends at 0.
//
// A new master may have polled its offsets from Apache RocketMQ, at a time when the log ended at
// offsets.AsOf. A queue whose first record is after that position may have replaced a deleted
// queue, to which the polled offsets belong. So its groups begin at 0.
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
		if p.Group == offsets.RestoreGroup {
			continue // its values are no offsets
		}
		if !master && message.IsLightName(p.Topic) {
			// On a slave, the end of a light queue is not known until the log is confirmed.
			continue
		}
		p.Each(func(id message.QueueID, offset message.QueueOffset) {
			end := message.QueueOffset(0)
			if q := b.store.LookupQueue([]byte(p.Topic), offsets.QueueOf(p.Group, id)); q != nil {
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
			if p.Group == offsets.MarksGroup {
				// The marked dead letter is lost. Any other value would mark another letter.
				b.offsets.Rewind(p.Group, p.Topic, id, 0)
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
	// There can be too many light queues to read the first unit of each.
	if b.cfg.EnableLmq && message.IsLightName(q.Topic()) {
		return b.light.Oldest(q.Topic()) >= phy
	}
	u, err := q.LogUnitAt(0)
	return err == nil && u.Phy >= phy
}
