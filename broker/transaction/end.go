package transaction

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"peregrine/broker/tables/names"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// End serves END_TRANSACTION (EndTransactionProcessor). The state "unknown" gets no response. As in
// Apache RocketMQ, a commit does not wait for the flush.
//
// The reply is always valid. An error says why the outcome of an ended transaction could not be
// read. If it is a *store.PendingError, the caller should wait and call End again.
func (s *Service) End(h *wire.EndTransactionRequestHeader) (wire.Reply, error) {
	commit := h.CommitOrRollback == message.SysFlagTransactionCommit
	switch {
	case h.CommitOrRollback == 0:
		s.stats.unknown.Add(1)
		return wire.Reply{None: true}, nil
	case !commit && h.CommitOrRollback != message.SysFlagTransactionRollback:
		s.stats.rejected.Add(1)
		return wire.Reply{Code: wire.ResponseSystemError, Remark: fmt.Sprintf("commitOrRollback field wrong: %d", h.CommitOrRollback)}, nil
	}

	reply, err := s.end(h, commit)
	if reply.Code != wire.ResponseSuccess && store.Pending(err) == nil {
		s.stats.rejected.Add(1)
	}
	return reply, err
}

var notFound = wire.Reply{Code: wire.ResponseSystemError, Remark: "Find prepared transaction message failed"}

func (s *Service) end(h *wire.EndTransactionRequestHeader, commit bool) (wire.Reply, error) {
	// The client chooses the offset. Apache RocketMQ accepts any record there; here it must be a
	// half message.
	var m half
	_, err := s.o.Store.ReadMessage(message.PhyOffset(h.CommitLogOffset), &m.View, s.o.CaughtUp)
	if err != nil || string(m.Topic) != string(halfTopic) {
		// A wrong or expired offset is the client's problem, and is not logged.
		if err != nil && !errors.Is(err, store.ErrNoRecord) && !errors.Is(err, store.ErrOutOfRange) {
			s.o.Logger.Error("reading a half message failed", "position", h.CommitLogOffset, "err", err)
		}
		return notFound, nil
	}
	m.props.Parse(m.Properties)
	if rejection, isValid := s.validateEnd(&m, h, commit); !isValid {
		return rejection, nil
	}
	reply := s.decide(&m, commit, isFromCheck(h))
	if commit && reply.Remark == remarkNotOpen {
		return s.repeatedCommit(&m)
	}
	return reply, nil
}

func isFromCheck(h *wire.EndTransactionRequestHeader) bool {
	return h.FromTransactionCheck != nil && *h.FromTransactionCheck
}

// validateEnd reports whether h may end the transaction of m. It may block only if m has its own
// immunity. After the first check, the checks and their order are Apache's.
func (s *Service) validateEnd(m *half, h *wire.EndTransactionRequestHeader, commit bool) (rejection wire.Reply, isValid bool) {
	// A commit that comes too late is accepted if it only repeats the commit with which the
	// producer has already answered a check.
	isRepeatedCommit := func() bool { return commit && s.wasCommitted(m) }
	switch {
	case !isNamedBy(&m.View, h):
		return wire.Reply{Code: wire.ResponseSystemError, Remark: "the offset holds another message than msgId names"}, false
	case !isFromCheck(h) && s.endsTooLate(m) && !isRepeatedCommit():
		return wire.Reply{Code: wire.ResponseIllegalOperation}, false
	case string(m.props.Get(message.PropertyProducerGroup)) != h.ProducerGroup:
		return wire.Reply{Code: wire.ResponseSystemError, Remark: "The producer group wrong"}, false
	case int64(m.QueueOffset) != h.TranStateTableOffset:
		return wire.Reply{Code: wire.ResponseSystemError, Remark: "The transaction state table offset wrong"}, false
	}
	return wire.Reply{}, true
}

func (s *Service) wasCommitted(m *half) bool {
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	isCommitted, _ := s.ledger.committed.get(m.identity())
	return isCommitted
}

