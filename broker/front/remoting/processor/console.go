package processor

import (
	"fmt"

	"peregrine/wire"
)

// viewQueryBytesMax is above the longest query that the console sends.
const viewQueryBytesMax = 4 << 10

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
	return listPending(r, h, func(count int, match func([]byte) bool) (wire.PendingList, error) {
		return s.Timers.List(r.Context, count, match)
	})
}

// listTransactions serves LIST_TRANSACTIONS.
func (s *service) listTransactions(r *Request, h wire.ListPendingRequestHeader) wire.Reply {
	return listPending(r, h, s.Transactions.List)
}

func listPending(r *Request, h wire.ListPendingRequestHeader, list func(int, func([]byte) bool) (wire.PendingList, error)) wire.Reply {
	if h.MaxNum < 1 || h.MaxNum > wire.PendingMax {
		return failure(wire.ResponseInvalidParameter, fmt.Sprintf("maxNum must be from 1 to %d", wire.PendingMax))
	}
	if h.Topic != "" && !r.Access.MayGet([]byte(h.Topic)) {
		return failure(wire.ResponseNoPermission, "no permission to list the messages of this topic; that needs Get on the topic")
	}
	found, err := list(int(h.MaxNum), func(topic []byte) bool {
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
