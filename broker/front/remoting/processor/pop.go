package processor

import (
	"peregrine/broker/pop"
	"peregrine/internal/message"
	"peregrine/wire"
)

func popQueue(id int32) message.QueueID { return max(message.QueueID(id), pop.AnyQueue) }

// peekMessage serves PEEK_MESSAGE (200052; PeekMessageProcessor).
func (s *service) peekMessage(r *Request, h wire.PeekMessageRequestHeader) wire.Reply {
	var res pop.Result
	defer res.Release()
	if rejection := s.Pops.Peek(h.ConsumerGroup, h.Topic, popQueue(h.QueueID), int(h.MaxMsgNums), &res); rejection != nil {
		r.Fetched = res.Fetched
		return rejection.Reply()
	}
	reply := wire.Reply{Code: wire.ResponsePullNotFound, Remark: "NO_MESSAGE_IN_QUEUE",
		Header: wire.PopMessageResponseHeader{RestNum: res.Rest}}
	for i := range res.Messages {
		reply.Code = wire.ResponseSuccess
		reply.Remark = "FOUND"
		reply.Body = append(reply.Body, res.Messages[i].Record...)
	}
	return reply
}

// pollingInfo serves POLLING_INFO (200055; PollingInfoProcessor).
func (s *service) pollingInfo(_ *Request, h wire.PollingInfoRequestHeader) wire.Reply {
	if rejection := s.Pops.Check(h.ConsumerGroup, h.Topic, popQueue(h.QueueID)); rejection != nil {
		return rejection.Reply()
	}
	return success(wire.PollingInfoResponseHeader{PollingNum: int32(s.Pops.Held(h.ConsumerGroup, h.Topic, popQueue(h.QueueID)))}, nil)
}