// FollowCopy precedes End. The producer knows only the first half message of its transaction, and
// retention frees that record once the checker has copied it. h then gets the newest copy.
func (s *Service) FollowCopy(h *wire.EndTransactionRequestHeader) {
	at := message.PhyOffset(h.CommitLogOffset)
	if at >= s.o.Store.MinPhy() {
		return
	}
	var v message.View
	if _, err := s.o.Store.ReadMessage(at, &v, s.o.CaughtUp); err == nil || store.Pending(err) != nil {
		return
	}
	id := h.MsgID
	if h.TransactionID != nil {
		id = cmp.Or(*h.TransactionID, id)
	}
	if newest, isFound, _ := s.FindHalf("", h.ProducerGroup, id); isFound {
		h.CommitLogOffset = int64(newest.PhyOffset)
		h.TranStateTableOffset = int64(newest.QueueOffset)
		h.MsgID = id
	}
}

// FindHalf returns the newest half message with a UNIQ_KEY that a producer group has sent to a
// topic, or to any topic if that is empty, whether or not its transaction is open. It reads the key
// index, so it misses one that is not indexed yet. The errors are those of Store.Query.
func (s *Service) FindHalf(topic, group, id string) (newest Open, ok bool, _ error) {
	found, err := s.o.Store.Query(store.IndexQuery{Topic: message.HalfTopic, Key: id, Kind: store.IndexUnique, End: math.MaxInt64,
		Max: sameKeyMax, BytesMax: findBytesMax, SearchesMoved: true})
	if err != nil || found == nil {
		return newest, false, err
	}
	var m half
	for records := found.Body; message.ParseView(records, &m.View) == nil; records = records[m.Size:] {
		m.props.Parse(m.Properties)
		sentTo := string(m.props.Get(message.PropertyRealTopic))
		if sentTo == cmp.Or(topic, sentTo) && string(m.props.Get(message.PropertyProducerGroup)) == group {
			newest = Open{sentTo, group, id, m.PhyOffset, m.QueueOffset}
			ok = true
		}
	}
	return newest, ok, nil
}

const remarkNotOpen = "ignored: the half message is no longer open"

// repeatedCommit responds to the commit of a transaction whose end the ledger has forgotten. That
// may have been a rollback or a discard, so only the committed message justifies a success. It
// holds no lock, because it reads the index.
func (s *Service) repeatedCommit(m *half) (wire.Reply, error) {
	found, err := s.o.Store.Query(store.IndexQuery{Topic: string(m.props.Get(message.PropertyRealTopic)),
		Key: string(m.props.Get(message.PropertyUniqKey)), Kind: store.IndexUnique, End: math.MaxInt64,
		Max: sameKeyMax, BytesMax: sameKeyMax * int(m.Size)})
	if err != nil {
		return wire.Reply{Code: wire.ResponseSystemError, Remark: remarkNotOpen + ", and its outcome cannot be read: " + err.Error()}, err
	}
	if found != nil && hasCommit(found.Body, m.identity()) {
		return wire.Reply{Remark: remarkNotOpen}, nil
	}
	return wire.Reply{Code: wire.ResponseIllegalOperation,
		Remark: remarkNotOpen + ", and no committed message is found; it may have been discarded or rolled back"}, nil
}

// hasCommit reports whether one of the records is the committed message of a transaction.
func hasCommit(records []byte, id identity) bool {
	for m := new(half); message.ParseView(records, &m.View) == nil; records = records[m.Size:] {
		m.props.Parse(m.Properties)
		m.props.SetDestination(m.Topic, m.QueueID, nil)
		if m.SysFlag&message.SysFlagTransactionMask == message.SysFlagTransactionCommit && m.identity() == id {
			return true
		}
	}
	return false
}

// isNamedBy reports whether h means the half message v. After a failover or a power cut, another
// transaction of the same group can have both offsets of one that was lost. Clients send the
// UNIQ_KEY, or the offset message id if they know no other.
func isNamedBy(v *message.View, h *wire.EndTransactionRequestHeader) bool {
	if h.TransactionID != nil && v.HasUniqKey(*h.TransactionID) {
		return true
	}
	return h.MsgID == "" || v.HasUniqKey(h.MsgID) || v.HasOffsetMsgID(h.MsgID)
}

