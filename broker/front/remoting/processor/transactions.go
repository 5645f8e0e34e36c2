package processor

import (
	"strings"

	"peregrine/internal/message"
	"peregrine/wire"
)

// endTransaction serves END_TRANSACTION (37; EndTransactionProcessor).
func (s *service) endTransaction(r *Request, h wire.EndTransactionRequestHeader) wire.Reply {
	if err := s.authorizeOffset(r, message.PhyOffset(h.CommitLogOffset)); err != nil {
		return err.Reply()
	}
	if err := s.Transactions.Fetch(message.PhyOffset(h.CommitLogOffset)); r.awaits(err) {
		return r.unreadable(err)
	}
	reply, err := s.Transactions.End(&h)
	r.awaits(err)
	return reply
}

// resumeCheckHalfMessage serves RESUME_CHECK_HALF_MESSAGE (323;
// AdminBrokerProcessor.resumeCheckHalfMessage).
func (s *service) resumeCheckHalfMessage(r *Request, h wire.ResumeCheckHalfMessageRequestHeader) wire.Reply {
	if _, at, err := message.ParseOffsetMsgID([]byte(strings.TrimSpace(h.MsgID))); err == nil { // otherwise Resume fails
		if err := s.authorizeOffset(r, at); err != nil {
			return err.Reply()
		}
	}
	return replyOf(s.Transactions.Resume(h.MsgID))
}
