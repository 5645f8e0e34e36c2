package transaction

import (
	"errors"
	"fmt"
	"math/bits"
	"time"

	"peregrine/internal/message"
	"peregrine/store"
)

// backlogs lists the half and op messages from the progress on.
func (s *Service) backlogs(yield func(store.Backlog) bool) {
	halves := s.o.Store.LookupQueue(halfTopic, 0)
	if halves == nil {
		return
	}

	// Use the saved offset and not progressOf, which never returns less than the queue's first
	// message. While the tier is switched off, that would hide the open transactions whose half
	// messages are only in the tier.
	from, _ := s.o.Progress.Query(groupBytes, halfTopic, 0)
	from = min(max(from, 0), halves.Max())

	// A half message in the log needs nothing once it has ended. But a moved half message, or one
	// in the tier, needs the op message that ends it until the progress has passed it. Otherwise
	// its transaction would look open again after a restart.
	isInLog := from >= max(halves.Min(), halves.Moved().End)
	if isInLog {
		from = s.firstOpen(from, halves.Max())
	}
	if from == halves.Max() || !yield(store.Backlog{Kind: store.BacklogHalf, Queue: halves, From: from, Count: s.countOpen}) {
		return
	}
	ops := s.o.Store.LookupQueue(opTopic, 0)
	if ops == nil {
		return
	}
	opsFrom := s.progressOf(opTopic, ops)
	if first, err := halves.LogUnitAt(from); isInLog && err == nil {
		// An op message follows the half messages that it names.
		after, _ := ops.SearchNearEnd(ops.Min(), ops.Max(), first.Phy) // after an error, all are kept
		opsFrom = max(opsFrom, after)
	}
	none := func(_, _ message.QueueOffset) int64 { return 0 }
	yield(store.Backlog{Kind: store.BacklogHalf, Queue: ops, From: opsFrom, Count: none})
}

// firstOpen returns the first open half message in [from, to), or to.
func (s *Service) firstOpen(from, to message.QueueOffset) message.QueueOffset {
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	for from = max(from, s.ledger.floor); from < to; from += 64 - from%64 {
		if open := ^s.ledger.closed[from/64] >> (from % 64); open != 0 {
			return min(from+message.QueueOffset(bits.TrailingZeros64(open)), to)
		}
	}
	return to
}

// countOpen returns the number of open half messages in [from, to). A slave knows only the
// progress, and counts all after it.
func (s *Service) countOpen(from, to message.QueueOffset) (n int64) {
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	for offset := max(from, s.ledger.floor); offset < to; {
		width := min(64-offset%64, to-offset)
		open := ^s.ledger.closed[offset/64] >> (offset % 64)
		n += int64(bits.OnesCount64(open << (64 - width)))
		offset += width
	}
	return n
}

// recordCommits runs before retention deletes a log file, which it syncs the log for. Until its op
// entry is in the log, a committed message is the only evidence of its decision.
//
// If the entries cannot be written, the usual cause is a full disk, and only a deletion ends that.
// So only those committed messages are retained, and only if their half messages can outlive them,
// in a tier or moved. Otherwise the half messages go first and cannot be committed again.
func (s *Service) recordCommits() message.PhyOffset {
	if s.recovering.Load() {
		return 0 // the commits of the last run have not been searched for yet
	}

	s.ledger.awaitDecision()
	firstCommit, err := s.flushOpsOrRetain()
	halves := s.o.Store.LookupQueue(halfTopic, 0)
	if mayOutlive := s.o.Store.HasTier() || (halves != nil && halves.Moved().End > 0); firstCommit == 0 || !mayOutlive {
		return noOffset
	}
	s.o.Logger.Warn("op messages are not written; retention keeps the committed messages", "position", firstCommit, "err", err)
	return firstCommit
}

// Fetch prepares End for the half message at a log offset. If that would need the tier, it returns
// a *store.PendingError, and the caller should wait and call it again. End reports any other
// problem itself.
func (s *Service) Fetch(at message.PhyOffset) error {
	if s.recovering.Load() {
		done := make(chan struct{})
		time.AfterFunc(recoveryPoll, func() { close(done) })
		return &store.PendingError{Done: done}
	}
	if at < s.o.Store.MinPhy() {
		if _, err := s.o.Store.ReadMessage(at, new(message.View), s.o.CaughtUp); store.Pending(err) != nil {
			return err
		}
	}
	return nil
}

const remarkRecovering = "the open transactions are being read from the tier; try again"

// errTier marks a read that has failed because of the tier, so the record is not lost.
var errTier = errors.New("transaction: a half message cannot be read from tiered storage")

// readRecord appends the record at offset, which is before end, to dst. It waits for the tier.
func (s *Service) readRecord(u *units, dst []byte, offset, end message.QueueOffset, v *message.View) ([]byte, error) {
	record := dst
	var inLog bool
	err := store.Await(s.loops.Context(), func() error {
		unit, err := u.at(offset, end)
		inLog = offset >= u.queue.Min()
		if err != nil {
			return err
		}
		if unit.Hidden() {
			return store.ErrNoRecord
		}
		record, err = u.consumer.ReadRecord(u.queue, dst, offset, unit, v)
		inLog = unit.Phy >= s.o.Store.MinPhy()
		return err
	})
	isFromTier := !inLog || store.Pending(err) != nil
	if err != nil && isFromTier && !isLost(err) {
		err = fmt.Errorf("%w: %w", errTier, err)
	}
	return record, err
}

func isLost(err error) bool {
	return errors.Is(err, store.ErrNoRecord) || errors.Is(err, store.ErrOutOfRange)
}

// firstInLog returns the first offset of q whose record is in the log. Min lags behind that.
func (s *Service) firstInLog(q *store.Queue) message.QueueOffset {
	first, err := q.Search(q.Min(), q.Max(), s.o.Store.MinPhy())
	if err != nil {
		return q.Min()
	}
	return first
}