// decide ends a transaction, unless it has ended before.
func (s *Service) decide(m *half, commit, fromCheck bool) wire.Reply {
	if s.recovering.Load() {
		return wire.Reply{Code: wire.ResponseSystemError, Remark: remarkRecovering}
	}
	id := m.identity()

	// Both locks are held until the decision is stored. HoldDeletions keeps the topic from being
	// deleted after decideLocked has checked it. ledger.mu makes a concurrent decision, or a round
	// that wants to copy the half message, wait and then find the transaction ended.
	defer s.o.Store.HoldDeletions()()
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	return s.decideLocked(m, id, commit, fromCheck, s.appendCommitted)
}

// appender stores a committed message.
type appender func(message.Record) *wire.Error

func (s *Service) appendCommitted(record message.Record) *wire.Error {
	return s.append(&store.Message{Record: record, Purpose: account.Prepaid})
}

// decideLocked requires the locks of decide. The commit of an open transaction that was never
// discarded waits only in appendRecord.
func (s *Service) decideLocked(m *half, id identity, commit, fromCheck bool, appendRecord appender) wire.Reply {
	newest, open := s.ledger.current(id, m.QueueOffset)
	if commit && s.topicDeleted(m) {
		return wire.Reply{Code: wire.ResponseTopicNotExist, Remark: "the topic was deleted after the half message was sent"}
	}

	if !open {
		if decided, discarded := s.ledger.discarded.get(id); decided || !discarded {
			return s.endedBefore(m, id, commit)
		}

		// A discarded transaction may still be decided. It is opened again first, because after a
		// crash Recover looks for commits only among the open ones.
		var rejection *wire.Error
		if newest, rejection = s.reopen(m, id); rejection != nil {
			return rejection.Reply()
		}
	}

	closed := closedBy(m.QueueOffset, newest)
	topic := m.props.Get(message.PropertyRealTopic) // the commit removes the property
	if commit {
		// The message comes before the op entry. If the append fails, or a crash loses it, the
		// transaction stays open and is checked.
		before := s.o.Store.Wrote()
		if rejection := s.commit(m, appendRecord); rejection != nil {
			return rejection.Reply()
		}
		s.settle(id, closed, true)
		s.addOp(closed...)
		s.pending.noteCommit(before)
		s.countEnd(m, topic, true)
		return wire.Reply{}
	}

	if !s.mayRollBack(m, fromCheck) {
		return wire.Reply{Code: wire.ResponseServiceNotAvailable,
			Remark: "the half message has just been sent again; repeat the rollback after transactionTimeOut, or leave it to a check"}
	}
	s.settle(id, closed, false)
	s.countEnd(m, topic, false)
	return s.recordRollback(closed)
}

// mayRollBack reports whether a rollback can take effect now. On an idempotent topic, two attempts
// of a producer share one half message. The Java client rolls back after FLUSH_SLAVE_TIMEOUT with a
// one-way request, which the application's next attempt can overtake, and the response to a check
// can cross that attempt too. Such a rollback would make the broker ignore the commit that follows.
func (s *Service) mayRollBack(m *half, fromCheck bool) bool {
	if s.o.Duplicates == nil {
		return true
	}
	immunity := s.settings.Load().TimeOut
	// The half message of a gRPC producer has this property. Such a producer takes a new id for
	// each transaction, so its next attempt cannot share this half message, and its own rollback
	// need not wait.
	if !fromCheck && m.props.Get(message.PropertyBornTimestamp) != nil {
		immunity = 0
	}
	return s.o.Duplicates.RollBack(new(m.View.Record()), immunity)
}

