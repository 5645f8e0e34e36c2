package transaction

import (
	"errors"
	"math/bits"

	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// List returns the first count open transactions of the topics that match, in the order of their
// newest half messages. Unlike EachOpen, it holds up no decision while it reads. The error is a
// *store.PendingError if it needs the tier. Unless it is empty, key is their id or a key of theirs.
func (s *Service) List(count int, key string, match func(topic []byte) bool) (wire.PendingList, error) {
	return s.search(wire.PendingList{Key: key}, count, match)
}

// Find is List for the newest half message of the open transaction of a topic that has an id; see
// wire.PendingList.ByID.
func (s *Service) Find(topic, id string) (wire.PendingList, error) {
	return s.search(wire.PendingList{Key: id, ByID: true}, 1, func(name []byte) bool { return string(name) == topic })
}

// search returns list, which is empty, with the transactions that it wants.
func (s *Service) search(list wire.PendingList, count int, match func(topic []byte) bool) (wire.PendingList, error) {
	if s.recovering.Load() {
		return list, errors.New(remarkRecovering)
	}
	halves := s.o.Store.LookupQueue(halfTopic, 0)
	if halves == nil {
		return list, nil
	}
	var offsets []message.QueueOffset
	offsets, list.More = s.openOffsets(halves)
	var h half
	var buf []byte
	read := 0
	for _, offset := range offsets {
		if read > listedBytesMax {
			list.More = true
			break
		}
		unit, err := halves.UnitAt(offset)
		if err == nil && !unit.Hidden() {
			buf, err = halves.ReadRecord(buf[:0], offset, unit, &h.View)
		}
		if err != nil && !isLost(err) {
			return list, err
		}
		if err != nil || unit.Hidden() {
			continue
		}
		read += len(buf)
		h.props.Parse(h.Properties)
		topic := h.props.Get(message.PropertyRealTopic)
		if !match(topic) || !list.Wants(h.Properties) || s.topicDeleted(&h) || !s.isOpen(&h) {
			continue
		}
		if list.ByID {
			list.Record = buf
			break
		}
		id := h.props.Get(message.PropertyUniqKey)
		if !list.Add(count, topic, id, h.props.Get(message.PropertyProducerGroup), int64(h.BornTimestamp)) {
			break
		}
	}
	return list, nil
}

func (s *Service) isOpen(h *half) bool {
	id := h.identity()
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	return s.ledger.isCurrent(id, h.QueueOffset)
}

// openOffsets returns the first half messages that are not closed, and whether there may be others.
func (s *Service) openOffsets(halves *store.Queue) (offsets []message.QueueOffset, more bool) {
	first, end := halves.First(), halves.Max()
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	offset := max(first, s.ledger.floor)
	for steps := 0; offset < end && steps < listedStepsMax; steps++ {
		open := ^s.ledger.closed[offset/64] >> (offset % 64)
		if open&1 == 0 {
			offset += min(message.QueueOffset(bits.TrailingZeros64(open)), 64-offset%64)
			continue
		}
		offsets = append(offsets, offset)
		offset++
	}
	return offsets, offset < end
}
