package processor

import (
	"fmt"

	"peregrine/broker/stats"
	"peregrine/broker/tables/names"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// viewStats serves VIEW_BROKER_STATS_DATA (315; AdminBrokerProcessor.ViewBrokerStatsData).
func (s *service) viewStats(_ *Request, h wire.ViewBrokerStatsDataRequestHeader) wire.Reply {
	var item *stats.Item
	if kind, ok := stats.KindOf(h.StatsName); ok {
		item = s.Stats.Find(kind, h.StatsKey)
	}
	if item == nil {
		return failure(wire.ResponseSystemError, fmt.Sprintf("The stats <%s> <%s> not exist",
			names.Quote(h.StatsName), names.Quote(h.StatsKey)))
	}
	return success(nil, wire.EncodeBody(struct {
		StatsDay    stats.Data `json:"statsDay"`
		StatsHour   stats.Data `json:"statsHour"`
		StatsMinute stats.Data `json:"statsMinute"`
	}{item.Day(), item.Hour(), item.Minute()}))
}

// unitsShownMax bounds the units that queryConsumeQueue returns.
const unitsShownMax = 10_000

// queryConsumeQueue serves QUERY_CONSUME_QUEUE (321; AdminBrokerProcessor.queryConsumeQueue). It
// returns the raw units of a queue.
func (s *service) queryConsumeQueue(r *Request, h wire.QueryConsumeQueueRequestHeader) wire.Reply {
	q := s.Store.LookupQueue([]byte(h.Topic), message.QueueID(h.QueueID))
	if q == nil {
		return failure(wire.ResponseSystemError, fmt.Sprintf("%d@%s is not exist!", h.QueueID, names.Quote(h.Topic)))
	}
	body := wire.QueryConsumeQueueBody{MaxQueueIndex: int64(q.Max()), MinQueueIndex: int64(q.First()), QueueData: []wire.ConsumeQueueData{}}
	if h.ConsumerGroup != nil {
		body.FilterData = names.Quote(*h.ConsumerGroup) + "@" + h.Topic + " is not online!"
		if group := s.Clients.LookupGroup([]byte(*h.ConsumerGroup)); group != nil {
			if subscription := group.Subscription([]byte(h.Topic)); subscription != nil {
				body.FilterData = "null"
				body.SubscriptionData = &subscription.SubscriptionData
			}
		}
	}
	from, to := message.QueueOffset(h.Index), message.QueueOffset(h.Index)+message.QueueOffset(min(max(h.Count, 0), unitsShownMax))
	if from < q.First() || from >= q.Max() {
		return wire.Reply{Code: wire.ResponseSuccess, Remark: fmt.Sprintf("Index %d of %d@%s is not exist!",
			h.Index, h.QueueID, names.Quote(h.Topic))}
	}
	c := q.Cursor(from, to, make([]store.Unit, 256), store.Blocking)
	for c.Next() {
		u := c.Unit()
		if u.IsInner() && c.Collapse() == 0 {
			break
		}
		data := wire.ConsumeQueueData{PhysicOffset: int64(u.Phy), PhysicSize: u.Size, TagsCode: int64(u.Tags)}
		if u.Tags.IsExtAddress() {
			data.Msg = fmt.Sprint("Cq extend not exist!addr: ", int64(u.Tags))
		}
		body.QueueData = append(body.QueueData, data)
	}
	if err := c.Err(); err != nil {
		r.awaits(err)
		return failure(wire.ResponseSystemError, "the queue cannot be read: "+err.Error())
	}
	return success(nil, wire.EncodeBody(body))
}
