package interop

import (
	"strings"
	"time"
)

// steadyClients are the clients of java/Steady.java. Each consumes every message.
var steadyClients = []string{"remoting", "grpc"}

// steadyProducers is how many producers that program has: one for each client and topic.
const steadyProducers = 8

// steadyHistory is the events of java/Steady.java. A sent event has the time at which the call
// ended, and includes the commit, rollback or recall that its tag names.
type steadyHistory []Event

// sends returns the sends that ended after from, successful or not.
func (h steadyHistory) sends(from time.Time) []Event {
	return where(h, func(e Event) bool { return e.E == "sent" && e.AtMs >= from.UnixMilli() })
}

// firstDeliveries returns the index of the event in which a client first got each message.
func (h steadyHistory) firstDeliveries(client string) map[string]int {
	first := map[string]int{}
	for i, e := range h {
		if _, again := first[e.ID]; e.E == "got" && e.By == client && !again {
			first[e.ID] = i
		}
	}
	return first
}

// checkSends requires that no send since from has failed or has taken longer than limit.
func (h steadyHistory) checkSends(from time.Time, limit time.Duration) (found problems) {
	for _, e := range h.sends(from) {
		if e.Error != "" || e.Ms > limit.Milliseconds() {
			found.addf("%s (%s) ended at %s after %d ms: %.500s", e.ID, e.Tag, timeOfDay(e.AtMs), e.Ms, e.Error)
		}
	}
	return found
}

// outages returns each producer's longest time without a successful send between from and to.
func (h steadyHistory) outages(from, to time.Time) map[string]time.Duration {
	longest := map[string]time.Duration{}
	last := map[string]time.Time{}
	for _, e := range named(h, "sent") {
		last[e.By] = from
	}
	for _, e := range h.sends(from) {
		if at := time.UnixMilli(e.AtMs); e.Error == "" && at.Before(to) {
			longest[e.By] = max(longest[e.By], at.Sub(last[e.By]))
			last[e.By] = at
		}
	}
	for producer, at := range last {
		longest[producer] = max(longest[producer], to.Sub(at)).Round(time.Millisecond)
	}
	return longest
}

// missing lists the acknowledged messages that a client has not got yet.
func (h steadyHistory) missing() (found problems) {
	for _, client := range steadyClients {
		first := h.firstDeliveries(client)
		for _, e := range named(h, "sent") {
			if _, got := first[e.ID]; !got && e.Error == "" && e.Tag != "rollback" && e.Tag != "recall" {
				found.addf("%s never got %s (%s), sent at %s", client, e.ID, e.Tag, timeOfDay(e.AtMs))
			}
		}
	}
	return found
}

// checkDeliveries requires that nothing arrives after a rollback or a recall, and that no message
// overtakes an acknowledged one of its message group. Messages may be repeated.
func (h steadyHistory) checkDeliveries() (found problems) {
	for _, client := range steadyClients {
		first := h.firstDeliveries(client)
		previous := map[string]int{}
		for _, e := range named(h, "sent") {
			i, got := first[e.ID]
			switch {
			case !got:
			case e.Tag == "rollback", e.Tag == "recall" && e.Error == "":
				found.addf("%s got %s despite its %s at %s", client, e.ID, e.Tag, timeOfDay(e.AtMs))
			case e.Group != "" && e.Error == "":
				if before := previous[e.Group]; i < before {
					found.addf("%s got %s before %s, at %s", client, e.ID, h[before].ID, timeOfDay(h[i].AtMs))
				}
				previous[e.Group] = i
			}
		}
	}
	return found
}

// slowestDelivery returns the plain or FIFO message that took longest to reach a client.
func (h steadyHistory) slowestDelivery(client string, from time.Time) (sent Event, took time.Duration) {
	first := h.firstDeliveries(client)
	for _, e := range h.sends(from) {
		i, got := first[e.ID]
		if d := time.Duration(h[i].AtMs-e.AtMs) * time.Millisecond; got && isImmediate(e) && d > took {
			sent, took = e, d
		}
	}
	return sent, took
}

// isImmediate reports whether a sent message waits for neither a timer nor a transaction.
func isImmediate(e Event) bool { return e.Group != "" || strings.HasSuffix(e.By, "/plain") }

func timeOfDay(ms int64) string { return time.UnixMilli(ms).Format("15:04:05.000") }
