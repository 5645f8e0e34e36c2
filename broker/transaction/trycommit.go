package transaction

import (
	"cmp"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Scratch holds the buffers of TryCommit, for one event loop. The zero value is ready for use.
type Scratch struct {
	views  store.Views
	viewed store.Viewed
	half   half
	batch  [1]store.Message
}

// TryCommit is End for an event loop, which must dispatch afterwards. It handles only the usual
// case: a valid commit of an open transaction whose half message is in memory, for a topic that
// mayPublish accepts. Otherwise, or if it would have to wait, it returns false without any effect,
// and the caller leaves the request to End. It does not retain h.
//
// hot: 0 allocs, apart from the growth of the ledger and of the buffers.
func (s *Service) TryCommit(h *wire.EndTransactionRequestHeader, mayPublish func(topic []byte) bool, w *Scratch) bool {
	defer w.views.Release()
	if h.CommitOrRollback != message.SysFlagTransactionCommit || s.recovering.Load() || !s.readHotHalf(h, w) {
		return false
	}
	m := &w.half
	topic, queue, ok := m.destination()
	isDeliverable := ok && int32(queue) < s.o.ReadQueues(topic) && mayPublish(topic)
	// With its own immunity, validateEnd may have to block, which an event loop must not do.
	hasOwnImmunity := m.props.Get(message.PropertyCheckImmunitySeconds) != nil
	if !isDeliverable || hasOwnImmunity {
		return false
	}
	if _, isValid := s.validateEnd(m, h, true); !isValid {
		return false
	}
	id := m.identity()

	// The locks are those of decide. Their holders may be waiting for the disk.
	release, ok := s.o.Store.TryHoldDeletions()
	if !ok {
		return false
	}
	defer release()
	if !s.ledger.mu.TryLock() {
		return false
	}
	defer s.ledger.mu.Unlock()

	_, isOpen := s.ledger.current(id, m.QueueOffset)
	// For a transaction that was once discarded, settle would wait for a sync of the log.
	_, wasDiscarded := s.ledger.discarded.get(id)
	if !isOpen || wasDiscarded {
		return false
	}
	appendFromLoop := func(record message.Record) *wire.Error {
		w.batch[0] = store.Message{Record: record, Purpose: account.Prepaid, Settles: true}
		_, err := s.o.Log.AppendFromLoop(w.batch[:])
		return wire.ErrorOf(cmp.Or(err, w.batch[0].Err))
	}
	return s.decideLocked(m, id, true, false, appendFromLoop).Code == wire.ResponseSuccess
}

// readHotHalf reads the half message at both offsets of h, if its unit and record are in memory.
func (s *Service) readHotHalf(h *wire.EndTransactionRequestHeader, w *Scratch) bool {
	halves := s.o.Store.LookupQueue(halfTopic, 0)
	if halves == nil {
		return false
	}
	offset := message.QueueOffset(h.TranStateTableOffset)
	var units [1]store.Unit
	n, _ := halves.Units(units[:], offset)
	if n == 0 || units[0].Hidden() || int64(units[0].Phy) != h.CommitLogOffset {
		return false
	}
	if w.views.Message(halves, offset, units[0], &w.viewed) != nil || w.viewed.Load() != nil {
		return false
	}
	w.half.View = w.viewed.View
	w.half.props.Parse(w.half.Properties)
	return true
}