// recordRollback responds to a rollback that is in effect. Recover finds a commit by its message,
// but the op message is the only record of a rollback, so it is written at once. Until then a crash
// would open the transaction again. The caller holds ledger.mu.
func (s *Service) recordRollback(closed []message.QueueOffset) wire.Reply {
	// Write an op message of its own for the rollback. Flushing the queued op entries with it would
	// first need a sync of the log, because they include commits.
	var body []byte
	for _, offset := range closed {
		body = appendOp(body, offset)
	}
	if err := s.appendOpMessage(0, body); err != nil {
		s.ledger.rollbackUnwritten = true
		s.addOp(closed...) // the op writer retries, and logs the error
		return rollbackNotStored(err)
	}
	return wire.Reply{}
}

// repeatRollback responds to the repetition of a rollback. The caller holds ledger.mu.
func (s *Service) repeatRollback() wire.Reply {
	if s.ledger.rollbackUnwritten {
		if err := s.flushOps(); err != nil {
			return rollbackNotStored(err)
		}
		s.ledger.rollbackUnwritten = false
	}
	return wire.Reply{}
}

func rollbackNotStored(err error) wire.Reply {
	return wire.Reply{Code: wire.ResponseServiceNotAvailable, Remark: "the rollback is not stored yet; repeat it: " + err.Error()}
}

func (s *Service) countEnd(m *half, topic []byte, commit bool) {
	if commit {
		s.stats.commits.Add(1)
	} else {
		s.stats.rollbacks.Add(1)
	}
	if s.o.Ended != nil {
		s.o.Ended(topic, commit, max(0, s.o.Now()-m.StoreTimestamp))
	}
}

// closedBy returns the offsets of the half messages that need an op entry after a decision. named
// is the half message that the decision has named, and newest is its newest copy.
//
// Op entries name offsets, not transactions. The newest copy needs an entry, or it would be checked
// after a restart. So does the named half message, since the saved progress may still be before it.
func closedBy(named, newest message.QueueOffset) []message.QueueOffset {
	if named == newest {
		return []message.QueueOffset{newest}
	}
	return []message.QueueOffset{newest, named}
}

// settle records a decision, and closes the half messages of its transaction. The caller holds
// ledger.mu.
func (s *Service) settle(id identity, closed []message.QueueOffset, commit bool) {
	s.ledger.committed.put(id, commit)

	// If the transaction was discarded earlier, its record stays in the discard topic, and Recover
	// and Resume would take it for undecided. So also store the decision under the transaction's
	// identity.
	if _, discarded := s.ledger.discarded.get(id); discarded {
		s.ledger.discarded.put(id, true)
		if err := s.recordDecided(id, commit); err != nil {
			s.o.Logger.Error("recording the end of a discarded transaction failed", "offset", closed[0], "err", err)
		}
	}
	for _, at := range closed {
		s.ledger.close(at)
	}
}

// recordDecided stores that a discarded transaction has ended. As in appendOps, a commit is synced
// first. That is rare enough to wait for the disk under ledger.mu.
func (s *Service) recordDecided(id identity, commit bool) error {
	if commit {
		if err := s.o.SyncLog(); err != nil {
			return err
		}
	}
	return s.appendOpMessage(decidedQueue, slices.Clone(id[:]))
}

// endedBefore responds to a decision that has no effect. The caller holds ledger.mu.
func (s *Service) endedBefore(m *half, id identity, commit bool) wire.Reply {
	// A repetition is normal: the producer's own commit and its response to a check can cross.
	first, known := s.ledger.committed.get(id)
	if known && first == commit {
		if !commit {
			return s.repeatRollback()
		}
		return wire.Reply{}
	}

	attrs := append(m.logAttrs(), "ignored", decisionName(commit))

	// The transaction has ended, but its first decision is forgotten or was made before a restart.
	// The present decision may well be the same, so a rollback succeeds. For a commit, the caller
	// goes on to repeatedCommit.
	if !known {
		s.o.Logger.Warn("ignoring a repeated or conflicting decision of an ended transaction", attrs...)
		return wire.Reply{Remark: remarkNotOpen}
	}
	s.o.Logger.Warn("ignoring a conflicting decision of an ended transaction", append(attrs, "first", decisionName(first),
		"hint", "the producer must answer checks with UNKNOW while its local transaction runs")...)
	return wire.Reply{Code: wire.ResponseIllegalOperation, Remark: "the transaction has already ended with a " + decisionName(first)}
}

