package processor

import (
	"peregrine/internal/message"
	"peregrine/wire"
)

// recallMessage serves RECALL_MESSAGE (370).
func (s *service) recallMessage(r *Request, h wire.RecallMessageRequestHeader) wire.Reply {
	response := wire.RecallMessageResponseHeader{Region: s.Config.Get().RegionId}
	reject := func(err *wire.Error) wire.Reply {
		return wire.Reply{Code: err.Code, Remark: err.Remark, Cause: err.Cause, Header: response}
	}
	id, end, err := s.Produce.StoreRecall(r.Access.Account(), h.Topic, h.RecallHandle)
	if err != nil {
		return reject(err)
	}
	r.Delay = s.Produce.Delay(r.Access.Account())
	return s.respondAfter(r, func() wire.Reply {
		if err := s.Produce.AwaitRecall(end); err != nil {
			return reject(err)
		}
		response.MsgID = &id
		return success(response, nil)
	})
}

// timerCheckpoint serves GET_TIMER_CHECK_POINT (60).
func (s *service) timerCheckpoint(*Request) wire.Reply {
	body := s.Timers.CheckpointBody()
	if body == nil {
		return failure(wire.ResponseServiceNotAvailable, "this broker does not deliver timer messages now; ask the master, or try again")
	}
	return success(nil, body)
}

// timerMetrics serves GET_TIMER_METRICS (61).
func (s *service) timerMetrics(*Request) wire.Reply { return success(nil, s.Timers.MetricsBody()) }

// addTimerInfo adds the timer keys of GET_BROKER_RUNTIME_INFO.
func (s *service) addTimerInfo(info map[string]string, now message.Millis, c *Counters) {
	stats := s.Timers.Stats()
	info["timerReadBehind"] = number(int64(stats.Behind / 1000))
	info["timerOffsetBehind"] = number(stats.Uncopied)
	info["timerCongestNum"] = number(stats.Pending)
	info["timerEnqueueTps"] = decimal(s.Rates.over(now, 10_000, c.TimersEnqueued, func(c *Counters) uint64 { return c.TimersEnqueued }))
	info["timerDequeueTps"] = decimal(s.Rates.over(now, 10_000, c.TimersDelivered, func(c *Counters) uint64 { return c.TimersDelivered }))
}
