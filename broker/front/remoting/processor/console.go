package processor

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"peregrine/wire"
)

// viewQueryBytesMax is above the longest query that the console sends.
const viewQueryBytesMax = 4 << 10

// delayedTimeMax is for how long one request may read the messages that have a delay level.
const delayedTimeMax = time.Second

// consoleView serves GET_CONSOLE_VIEW.
func (s *service) consoleView(r *Request, h wire.ConsoleViewRequestHeader) wire.Reply {
	if len(h.Query) > viewQueryBytesMax {
		return failure(wire.ResponseInvalidParameter, fmt.Sprintf("the query has more than %d bytes", viewQueryBytesMax))
	}
	if s.ConsoleView == nil {
		return failure(wire.ResponseSystemError, "this broker has no console")
	}
	body, err := s.ConsoleView(h, r.Access)
	if err != nil {
		return failure(wire.ResponseInvalidParameter, err.Error())
	}
	return success(nil, body)
}

// listTimers serves LIST_TIMERS.
func (s *service) listTimers(r *Request, h wire.ListPendingRequestHeader) wire.Reply {
	return listPending(r, h, func(count int, key string, match func([]byte) bool) (wire.PendingList, error) {
		list, err := s.Timers.List(r.Context, count, key, match)
		if !h.Delayed {
			return list, err
		}
		delayed := s.Delays.List(count, key, match, time.Now().Add(delayedTimeMax))
		all := append(list.Messages, delayed.Messages...)
		slices.SortStableFunc(all, func(a, b wire.PendingMessage) int { return cmp.Compare(a.Time, b.Time) })
		list.Messages = all[:min(len(all), count)]
		list.More = list.More || delayed.More || len(all) > count
		return list, err
	})
}

// listTransactions serves LIST_TRANSACTIONS.
func (s *service) listTransactions(r *Request, h wire.ListPendingRequestHeader) wire.Reply {
	return listPending(r, h, s.Transactions.List)
}

type pendingLister func(count int, key string, match func(topic []byte) bool) (wire.PendingList, error)

func listPending(r *Request, h wire.ListPendingRequestHeader, list pendingLister) wire.Reply {
	most := int32(wire.PendingMax)
	if h.Key != "" {
		most = wire.PendingWithKeyMax
	}
	if h.MaxNum < 1 || h.MaxNum > most {
		return failure(wire.ResponseInvalidParameter, fmt.Sprintf("maxNum must be from 1 to %d", most))
	}
	if h.Topic != "" && !r.Access.MayGet([]byte(h.Topic)) {
		return failure(wire.ResponseNoPermission, "no permission to list the messages of this topic; that needs Get on the topic")
	}
	found, err := list(int(h.MaxNum), h.Key, func(topic []byte) bool {
		isWanted := h.Topic == "" || h.Topic == string(topic)
		isHidden := isWanted && !r.Access.MayGet(topic)
		r.hasHidden = r.hasHidden || isHidden
		return isWanted && !isHidden
	})
	if err != nil {
		return r.unreadable(err)
	}
	return jsonReply(found)
}