func decisionName(commit bool) string {
	if commit {
		return "commit"
	}
	return "rollback"
}

func (h *half) logAttrs() []any {
	text := func(name string) string { return names.Quote(string(h.props.Get(name))) }
	return []any{"offset", h.QueueOffset, "topic", text(message.PropertyRealTopic),
		"producerGroup", text(message.PropertyProducerGroup), "uniqKey", text(message.PropertyUniqKey)}
}

// commit appends the message to its real queue.
func (s *Service) commit(m *half, appendRecord appender) *wire.Error {
	record, ok := m.committed()
	if !ok {
		return wire.NewError(wire.ResponseSystemError, "the half message has no valid REAL_TOPIC and REAL_QID")
	}

	// The topic may have shrunk since the send, and no consumer would read the old queue.
	if n := message.QueueID(s.o.ReadQueues(record.Topic)); n > 0 {
		record.QueueID %= n
	}
	return appendRecord(record)
}

// append stores one record without waiting for the flush.
func (s *Service) append(m *store.Message) *wire.Error {
	m.Settles = true
	return wire.ErrorOf(s.o.Log.Send(m, false))
}

// Resume serves RESUME_CHECK_HALF_MESSAGE: it turns a discarded message back into an unchecked half
// message. Unlike Apache RocketMQ, it accepts only messages in TRANS_CHECK_MAX_TIME_TOPIC.
func (s *Service) Resume(offsetID string) *wire.Error {
	offsetID = strings.TrimSpace(offsetID)
	_, at, err := message.ParseOffsetMsgID([]byte(offsetID))
	if err != nil {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": "+err.Error())
	}

	var m half
	if _, err := s.o.Store.ReadMessage(at, &m.View, s.o.CaughtUp); err != nil {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": "+err.Error())
	}
	if string(m.Topic) != string(discardTopic) {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": the message is not in topic "+string(discardTopic))
	}
	if !m.HasOffsetMsgID(offsetID) {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": the offset holds another message than msgId names")
	}
	if s.recovering.Load() {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": "+remarkRecovering)
	}
	m.props.Parse(m.Properties)
	id := m.identity()

	// As in decide, the checks must still hold when the half message is appended.
	defer s.o.Store.HoldDeletions()()
	s.ledger.mu.Lock()
	defer s.ledger.mu.Unlock()
	if decided, _ := s.ledger.discarded.get(id); decided {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": the transaction has ended")
	}
	if s.topicDeleted(&m) {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": the message's topic was deleted")
	}

	// The discarded record has no offset in the half queue. With -1, only a copy can count as open.
	if _, open := s.ledger.current(id, -1); open {
		return nil // resumed before
	}
	_, rejection := s.reopen(&m, id)
	return rejection
}

// reopen appends an unchecked half message for a discarded transaction and returns its offset. The
// caller holds ledger.mu.
func (s *Service) reopen(m *half, id identity) (message.QueueOffset, *wire.Error) {
	// Reset the number of checks to 0 instead of deleting the property. Recover recognizes a copy
	// by the presence of this property.
	m.props.Set(nameCheckTimes, []byte("0"))
	copied := store.Message{Record: m.renewed(), Account: s.ledger.discarded.ownerOf(id), Purpose: account.Checked}
	copied.Topic = halfTopic
	copied.QueueID = 0
	copied.PreparedTransactionOffset = 0 // if m is the discarded record, it may name its half message
	if rejection := s.append(&copied); rejection != nil {
		return 0, rejection
	}
	s.ledger.copied(id, copied.QueueOffset)
	s.ledger.discarded.put(id, false)
	s.ledger.accounts.Opened(copied.Account, copied.QueueOffset, copied.Size())
	return copied.QueueOffset, nil
}

const resumeFailed = "Put message back to RMQ_SYS_TRANS_HALF_TOPIC failed."
