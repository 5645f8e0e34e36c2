package processor

import (
	"strings"

	"peregrine/internal/message"
	"peregrine/wire"
)

// endTransaction serves END_TRANSACTION (37; EndTransactionProcessor).
func (s *service) endTransaction(r *Request, h wire.EndTransactionRequestHeader) wire.Reply {
	s.Transactions.FollowCopy(&h)
	if err := s.authorizeOffset(r, message.PhyOffset(h.CommitLogOffset)); err != nil {
		return err.Reply()
	}
	if err := s.Transactions.Fetch(message.PhyOffset(h.CommitLogOffset)); r.awaits(err) {
		return r.unreadable(err)
	}
	reply, err := s.Transactions.End(&h)
	r.awaits(err)

	// Wait until the commit cannot be undone before reporting success. The producer may exit right
	// afterwards, and if a power cut or a failover then lost the commit, no producer would answer
	// the check that could repeat it. The wait is pointless if the client does not read the
	// response, and the Go client reads none, although it does not mark its request as one-way.
	isCommitted := reply.Code == wire.ResponseSuccess && h.CommitOrRollback == message.SysFlagTransactionCommit
	if !isCommitted || r.Cmd.IsOneway() || r.Cmd.IsFromGoClient() {
		return reply
	}
	return s.respondAfter(r, func() wire.Reply {
		if err := s.Produce.AwaitAppended(); err != nil {
			return err.Reply()
		}
		return reply
	})
}

// resumeCheckHalfMessage serves RESUME_CHECK_HALF_MESSAGE (323;
// AdminBrokerProcessor.resumeCheckHalfMessage).
func (s *service) resumeCheckHalfMessage(r *Request, h wire.ResumeCheckHalfMessageRequestHeader) wire.Reply {
	// An id that does not parse needs no authorization, because Resume rejects it.
	if _, at, err := message.ParseOffsetMsgID([]byte(strings.TrimSpace(h.MsgID))); err == nil {
		if err := s.authorizeOffset(r, at); err != nil {
			return err.Reply()
		}
	}
	return replyOf(s.Transactions.Resume(h.MsgID))
}
