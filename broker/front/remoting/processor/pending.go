package processor

import (
	"fmt"

	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/names"
	"peregrine/broker/timer"
	"peregrine/internal/message"
	"peregrine/wire"
)

// viewPending serves VIEW_PENDING_MESSAGE.
func (s *service) viewPending(r *Request, h wire.PendingMessageRequestHeader) wire.Reply {
	found, err := s.Transactions.Find(h.Topic, h.MsgID)
	if err == nil && found.Record == nil {
		isPartial := found.More
		found, err = s.Timers.Find(r.Context, h.Topic, h.MsgID)
		found.More = found.More || isPartial
	}
	var v message.View
	if rejected := parsePending(r, found, err, &v); rejected != nil {
		return *rejected
	}
	if err := authorizeReading(r, &v); err != nil {
		return err.Reply()
	}
	return success(nil, found.Record)
}

// parsePending parses the result of a search by id into v. It returns the response if there is no
// message, and otherwise nil.
func parsePending(r *Request, found wire.PendingList, searchErr error, v *message.View) *wire.Reply {
	switch {
	case searchErr != nil:
		return new(r.unreadable(searchErr))
	case found.Record == nil && found.More:
		return new(failure(wire.ResponseSystemError, "the search among the pending messages has ended at a limit on its work; "+
			"try again when fewer messages are pending before this message"))
	case found.Record == nil:
		return new(failure(wire.ResponseQueryNotFound, "the message is not pending; it may just have been delivered or ended"))
	}
	if err := message.ParseView(found.Record, v); err != nil {
		return new(r.unreadable(err))
	}
	return nil
}

// endPending serves END_PENDING_MESSAGE.
func (s *service) endPending(r *Request, h wire.EndPendingRequestHeader) wire.Reply {
	var found wire.PendingList
	var err error
	switch h.Action {
	case wire.CancelTimer:
		found, err = s.Timers.Find(r.Context, h.Topic, h.MsgID)
	case wire.CommitTransaction, wire.RollBackTransaction:
		found, err = s.Transactions.Find(h.Topic, h.MsgID)
	default:
		return failure(wire.ResponseInvalidParameter, "the action must be cancel, commit or rollback, not "+names.Quote(h.Action))
	}
	var v message.View
	if rejected := parsePending(r, found, err, &v); rejected != nil {
		return *rejected
	}
	// The user decides in place of the producer, and so needs the producer's permission too.
	if err := r.Access.For(acl.Pub).Authorize(resourceOf(&v)); err != nil {
		return err.Reply()
	}
	r.Access.Note(fmt.Sprintf("action=%s id=%s", h.Action, names.Quote(h.MsgID)))
	if h.Action == wire.CancelTimer {
		return s.cancelTimer(r, &h, &v)
	}
	return s.decideTransaction(r, &h, &v)
}

func (s *service) cancelTimer(r *Request, h *wire.EndPendingRequestHeader, v *message.View) wire.Reply {
	_, end, rejection := s.Produce.StoreCancellation(r.Access.Account(), h.Topic, timer.HandleOf(v, s.Config.Get().BrokerName))
	if rejection == nil {
		rejection = s.Produce.AwaitRecall(end)
	}
	return s.replyToChange(r, rejection, "timer canceled by an administrator", "topic", h.Topic, "id", names.Quote(h.MsgID))
}

func (s *service) decideTransaction(r *Request, h *wire.EndPendingRequestHeader, half *message.View) wire.Reply {
	group, _ := message.GetProperty(half.Properties, message.PropertyProducerGroup)
	// Decide as the response to a check does, because the producer's own decision can be too late.
	end := wire.EndTransactionRequestHeader{ProducerGroup: string(group), TranStateTableOffset: int64(half.QueueOffset),
		CommitLogOffset: int64(half.PhyOffset), MsgID: h.MsgID, FromTransactionCheck: new(true),
		CommitOrRollback: message.SysFlagTransactionRollback}
	if h.Action == wire.CommitTransaction {
		end.CommitOrRollback = message.SysFlagTransactionCommit
	}
	if err := s.Transactions.Fetch(half.PhyOffset); r.awaits(err) {
		return r.unreadable(err)
	}
	reply, err := s.Transactions.End(&end)
	r.awaits(err)
	if reply.Code != wire.ResponseSuccess {
		return reply
	}
	return s.replyToChange(r, s.Produce.AwaitAppended(), "transaction ended by an administrator", "topic", h.Topic,
		"id", names.Quote(h.MsgID), "action", h.Action)
}
