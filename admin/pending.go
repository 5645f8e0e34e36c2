package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"peregrine/wire"
)

// PendingMessage is a timer that is not due, or a transaction that is not decided.
type PendingMessage struct {
	Broker string `json:"broker"`
	wire.PendingMessage
}

// Pending sends LIST_TIMERS or LIST_TRANSACTIONS to all masters, and returns the first count
// messages. topic may be empty. If a broker has given up early, it also reports that; see
// incomplete.
func (c *Client) Pending(ctx context.Context, code wire.RequestCode, topic string, count int32) ([]PendingMessage, error) {
	brokers, err := c.Brokers(ctx)
	if err != nil {
		return nil, err
	}
	lists, err := askEach[wire.PendingList](ctx, c, brokers, code, wire.ListPendingRequestHeader{Topic: topic, MaxNum: count})
	if err != nil {
		return nil, err
	}
	var all []PendingMessage
	more := false
	for i, list := range lists {
		more = more || list.More
		if list.More && len(list.Messages) < int(count) {
			err = fmt.Errorf("%s has stopped searching at a limit on its work, so later messages may be missing", brokers[i].Name)
		}
		for _, m := range list.Messages {
			all = append(all, PendingMessage{brokers[i].Name, m})
		}
	}
	slices.SortStableFunc(all, func(a, b PendingMessage) int { return cmp.Compare(a.Time, b.Time) })
	if more || len(all) > int(count) {
		c.note("the list ends at a limit; there may be more")
	}
	return all[:min(len(all), int(count))], c.incomplete(err)
}
