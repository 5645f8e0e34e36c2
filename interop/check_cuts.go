package interop

import (
	"cmp"
	"slices"
	"time"
)

// CutsDeliveryMax is the longest that a broken connection may delay a message.
const CutsDeliveryMax = 100 * time.Second

// CutsHistory is the events of the scenario "cuts". A sent event has an id, a time, and on the
// topic fifo a queue. A finished event is one call of a listener, from From to AtMs.
type CutsHistory []Event

// FirstCalls returns the earliest call for each message.
func (h CutsHistory) FirstCalls() map[string]Event {
	first := map[string]Event{}
	for _, e := range OfKind(h, "finished") {
		if earlier, again := first[e.ID]; !again || e.From < earlier.From {
			first[e.ID] = e
		}
	}
	return first
}

// Missing lists the messages that no listener has finished.
func (h CutsHistory) Missing() (found Problems) {
	first := h.FirstCalls()
	for _, e := range OfKind(h, "sent") {
		if _, got := first[e.ID]; !got {
			found.Addf("%s, sent at %s, has not arrived", e.ID, TimeOfDay(e.AtMs))
		}
	}
	return found
}

// Slowest returns the message that took longest to reach a listener.
func (h CutsHistory) Slowest() (id string, took time.Duration) {
	first := h.FirstCalls()
	for _, e := range OfKind(h, "sent") {
		if d := time.Duration(first[e.ID].From-e.AtMs) * time.Millisecond; d > took {
			id, took = e.ID, d
		}
	}
	return id, took
}

// Check requires that every message arrives in time, that none overtakes an earlier one of its
// queue, and that no two members work on one queue at once. Messages may be repeated.
func (h CutsHistory) Check() Problems {
	found := h.Missing()
	if id, took := h.Slowest(); took > CutsDeliveryMax {
		found.Addf("%s has arrived after %v", id, took)
	}

	first := h.FirstCalls()
	queues := map[string]int{}
	previous := map[int]Event{}
	for _, e := range Where(OfKind(h, "sent"), func(e Event) bool { return e.Queue != nil }) {
		queues[e.ID] = *e.Queue
		call, got := first[e.ID]
		if !got {
			continue
		}
		if before := previous[*e.Queue]; call.From < before.AtMs {
			found.Addf("%s has overtaken %s at %s", e.ID, before.ID, TimeOfDay(call.From))
		}
		previous[*e.Queue] = call
	}

	calls := OfKind(h, "finished")
	slices.SortStableFunc(calls, func(a, b Event) int { return cmp.Compare(a.From, b.From) })
	clear(previous)
	for _, call := range calls {
		queue, isOrdered := queues[call.ID]
		if !isOrdered {
			continue
		}
		if before := previous[queue]; call.By != before.By && call.From < before.AtMs {
			found.Addf("%s works on %s while %s works on %s, at %s", call.By, call.ID, before.By, before.ID, TimeOfDay(call.From))
		}
		previous[queue] = call
	}
	return found
}
