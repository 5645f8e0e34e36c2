package processor

import "peregrine/wire"

// endTransaction serves END_TRANSACTION (37; EndTransactionProcessor).
func (s *service) endTransaction(r *Request) wire.Reply {
	var h wire.EndTransactionRequestHeader
	if err := wire.DecodeHeader(r.Cmd, &h); err != nil {
		return wire.ReplyOf(err)
	}
	return s.Transactions.End(&h)
}

// resumeCheckHalfMessage serves RESUME_CHECK_HALF_MESSAGE (323;
// AdminBrokerProcessor.resumeCheckHalfMessage).
func (s *service) resumeCheckHalfMessage(r *Request) wire.Reply {
	var h wire.ResumeCheckHalfMessageRequestHeader
	if err := wire.DecodeHeader(r.Cmd, &h); err != nil {
		return wire.ReplyOf(err)
	}
	return replyOf(s.Transactions.Resume(h.MsgID))
}
