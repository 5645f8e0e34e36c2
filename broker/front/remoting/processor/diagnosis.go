package processor

import (
	"peregrine/broker/tables/names"
	"peregrine/wire"
)

// diagnoseGroup serves DIAGNOSE_GROUP.
func (s *service) diagnoseGroup(r *Request, h wire.ConsumerGroupRequestHeader) wire.Reply {
	report, exists := s.Monitor.Diagnose(h.ConsumerGroup, r.hides)
	if !exists {
		return failure(wire.ResponseSubscriptionGroupNotExist, "subscription group ["+names.Quote(h.ConsumerGroup)+"] does not exist")
	}
	return jsonReply(report)
}

// getStalls serves GET_STALLS.
func (s *service) getStalls(*Request) wire.Reply {
	return jsonReply(s.Stalls())
}
