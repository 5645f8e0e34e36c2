package interop

import (
	"fmt"
	"slices"
	"testing"
)

func queryResult(name, text string) Event { return Event{E: "query", Name: name, Out: text} }

func rejection(name string, code int, remark string) Event {
	return Event{E: "query", Name: name, Code: code, Remark: remark}
}

// position returns the index of the event with the given kind and name.
func position(t *testing.T, events []Event, kind, name string) int {
	t.Helper()
	at := slices.IndexFunc(events, func(e Event) bool { return e.E == kind && e.Name == name })
	if at < 0 {
		t.Fatalf("no %s event named %s", kind, name)
	}
	return at
}

func TestCheckQuery(t *testing.T) {
	events := []Event{queryResult("a", "yes"), rejection("b", 1, "the host is not online")}
	accepts(t, "valid", checkQuery(events, "a", "yes"))
	rejects(t, "another", "want \"no\"", checkQuery(events, "a", "no"))
	rejects(t, "missing", "reported 0 times", checkQuery(events, "c", ""))
	rejects(t, "twice", "reported 2 times", checkQuery(append(events, events[0]), "a", "yes"))
	rejects(t, "refused", "not online", checkQuery(events, "b", ""))
	accepts(t, "refused", checkQueryRejected(events, "b", 1, "host", "not online"))
	rejects(t, "another code", "want code 2", checkQueryRejected(events, "b", 2))
	rejects(t, "another remark", "lacks", checkQueryRejected(events, "b", 1, "offline"))
	rejects(t, "not refused", "want code 1", checkQueryRejected(events, "a", 1))
	rejects(t, "not asked", "reported 0 times", checkQueryRejected(events, "c", 1))
}

// strategies returns the events of a successful "strategies" scenario.
func strategies() (events []Event) {
	for when, members := range map[string][2]string{"circle": {"A", "B"}, "hash": {"C", "D"}} {
		queues, owner := 8, func(queue int) int { return queue % 2 }
		if when == "hash" {
			queues, owner = 32, func(queue int) int { return min(1, queue/12) }
		}
		shares := [2]Event{}
		for i, by := range members {
			shares[i] = Event{E: "assigned", When: when, By: by, Ms: 3}
		}
		for queue := range queues {
			shares[owner(queue)].Queues = append(shares[owner(queue)].Queues, queue)
		}
		events = append(events, shares[:]...)
		for queue := range queues {
			sent, got := pair(fmt.Sprint(when, queue), queue, 0)
			sent.Topic, got.Topic, sent.Tag, got.Tag, got.By = when, when, when, when, members[owner(queue)]
			events = append(events, sent, got)
		}
	}
	return events
}

func TestCheckStrategies(t *testing.T) {
	valid := strategies()
	check := func(events []Event) Problems {
		return checkStrategies(events, OfKind(events, "sent"), OfKind(events, "got"))
	}
	share := func(by string) int {
		return slices.IndexFunc(valid, func(e Event) bool { return e.E == "assigned" && e.By == by })
	}
	got := slices.IndexFunc(valid, func(e Event) bool { return e.E == "got" && e.By == "C" })
	accepts(t, "valid", check(valid))
	averaged := mutated(mutated(valid, share("A"), func(e *Event) { e.Queues = []int{0, 1, 2, 3} }), share("B"),
		func(e *Event) { e.Queues = []int{4, 5, 6, 7} })
	rejects(t, "averaged", "every second one", check(averaged))
	rejects(t, "two owners", "held by", check(mutated(valid, share("D"), func(e *Event) { e.Queues = append([]int{3}, e.Queues...) })))
	rejects(t, "no owner", "31 of 32", check(mutated(valid, share("D"), func(e *Event) { e.Queues = e.Queues[1:] })))
	rejects(t, "nothing for one", "holds []", check(mutated(valid, share("D"), func(e *Event) { e.Queues = nil })))
	rejects(t, "never", "-1 ms", check(mutated(valid, share("D"), func(e *Event) { e.Ms = -1 })))
	rejects(t, "another's", `the queue was "C"'s`, check(mutated(valid, got, func(e *Event) { e.By = "D" })))
	rejects(t, "lost", "1 lost", check(slices.Delete(slices.Clone(valid), got, got+1)))
	rejects(t, "nothing", "no assignment reported", check(nil))
}

func TestCheckHeartbeats(t *testing.T) {
	sent, got := pair("a", 0, 0)
	valid := []Event{sent, got, queryResult("brokers that know fingerprints", "1"), queryResult("subscribed", "[t]"),
		queryResult("subscribed to another", "[other, t]"),
		queryResult("unsubscribed", "[t]"), rejection("unregistered", 206, "the consumer group[g] not online")}
	accepts(t, "valid", checkHeartbeats(valid))
	for at := 2; at < 6; at++ {
		rejects(t, valid[at].Name, valid[at].Name, checkHeartbeats(mutated(valid, at, func(e *Event) { e.Out = "[]" })))
	}
	rejects(t, "still there", "want code 206",
		checkHeartbeats(mutated(valid, 6, func(e *Event) { *e = queryResult("unregistered", "[t]") })))
	rejects(t, "lost", "lost", checkHeartbeats(slices.Delete(slices.Clone(valid), 1, 2)))
}

func TestCheckClientConfig(t *testing.T) {
	const off = "The broker does not support consumer to filter message by SQL92"
	valid := []Event{queryResult("tags", "accepted"), rejection("a > 1", 1, off), rejection("a > > 1", 1, off)}
	accepts(t, "valid", checkClientConfig(valid))
	rejects(t, "no tags", "want \"accepted\"", checkClientConfig(mutated(valid, 0, func(e *Event) { *e = rejection("tags", 1, "") })))
	rejects(t, "an expression", "want code 1",
		checkClientConfig(mutated(valid, 1, func(e *Event) { *e = queryResult("a > 1", "accepted") })))
	rejects(t, "expression parsed", "want code 1", checkClientConfig(mutated(valid, 2, func(e *Event) { e.Code = 23 })))
}

func TestCheckLight(t *testing.T) {
	sent, got := pair("a", 0, 0)
	valid := []Event{sent, got, {E: "value", Name: "with offsets in light queues"}, rejection("pull of a light queue",
		17, "topic[%LMQ%x] not exist"), queryResult("end of a light queue", "{offset=0}")}
	check := func(events []Event) Problems {
		return checkLight(events, OfKind(events, "sent"), OfKind(events, "got"))
	}
	accepts(t, "valid", check(valid))
	rejects(t, "lost", "lost", check(slices.Delete(slices.Clone(valid), 1, 2)))
	rejects(t, "numbered", "want 0", check(mutated(valid, 2, func(e *Event) { e.Value = 1 })))
	rejects(t, "pulled", "want code 17", check(mutated(valid, 3, func(e *Event) { *e = queryResult("pull of a light queue", "{}") })))
	rejects(t, "dispatched", "offset=10", check(mutated(valid, 4, func(e *Event) { e.Out = "{offset=10}" })))
}
