package transaction

import (
	"peregrine/internal/message"
	"peregrine/store"
)

// Recover rebuilds the ledger from the log. Call it after dispatch has caught up and before the
// first request.
func (s *Service) Recover() {
	halves := s.store.LookupQueue(halfTopic, 0)
	if halves == nil {
		return
	}
	r := &round{Service: s, halves: halves, begin: s.progressOf(halfTopic, halves)}
	r.readOps()
	l := s.ledger
	l.mu.Lock()
	defer l.mu.Unlock()
	l.passed(r.begin)
	if q := s.store.LookupQueue(discardTopic, 0); q != nil {
		eachRecord(q, q.Max()-recentMax, func(h *half) { l.discarded.put(h.identity(), false) })
	}
	if q := s.store.LookupQueue(opTopic, decidedQueue); q != nil {
		// A discard must not be remembered without its decision, so all decisions are read.
		eachRecord(q, 0, func(h *half) {
			if len(h.Body) == len(identity{}) {
				l.discarded.put(identity(h.Body), true)
			}
		})
	}
	oldestOpen := map[*store.Queue]message.PhyOffset{} // by real queue
	eachRecord(halves, r.begin, func(h *half) {
		if _, checked := h.checkTimes(); checked || h.props.Get(message.PropertyTranPreparedQueueOffset) != nil {
			l.copied(h.identity(), h.QueueOffset)
		}
		if decided, _ := l.discarded.get(h.identity()); decided {
			l.close(h.QueueOffset) // its op message may be lost
		}
		if topic, id, ok := h.destination(); ok && !l.isClosed(h.QueueOffset) {
			q := s.store.LookupQueue(topic, id)
			if _, seen := oldestOpen[q]; q != nil && !seen {
				oldestOpen[q] = h.PhyOffset
			}
		}
	})
	for q, phy := range oldestOpen {
		s.recoverCommits(q, phy)
	}
}

// Open describes an undecided transaction.
type Open struct {
	Topic, Group, ID string // real topic, producer group and transaction id
	// The offsets of its half message or of a copy, as END_TRANSACTION needs them.
	PhyOffset   message.PhyOffset
	QueueOffset message.QueueOffset
}

// EachOpen calls visit for the undecided transactions, oldest first. Call it after Recover. No
// transaction can end while it runs.
func (s *Service) EachOpen(visit func(Open)) {
	halves := s.store.LookupQueue(halfTopic, 0)
	if halves == nil {
		return
	}
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	eachRecord(halves, s.ledger.floor, func(h *half) {
		if !s.ledger.isClosed(h.QueueOffset) {
			text := func(name string) string { return string(h.props.Get(name)) }
			visit(Open{text(message.PropertyRealTopic), text(message.PropertyProducerGroup), text(message.PropertyUniqKey),
				h.PhyOffset, h.QueueOffset})
		}
	})
}

// recoverCommits ends the transactions whose message is in q after phy, but whose op message was
// lost in a crash. The caller holds ledger.mu.
func (s *Service) recoverCommits(q *store.Queue, phy message.PhyOffset) {
	from, err := q.Search(q.Min(), q.Max(), phy)
	if err != nil {
		s.logger.Warn("searching for committed messages failed; they may be delivered twice", "topic", q.Topic(), "err", err)
		return
	}
	var h half
	var buf []byte
	eachRecord(q, from, func(m *half) {
		if m.SysFlag&message.SysFlagTransactionMask != message.SysFlagTransactionCommit {
			return
		}
		if buf, err = s.store.ReadRecord(buf[:0], m.PreparedTransactionOffset, &h.View); err != nil ||
			string(h.Topic) != string(halfTopic) || h.BornTimestamp != m.BornTimestamp || h.BodyCRC != m.BodyCRC {
			return
		}
		h.props.Parse(h.Properties)
		id := h.identity()
		if newest, open := s.ledger.current(id, h.QueueOffset); open {
			s.settle(id, h.QueueOffset, newest, true)
		}
	})
}

// eachRecord calls visit for the readable records of q, starting at from. The argument is reused.
func eachRecord(q *store.Queue, from message.QueueOffset, visit func(*half)) {
	units := units{queue: q}
	var h half
	var buf []byte
	for at, end := max(from, q.Min()), q.Max(); at < end; at++ {
		u, err := units.at(at, end)
		if err != nil || u.Hidden() {
			continue
		}
		if buf, err = q.ReadRecord(buf[:0], at, u, &h.View); err == nil {
			h.props.Parse(h.Properties)
			visit(&h)
		}
	}
}
