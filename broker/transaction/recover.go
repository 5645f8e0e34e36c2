package transaction

import (
	"context"
	"errors"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// Recover rebuilds the ledger from the log. Call it after dispatch has caught up and before the
// first request.
//
// If an open transaction may be in the tier, it leaves that to the checker, because a broker must
// start while its tier is down. No transaction can end until then; see Fetch.
func (s *Service) Recover() {
	halves := s.o.Store.LookupQueue(halfTopic, 0)
	if halves == nil {
		return
	}
	if (s.progressOf(halfTopic, halves) < s.firstInLog(halves) && halves.Tier() != nil) || s.rebuild(halves) != nil {
		s.ledger.incomplete = true
		s.recovering.Store(true)
	}
}

// finishRecovery does what Recover has left, and reports whether it did so before Stop.
func (s *Service) finishRecovery(ctx context.Context) bool {
	backoff := loop.Backoff{Min: retryPause, Max: tierPauseMax}
	for s.recovering.Load() {
		err := s.rebuild(s.o.Store.Queue(string(halfTopic), 0))
		if ctx.Err() != nil {
			return false
		}
		if err == nil {
			s.o.Recovered()
			s.recovering.Store(false)
			break
		}
		s.o.Logger.Warn("transactions cannot end until their half messages are read from the tier; will retry", "err", err)
		loop.Sleep(ctx, backoff.Next())
	}
	return true
}

// rebuild fills the ledger. It fails only if the tier does, and can then be repeated.
func (s *Service) rebuild(halves *store.Queue) error {
	// Everything before the saved progress is closed, and so is what an op message names. readOps
	// takes the ledger's lock itself.
	r := &round{Service: s, halves: halves, begin: s.progressOf(halfTopic, halves)}
	if err := r.readOps(true); err != nil {
		return err
	}
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	s.ledger.passed(r.begin, r.begin)

	s.recoverDiscards()
	open, err := s.recoverCopies(halves, r.begin)
	if err != nil {
		return err
	}

	// What still looks open may have been committed, because the op entries of commits are written
	// in batches. A second commit would deliver the message twice.
	for q, phy := range open.oldest {
		s.recoverCommits(q, phy, open)
	}

	// A crash can also come between a copy and the op entry or the progress that closes its source.
	for _, h := range open.at {
		if !s.ledger.isClosed(h.offset) && !s.ledger.isCurrent(h.id, h.offset) {
			s.ledger.close(h.offset)
			s.addOp(h.offset)
		}
	}
	s.ledger.incomplete = false
	return nil
}

// openHalves are the half messages that have no op entry.
type openHalves struct {
	oldest map[*store.Queue]message.PhyOffset // by real queue
	at     map[message.PhyOffset]openHalf
}

type openHalf struct {
	id     identity
	offset message.QueueOffset
}

// recoverDiscards fills ledger.discarded. The caller holds ledger.mu.
func (s *Service) recoverDiscards() {
	l := s.ledger
	if q := s.o.Store.LookupQueue(discardTopic, 0); q != nil {
		_ = s.eachRecord(q, q.Max()-discardsMax, func(h *half) {
			id := h.identity()
			l.discarded.put(id, false)
			l.discarded.keepAsking(id, h, h.PreparedTransactionOffset)
		})
	}

	// Read all the decisions of discarded transactions: if a discard were remembered without its
	// decision, the transaction could be decided again. Read them after the discards, whose entries
	// they overwrite. The decisions that are only in the tier are not needed, since the tier keeps
	// no discards.
	if q := s.o.Store.LookupQueue(opTopic, decidedQueue); q != nil {
		_ = s.eachRecord(q, s.firstInLog(q), func(h *half) {
			if len(h.Body) == len(identity{}) {
				l.discarded.put(identity(h.Body), true)
			}
		})
	}
}

// recoverCopies fills ledger.newest from the half messages at or after begin, and returns the
// open ones. The caller holds ledger.mu.
func (s *Service) recoverCopies(halves *store.Queue, begin message.QueueOffset) (*openHalves, error) {
	l := s.ledger
	open := &openHalves{oldest: map[*store.Queue]message.PhyOffset{}, at: map[message.PhyOffset]openHalf{}}
	err := s.eachRecord(halves, begin, func(h *half) {
		// Every copy has one of these properties. A first half message needs no entry, since a
		// decision names it by its own offset.
		if _, checked := h.checkTimes(); checked || h.props.Get(message.PropertyTranPreparedQueueOffset) != nil {
			l.copied(h.identity(), h.QueueOffset)
		}

		// The decision of a discarded transaction is written at once, but the op entry for its
		// reopened half message may be lost.
		if decided, _ := l.discarded.get(h.identity()); decided {
			l.close(h.QueueOffset)
		}

		if topic, id, ok := h.destination(); ok && !l.isClosed(h.QueueOffset) {
			q := s.o.Store.LookupQueue(topic, id)
			if _, seen := open.oldest[q]; q != nil && !seen {
				open.oldest[q] = h.PhyOffset
			}
			open.at[h.PhyOffset] = openHalf{h.identity(), h.QueueOffset}
			l.accounts.recovered(h.QueueOffset, int(h.Size))
		}
	})
	return open, err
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
	halves := s.o.Store.LookupQueue(halfTopic, 0)
	if halves == nil {
		return
	}
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	if s.ledger.incomplete {
		// The ledger is still being rebuilt from the tier. Options.Recovered is called when that is
		// done, and the caller can then try again.
		return
	}
	// If the tier fails, the remaining transactions become known with their next check.
	_ = s.eachRecord(halves, s.ledger.floor, func(h *half) {
		if !s.ledger.isClosed(h.QueueOffset) {
			text := func(name string) string { return string(h.props.Get(name)) }
			visit(Open{text(message.PropertyRealTopic), text(message.PropertyProducerGroup), text(message.PropertyUniqKey),
				h.PhyOffset, h.QueueOffset})
		}
	})
}

// recoverCommits ends the transactions whose message is in q after phy, but whose op message was
// lost in a crash. The caller holds ledger.mu.
func (s *Service) recoverCommits(q *store.Queue, phy message.PhyOffset, open *openHalves) {
	// A commit comes after its half message in the log, so the earlier part of q need not be read.
	from, err := q.Search(q.Min(), q.Max(), phy)
	if err != nil {
		s.o.Logger.Warn("searching for committed messages failed; they may be delivered twice", "topic", q.Topic(), "err", err)
		return
	}

	// The records come from the log itself. What consumers read of q may lack a commit that a later
	// message with its key has superseded.
	var m half
	var buf []byte
	for u := range q.LogUnits(from) {
		buf, err = s.o.Store.ReadRecord(buf[:0], u.Phy, &m.View)
		if err != nil || m.SysFlag&message.SysFlagTransactionMask != message.SysFlagTransactionCommit {
			continue
		}

		// The commit names its half message by log offset. If that is not among the open ones, it
		// may be an older copy, which retention may have deleted since; the identity then leads to
		// the newest. With -1, only a copy can count as open.
		m.props.Parse(m.Properties)
		m.props.SetDestination(m.Topic, m.QueueID, nil)
		id := m.identity()
		named := message.QueueOffset(-1)
		if h, ok := open.at[m.PreparedTransactionOffset]; ok && h.id == id {
			named = h.offset
		}

		newest, isOpen := s.ledger.current(id, named)
		if !isOpen {
			continue
		}
		if named < 0 {
			named = newest
		}
		closed := closedBy(named, newest)
		s.settle(id, closed, true)
		s.addOp(closed...)
		s.pending.noteCommit(u.Phy)
	}
}

// eachRecord calls visit for the readable records of q, starting at from. The argument is reused.
// It stops at an error of the tier, and returns only such an error.
func (s *Service) eachRecord(q *store.Queue, from message.QueueOffset, visit func(*half)) error {
	units := units{queue: q}
	var h half
	var buf []byte
	for at, end := max(from, q.First()), q.Max(); at < end; at++ {
		var err error
		if buf, err = s.readRecord(&units, buf[:0], at, end, &h.View); err == nil {
			h.props.Parse(h.Properties)
			visit(&h)
		} else if errors.Is(err, errTier) {
			return err
		}
	}
	return nil
}
