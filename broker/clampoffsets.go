package broker

import (
	"math"

	"peregrine/internal/message"
)

// clampOffsets moves consumer offsets that are past the end of their queue back to it. With
// ASYNC_FLUSH a power cut can lose consumed messages but keep the offset, and the group would then
// skip as many new messages. Dispatch must have caught up. A missing queue ends at 0.
func (b *Broker) clampOffsets() {
	pairs, _ := b.offsets.Pairs(math.MaxInt)
	for _, p := range pairs {
		if b.topics.Find(p.Topic) == nil {
			continue // the topic gets no messages, and new offsets if it is created again
		}
		p.Each(func(id message.QueueID, offset message.QueueOffset) {
			end := message.QueueOffset(0)
			if q := b.store.LookupQueue([]byte(p.Topic), id); q != nil {
				end = q.Next() // above Max while records wait for replicas
			}
			if offset <= end {
				return
			}
			b.offsets.Set(p.Group, p.Topic, id, end)
			b.logger.Warn("consumer offset is past the end of the queue; moving it back", "group", p.Group, "topic", p.Topic,
				"queue", int32(id), "offset", int64(offset), "end", int64(end))
		})
	}
}
