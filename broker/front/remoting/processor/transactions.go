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

	// A producer that is told of a success may leave, and no check would then repeat a commit that
	// a failover has undone. The Go client reads no response, although it does not say so.
	isCommitted := reply.Code == wire.ResponseSuccess && h.CommitOrRollback == message.SysFlagTransactionCommit
	if isCommitted && !r.Cmd.IsOneway() && !r.Cmd.IsFromGoClient() {
		if err := s.Produce.AwaitFinal(); err != nil {
			return err.Reply()
		}
	}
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
