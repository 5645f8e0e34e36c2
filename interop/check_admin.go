package interop

import (
	"slices"
	"strings"
)

// checkQuery verifies that the named query was reported once and returned want.
func checkQuery(events []Event, name, want string) (found Problems) {
	results := Where(events, func(e Event) bool { return e.E == "query" && e.Name == name })
	if len(results) != 1 {
		found.Addf("%s: reported %d times", name, len(results))
	} else if a := results[0]; a.Code != 0 || a.Out != want {
		found.Addf("%s: %q (code %d %s), want %q", name, a.Out, a.Code, a.Remark, want)
	}
	return found
}

// checkQueryRejected verifies that the named query failed with code and a remark containing all
// parts.
func checkQueryRejected(events []Event, name string, code int, parts ...string) (found Problems) {
	results := Where(events, func(e Event) bool { return e.E == "query" && e.Name == name })
	if len(results) != 1 {
		found.Addf("%s: reported %d times", name, len(results))
		return found
	}
	a := results[0]
	if a.Code != code || a.Out != "" {
		found.Addf("%s: code %d %s%s, want code %d", name, a.Code, a.Remark, a.Out, code)
	}
	for _, part := range parts {
		if !strings.Contains(a.Remark, part) {
			found.Addf("%s: %q lacks %q", name, a.Remark, part)
		}
	}
	return found
}

// checkRelay verifies that admin requests are relayed to the consumer and that "consume directly"
// redelivers one message.
func checkRelay(events []Event) (found Problems) {
	found.addAll(checkQuery(events, "running: type", "CONSUME_PASSIVELY"))
	found.addAll(checkQuery(events, "running: queues", "2"))
	found.addAll(checkQuery(events, "running: subscribed", "true"))
	found.addAll(checkQuery(events, "running: threads", "true"))
	found.addAll(checkQuery(events, "running without threads", "null"))
	found.addAll(checkQueryRejected(events, "running: unknown", 1, "unknown", "not online"))
	found.addAll(checkQuery(events, "status", "[{0=10, 1=10}]"))
	found.addAll(checkQuery(events, "status of one", "[{0=10, 1=10}]"))
	found.addAll(checkQuery(events, "status of unknown", "[]"))
	found.addAll(checkQuery(events, "directly", "CR_SUCCESS orderly false"))
	found.addAll(checkQueryRejected(events, "directly: unknown", 1, "unknown", "not online"))
	found.addAll(checkQueryRejected(events, "running: offline", 1, "not online"))
	found.addAll(checkQueryRejected(events, "status: offline", 1))
	at := slices.IndexFunc(events, func(e Event) bool { return e.E == "phase" && e.Name == "directly" })
	if at < 0 {
		found.Addf("nothing was consumed directly")
		return found
	}
	found.addAll(checkExactlyOnce(OfKind(events, "sent"), OfKind(events[:at], "got")))
	again := OfKind(events[at:], "got")
	if len(again) != 1 {
		found.Addf("consuming one message directly: %d arrived", len(again))
		return found
	}
	found.addAll(checkValue(events, "directly: number", int64(again[0].Flag)))
	return found
}

// checkTimeSpans verifies each queue's oldest, newest and last consumed store times and the age of
// its first unconsumed message. The scenario finally consumes everything, which reveals the true
// store times.
func checkTimeSpans(events []Event) (found Problems) {
	spans := OfKind(events, "span")
	if len(spans) != 2 {
		found.Addf("%d queues reported, 2 expected", len(spans))
	}
	for _, span := range spans {
		stored := map[int64]int64{}
		for _, e := range OfKind(events, "got") {
			if *e.Queue == *span.Queue {
				stored[*e.Offset] = e.StoredMs
			}
		}
		if span.Min != stored[0] || span.TimeMs != stored[9] || span.Max != stored[14] {
			found.Addf("queue %d: from %d to %d, consumed up to %d; store times are %d, %d, %d",
				*span.Queue, span.Min, span.Max, span.TimeMs, stored[0], stored[14], stored[9])
		}
		if shortest, longest := span.From-stored[10], span.AtMs-stored[10]; span.Ms < shortest || span.Ms > longest {
			found.Addf("queue %d: lag %d ms, want %d to %d", *span.Queue, span.Ms, shortest, longest)
		}
	}
	return found
}

// checkClone verifies that the cloned groups start at the source group's offsets.
func checkClone(events []Event) (found Problems) {
	found.addAll(checkQueryRejected(events, "to an unknown group", 26))
	found.addAll(checkQuery(events, "by the tool", "done"))
	found.addAll(checkQuery(events, "by the broker", "done"))
	for by, tag := range map[string]string{"A": "first", "T": "second", "B": "second"} {
		found.addAll(checkExactlyOnce(Where(events, func(e Event) bool { return e.E == "sent" && e.Tag == tag }),
			Where(events, func(e Event) bool { return e.E == "got" && e.By == by })))
	}
	return found
}

// checkSkip verifies that the consumer receives all new messages but only the two backlog messages
// that its threads had already started.
func checkSkip(events []Event) (found Problems) {
	found.addAll(checkQuery(events, "skipped to", "[{0=10, 1=10}]"))
	tagged := func(name, tag string) []Event {
		return Where(events, func(e Event) bool { return e.E == name && e.Tag == tag })
	}
	if n := len(tagged("sent", "backlog")); n != 20 {
		found.Addf("a backlog of %d, 20 expected", n)
	}
	if n := len(tagged("got", "backlog")); n != 2 {
		found.Addf("%d of the backlog arrived, 2 expected", n)
	}
	found.addAll(checkExactlyOnce(tagged("sent", "new"), tagged("got", "new")))
	return found
}

// checkTrace verifies that the message produced one Pub, one SubBefore and one SubAfter trace
// record.
func checkTrace(events []Event) (found Problems) {
	found.addAll(checkQuery(events, "trace", "true DefaultRegion"))
	sent := OfKind(events, "sent")
	found.addAll(checkExactlyOnce(sent, OfKind(events, "got")))
	records := map[string]int{}
	for _, r := range OfKind(events, "traced") {
		records[r.Name]++
		if len(sent) != 1 || r.ID != sent[0].ID {
			found.Addf("%s is about message %s", r.Name, r.ID)
		}
		if r.Name == "Pub" && (!strings.Contains(r.Group, "-p-") || len(sent) == 1 && r.Topic != sent[0].Topic) {
			found.Addf("Pub: group %s, topic %s", r.Group, r.Topic)
		}
		if r.Name == "SubBefore" && !strings.Contains(r.Group, "-g-") {
			found.Addf("SubBefore: group %s", r.Group)
		}
	}
	for _, name := range []string{"Pub", "SubBefore", "SubAfter"} {
		if records[name] != 1 {
			found.Addf("%d records %s, 1 expected", records[name], name)
		}
		delete(records, name)
	}
	if len(records) > 0 {
		found.Addf("other records: %v", records)
	}
	return found
}
