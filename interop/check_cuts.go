package interop

import (
	"cmp"
	"slices"
	"time"
)

// cutsDeliveryMax is the longest that a broken connection may delay a message.
const cutsDeliveryMax = 100 * time.Second

// cutsHistory is the events of the scenario "cuts". A sent event has an id, a time, and on the
// topic fifo a queue. A finished event is one call of a listener, from From to AtMs.
type cutsHistory []Event

// firstCalls returns the earliest call for each message.
func (h cutsHistory) firstCalls() map[string]Event {
	first := map[string]Event{}
	for _, e := range named(h, "finished") {
		if earlier, again := first[e.ID]; !again || e.From < earlier.From {
			first[e.ID] = e
		}
	}
	return first
}

// missing lists the messages that no listener has finished.
func (h cutsHistory) missing() (found problems) {
	first := h.firstCalls()
	for _, e := range named(h, "sent") {
		if _, got := first[e.ID]; !got {
			found.addf("%s, sent at %s, has not arrived", e.ID, timeOfDay(e.AtMs))
		}
	}
	return found
}

// slowest returns the message that took longest to reach a listener.
func (h cutsHistory) slowest() (id string, took time.Duration) {
	first := h.firstCalls()
	for _, e := range named(h, "sent") {
		if d := time.Duration(first[e.ID].From-e.AtMs) * time.Millisecond; d > took {
			id, took = e.ID, d
		}
	}
	return id, took
}

// check requires that every message arrives in time, that none overtakes an earlier one of its
// queue, and that no two members work on one queue at once. Messages may be repeated.
func (h cutsHistory) check() problems {
	found := h.missing()
	if id, took := h.slowest(); took > cutsDeliveryMax {
		found.addf("%s has arrived after %v", id, took)
	}

	first := h.firstCalls()
	queues := map[string]int{}
	previous := map[int]Event{}
	for _, e := range where(named(h, "sent"), func(e Event) bool { return e.Queue != nil }) {
		queues[e.ID] = *e.Queue
		call, got := first[e.ID]
		if !got {
			continue
		}
		if before := previous[*e.Queue]; call.From < before.AtMs {
			found.addf("%s has overtaken %s at %s", e.ID, before.ID, timeOfDay(call.From))
		}
		previous[*e.Queue] = call
	}

	calls := named(h, "finished")
	slices.SortStableFunc(calls, func(a, b Event) int { return cmp.Compare(a.From, b.From) })
	clear(previous)
	for _, call := range calls {
		queue, isOrdered := queues[call.ID]
		if !isOrdered {
			continue
		}
		if before := previous[queue]; call.By != before.By && call.From < before.AtMs {
			found.addf("%s works on %s while %s works on %s, at %s", call.By, call.ID, before.By, before.ID, timeOfDay(call.From))
		}
		previous[queue] = call
	}
	return found
}
