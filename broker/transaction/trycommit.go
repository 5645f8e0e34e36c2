package transaction

import (
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// TryCommit is End for an event loop, which must dispatch afterwards. It handles only the usual
// case: a valid commit of an open transaction whose half message is in memory, for a topic that
// mayPublish accepts. Otherwise, or if it would have to wait, it returns false without any effect,
// and the caller leaves the request to End.
func (s *Service) TryCommit(h *wire.EndTransactionRequestHeader, mayPublish func(topic []byte) bool) bool {
	var m half
	if h.CommitOrRollback != message.SysFlagTransactionCommit || s.recovering.Load() || !s.readHotHalf(h, &m) {
		return false
	}
	topic, queue, ok := m.destination()
	isDeliverable := ok && int32(queue) < s.readQueues(topic) && mayPublish(topic)
	isMeant := isNamedBy(&m.View, h) && string(m.props.Get(message.PropertyProducerGroup)) == h.ProducerGroup
	mayBeTooLate := m.props.Get(message.PropertyCheckImmunitySeconds) != nil // endsTooLate may read the disk
	if !isDeliverable || !isMeant || mayBeTooLate {
		return false
	}
	id := m.identity()

	// The locks are those of decide. Their holders may be waiting for the disk.
	release, ok := s.store.TryHoldDeletions()
	if !ok {
		return false
	}
	defer release()
	if !s.ledger.mu.TryLock() {
		return false
	}
	defer s.ledger.mu.Unlock()

	newest, isOpen := s.ledger.current(id, m.QueueOffset)
	_, wasDiscarded := s.ledger.discarded.get(id) // settle would sync the log
	if !isOpen || wasDiscarded || s.topicDeleted(&m) {
		return false
	}
	record, _ := m.committed() // the destination is valid
	batch := []store.Message{{Record: record, Purpose: account.Prepaid, Settles: true}}
	before := s.store.Wrote()
	if _, err := s.log.AppendFromLoop(batch); err != nil || batch[0].Err != nil {
		return false
	}
	s.addOp(s.settle(id, m.QueueOffset, newest, true)...)
	s.pending.noteCommit(before)
	s.countEnd(&m, topic, true)
	return true
}

// readHotHalf reads the half message at both offsets of h, if its unit and record are in memory.
func (s *Service) readHotHalf(h *wire.EndTransactionRequestHeader, m *half) bool {
	halves := s.store.LookupQueue(halfTopic, 0)
	if halves == nil {
		return false
	}
	offset := message.QueueOffset(h.TranStateTableOffset)
	var units [1]store.Unit
	n, _ := halves.Units(units[:], offset)
	if n == 0 || units[0].Hidden() || int64(units[0].Phy) != h.CommitLogOffset {
		return false
	}
	if _, err := halves.ReadHotRecord(nil, offset, units[0], &m.View, new(store.Residency)); err != nil {
		return false
	}
	m.props.Parse(m.Properties)
	return true
}
