package transaction

import (
	"errors"
	"fmt"
	"strings"

	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// End serves END_TRANSACTION (EndTransactionProcessor). The state "unknown" gets no response. As in
// Apache RocketMQ, a commit does not wait for the flush.
func (s *Service) End(h *wire.EndTransactionRequestHeader) wire.Reply {
	commit := h.CommitOrRollback == message.SysFlagTransactionCommit
	switch {
	case h.CommitOrRollback == 0:
		s.stats.unknown.Add(1)
		return wire.Reply{None: true}
	case !commit && h.CommitOrRollback != message.SysFlagTransactionRollback:
		s.stats.rejected.Add(1)
		return wire.Reply{Code: wire.ResponseSystemError, Remark: fmt.Sprintf("commitOrRollback field wrong: %d", h.CommitOrRollback)}
	}
	reply := s.end(h, commit)
	if reply.Code != wire.ResponseSuccess {
		s.stats.rejected.Add(1)
	}
	return reply
}

var notFound = wire.Reply{Code: wire.ResponseSystemError, Remark: "Find prepared transaction message failed"}

func (s *Service) end(h *wire.EndTransactionRequestHeader, commit bool) wire.Reply {
	var m half
	if _, err := s.store.ReadRecord(nil, message.PhyOffset(h.CommitLogOffset), &m.View); err != nil ||
		string(m.Topic) != string(halfTopic) {
		// Apache RocketMQ accepts any record at the offset; here it must be a half message.
		if err != nil && !errors.Is(err, store.ErrNoRecord) && !errors.Is(err, store.ErrOutOfRange) {
			s.logger.Error("reading a half message failed", "position", h.CommitLogOffset, "err", err)
		}
		return notFound
	}
	m.props.Parse(m.Properties)
	fromCheck := h.FromTransactionCheck != nil && *h.FromTransactionCheck
	if !fromCheck && m.endsTooLate(s.now(), s.settings.Load().TimeOut) {
		return wire.Reply{Code: wire.ResponseIllegalOperation}
	}
	switch {
	case string(m.props.Get(message.PropertyProducerGroup)) != h.ProducerGroup:
		return wire.Reply{Code: wire.ResponseSystemError, Remark: "The producer group wrong"}
	case int64(m.QueueOffset) != h.TranStateTableOffset:
		return wire.Reply{Code: wire.ResponseSystemError, Remark: "The transaction state table offset wrong"}
	}
	id, offset := m.identity(), m.QueueOffset
	s.ledger.begin(offset)
	var rejection *wire.Error
	if commit {
		rejection = s.commit(&m)
	}
	if s.ledger.done(offset, id, rejection == nil, s.now(), s.settings.Load().OpBytesMax) {
		s.wakeOpWriter()
	}
	switch {
	case rejection != nil:
		return rejection.Reply()
	case commit:
		s.stats.commits.Add(1)
	default:
		s.stats.rollbacks.Add(1)
	}
	return wire.Reply{}
}

// commit appends the message to its real queue.
func (s *Service) commit(m *half) *wire.Error {
	record, ok := m.committed()
	if !ok {
		return wire.NewError(wire.ResponseSystemError, "the half message has no valid REAL_TOPIC and REAL_QID")
	}
	return s.append(&store.Message{Record: record})
}

// append stores one record without waiting for the flush.
func (s *Service) append(m *store.Message) *wire.Error {
	err := s.log.Send(m, false)
	if err == nil {
		return nil
	}
	var rejection *wire.Error
	if errors.As(err, &rejection) {
		return rejection
	}
	return wire.NewError(wire.ResponseSystemError, err.Error())
}

// Resume serves RESUME_CHECK_HALF_MESSAGE: it turns a discarded message back into an unchecked half
// message. Unlike Apache RocketMQ, it accepts only messages in TRANS_CHECK_MAX_TIME_TOPIC.
func (s *Service) Resume(offsetID string) *wire.Error {
	_, at, err := message.ParseOffsetMsgID([]byte(strings.TrimSpace(offsetID)))
	if err != nil {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": "+err.Error())
	}
	var m half
	if _, err := s.store.ReadRecord(nil, at, &m.View); err != nil {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": "+err.Error())
	}
	if string(m.Topic) != string(discardTopic) {
		return wire.NewError(wire.ResponseSystemError, resumeFailed+": it is not a message of "+string(discardTopic))
	}
	m.props.Parse(m.Properties)
	m.props.Set(nameCheckTimes, []byte("0"))
	record := m.renewed()
	record.Topic, record.QueueID = halfTopic, 0
	return s.append(&store.Message{Record: record})
}

const resumeFailed = "Put message back to RMQ_SYS_TRANS_HALF_TOPIC failed."
