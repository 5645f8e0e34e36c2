package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"peregrine/internal/message"
	"peregrine/wire"
)

// PendingMessage is a timer or a delayed message that is not due, or an open transaction.
type PendingMessage struct {
	Broker string `json:"broker"`
	wire.PendingMessage
}

// Pending sends LIST_TIMERS or LIST_TRANSACTIONS to all masters, and returns the first h.MaxNum
// messages. If a broker has given up early, it also reports that; see incomplete.
func (c *Client) Pending(ctx context.Context, code wire.RequestCode, h wire.ListPendingRequestHeader) ([]PendingMessage, error) {
	brokers, err := c.Brokers(ctx)
	if err != nil {
		return nil, err
	}
	lists, err := askEach[wire.PendingList](ctx, c, brokers, code, h)
	if err != nil {
		return nil, err
	}
	var all []PendingMessage
	more := false
	for i, list := range lists {
		more = more || list.More
		if list.More && len(list.Messages) < int(h.MaxNum) {
			err = fmt.Errorf("%s has stopped searching at a limit on its work, so later messages may be missing", brokers[i].Name)
		}
		for _, m := range list.Messages {
			all = append(all, PendingMessage{brokers[i].Name, m})
		}
	}
	slices.SortStableFunc(all, func(a, b PendingMessage) int { return cmp.Compare(a.Time, b.Time) })
	if more || len(all) > int(h.MaxNum) {
		c.note("the list ends at a limit; there may be more")
	}
	return all[:min(len(all), int(h.MaxNum))], c.incomplete(err)
}

// FindPending returns the pending messages of a topic that have an id or a key, up to count of each
// kind and broker, by their times. It warns if there may be more.
func (c *Client) FindPending(ctx context.Context, topic, key string, count int32) (found []PendingMessage) {
	route, err := c.Route(ctx, topic)
	if err != nil {
		return nil
	}
	brokers, isPartial := BrokersOf(route), false
	for _, code := range []wire.RequestCode{wire.RequestListTimers, wire.RequestListTransactions} {
		h := wire.ListPendingRequestHeader{Topic: topic, MaxNum: min(count, wire.PendingMax), Key: key, Delayed: true}
		lists, err := askEach[wire.PendingList](ctx, c, brokers, code, h)
		// Ask for more only where that is needed, because an older broker refuses a larger count.
		for i, list := range lists {
			if list.More && len(list.Messages) == wire.PendingMax && count > wire.PendingMax {
				h.MaxNum = count
				var longer wire.PendingList
				if c.Get(ctx, brokers[i], code, h, &longer) == nil {
					lists[i] = longer
				}
			}
		}
		isPartial = isPartial || err != nil
		for i, list := range lists {
			isPartial = isPartial || list.More
			for _, m := range list.Messages {
				found = append(found, PendingMessage{brokers[i].Name, m})
			}
		}
	}
	slices.SortStableFunc(found, func(a, b PendingMessage) int { return cmp.Compare(a.Time, b.Time) })
	if isPartial {
		c.note("not all messages that wait for their time or their transaction could be searched")
	}
	return found
}

// ViewPending returns the pending timer or the open transaction that has an id, from each broker of
// a topic that has such a message. The error comes with what the other brokers have returned.
func (c *Client) ViewPending(ctx context.Context, topic, id string) ([]*Record, error) {
	route, err := c.Route(ctx, topic)
	if err != nil {
		return nil, err
	}
	lists, err := Each(BrokersOf(route), func(b Server) ([]*Record, error) {
		response, err := c.Call(ctx, b, wire.RequestViewPending, wire.PendingMessageRequestHeader{Topic: topic, MsgID: id}, nil)
		if RejectedWith(err, wire.ResponseQueryNotFound) {
			return nil, nil
		} else if err != nil {
			return nil, err
		}
		return parseRecords(b, response.Body)
	})
	return slices.Concat(lists...), err
}

// IsTimer reports whether a record of ViewPending is a timer. Otherwise it is a half message.
func (r *Record) IsTimer() bool { return string(r.Topic) == message.TimerTopic }

// EndPending applies an action, such as wire.CancelTimer, to a record of ViewPending. The user
// needs Update and Pub on the topic.
func (c *Client) EndPending(ctx context.Context, m *Record, action string) error {
	h := wire.EndPendingRequestHeader{Topic: m.Property(message.PropertyRealTopic), MsgID: m.ID(), Action: action}
	return c.perform(ctx, m.Broker, wire.RequestEndPending, h, nil)
}
