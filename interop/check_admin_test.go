package interop

import (
	"slices"
	"testing"
)

func TestCheckRelay(t *testing.T) {
	sent, got := twoQueues("A", "t", 0, 10)
	valid := slices.Concat(sent, got, []Event{
		queryResult("running: type", "CONSUME_PASSIVELY"), queryResult("running: queues", "2"), queryResult("running: subscribed", "true"),
		queryResult("running: threads", "true"), queryResult("running without threads", "null"), rejection("running: unknown",
			1, "The Consumer <g> <unknown> not online"),
		queryResult("status", "[{0=10, 1=10}]"), queryResult("status of one", "[{0=10, 1=10}]"), queryResult("status of unknown", "[]"),
		{E: "phase", Name: "directly"}, {E: "value", Name: "directly: number", Value: 7},
		queryResult("directly", "CR_SUCCESS orderly false"),
		rejection("directly: unknown", 1, "The Consumer <g> <unknown> not online"), rejection("running: offline",
			1, "The Consumer <g> <c> not online"),
		rejection("status: offline", 1, "No Any Consumer online"),
	})
	phase := position(t, valid, "phase", "directly")
	again := got[0]
	again.Flag = 7
	valid = slices.Insert(valid, phase+1, again)
	accepts(t, "valid", checkRelay(valid))
	for at, e := range valid {
		if e.E == "query" {
			rejects(t, e.Name, e.Name, checkRelay(mutated(valid, at, func(e *Event) { e.Out += "?" })))
		}
	}
	rejects(t, "not consumed", "0 arrived", checkRelay(slices.Delete(slices.Clone(valid), phase+1, phase+2)))
	rejects(t, "another one", "directly: number", checkRelay(mutated(valid, phase+1, func(e *Event) { e.Flag = 8 })))
	rejects(t, "twice", "2 arrived", checkRelay(slices.Insert(slices.Clone(valid), phase+1, again)))
	rejects(t, "before", "2 times", checkRelay(slices.Insert(slices.Clone(valid), phase, got[0])))
	rejects(t, "never", "nothing was consumed directly", checkRelay(slices.Delete(slices.Clone(valid), phase, phase+1)))
}

func TestCheckTimeSpans(t *testing.T) {
	_, got := twoQueues("A", "t", 0, 15) // stored at 1000 + 10 times the offset
	span := func(queue int) Event {
		q, _ := queueAndOffset(queue, 0)
		return Event{E: "span", Queue: q, Min: 1_000, Max: 1_140, TimeMs: 1_090, Ms: 905, From: 2_000, AtMs: 2_010}
	}
	valid := append(got, span(0), span(1))
	for what, change := range map[string]func(*Event){
		"the oldest": func(e *Event) { e.Min = -1 }, "the newest": func(e *Event) { e.Max = 1_130 },
		"the consumed": func(e *Event) { e.TimeMs = 1_100 },
	} {
		rejects(t, what, "store times are", checkTimeSpans(mutated(valid, len(got), change)))
	}
	accepts(t, "valid", checkTimeSpans(valid))
	rejects(t, "too late", "want 900 to 910", checkTimeSpans(mutated(valid, len(got), func(e *Event) { e.Ms = 911 })))
	rejects(t, "too early", "want 900 to 910", checkTimeSpans(mutated(valid, len(got), func(e *Event) { e.Ms = 0 })))
	rejects(t, "one queue", "2 expected", checkTimeSpans(valid[:len(valid)-1]))
}

func TestCheckClone(t *testing.T) {
	first, gotFirst := twoQueues("A", "first", 0, 10)
	second, gotSecond := twoQueues("T", "second", 10, 15)
	said := []Event{rejection("to an unknown group", 26, "Group g not exist!"), queryResult("by the tool", "done"),
		queryResult("by the broker", "done")}
	run := func(tool, broker []Event) []Event {
		return slices.Concat(first, gotFirst, said, second, relabel("T", tool), relabel("B", broker))
	}
	accepts(t, "valid", checkClone(run(gotSecond, gotSecond)))
	rejects(t, "from the start", "was not sent", checkClone(run(slices.Concat(gotFirst, gotSecond), gotSecond)))
	rejects(t, "from the end", "10 lost", checkClone(run(gotSecond, nil)))
	rejects(t, "a little too far", "1 lost", checkClone(run(gotSecond, gotSecond[1:])))
	said[0] = queryResult("to an unknown group", "done")
	rejects(t, "group created", "want code 26", checkClone(run(gotSecond, gotSecond)))
	said = said[:1]
	rejects(t, "not done", "by the broker", checkClone(run(gotSecond, gotSecond)))
}

func TestCheckSkip(t *testing.T) {
	backlog, gotBacklog := twoQueues("A", "backlog", 0, 10)
	fresh, gotFresh := twoQueues("A", "new", 10, 15)
	run := func(before, after []Event, to string) []Event {
		return slices.Concat(backlog, before, []Event{queryResult("skipped to", to)}, fresh, after)
	}
	const end = "[{0=10, 1=10}]"
	accepts(t, "valid", checkSkip(run(gotBacklog[:2], gotFresh, end)))
	rejects(t, "not skipped", "2 expected", checkSkip(run(gotBacklog, gotFresh, end)))
	rejects(t, "never began", "2 expected", checkSkip(run(nil, gotFresh, end)))
	rejects(t, "stops", "lost", checkSkip(run(gotBacklog[:2], nil, end)))
	rejects(t, "new ones skipped", "2 lost", checkSkip(run(gotBacklog[:2], gotFresh[2:], end)))
	rejects(t, "repeats", "2 times", checkSkip(run(gotBacklog[:2], slices.Concat(gotFresh, gotFresh[:1]), end)))
	rejects(t, "elsewhere", "want", checkSkip(run(gotBacklog[:2], gotFresh, "[{0=10, 1=9}]")))
	rejects(t, "nothing", "20 expected", checkSkip(nil))
}

func TestCheckTrace(t *testing.T) {
	sent, got := pair("a", 0, 0)
	valid := []Event{sent, queryResult("trace", "true DefaultRegion"), got,
		{E: "traced", Name: "Pub", Group: "G-trace-p-1", Topic: "T", ID: "a"},
		{E: "traced", Name: "SubBefore", Group: "G-trace-g-1", ID: "a"}, {E: "traced", Name: "SubAfter", ID: "a"}}
	accepts(t, "valid", checkTrace(valid))
	for at := 3; at < 6; at++ {
		name := valid[at].Name
		rejects(t, "no "+name, "0 records "+name, checkTrace(slices.Delete(slices.Clone(valid), at, at+1)))
		rejects(t, "two "+name, "2 records "+name, checkTrace(append(slices.Clone(valid), valid[at])))
		rejects(t, "another message", name+" is about", checkTrace(mutated(valid, at, func(e *Event) { e.ID = "b" })))
	}
	rejects(t, "another topic", "topic U", checkTrace(mutated(valid, 3, func(e *Event) { e.Topic = "U" })))
	rejects(t, "another group", "SubBefore: group", checkTrace(mutated(valid, 4, func(e *Event) { e.Group = "G-trace-p-1" })))
	rejects(t, "another kind", "other records",
		checkTrace(append(slices.Clone(valid), Event{E: "traced", Name: "EndTransaction", ID: "a"})))
	rejects(t, "off", "trace:", checkTrace(mutated(valid, 1, func(e *Event) { e.Out = "false DefaultRegion" })))
	rejects(t, "lost", "lost", checkTrace(slices.Delete(slices.Clone(valid), 2, 3)))
}
