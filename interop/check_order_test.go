package interop

import (
	"fmt"
	"slices"
	"testing"
)

// orderlyEvents returns the events of a successful "orderly" scenario. Queues 0 and 1 move from A
// to B after offset 24.
func orderlyEvents() (events []Event) {
	share := func(when, by string, queues ...int) {
		events = append(events, Event{E: "assigned", When: when, By: by, Ms: 3, Queues: queues})
	}
	share("both", "A", 0, 1)
	share("both", "B", 2, 3)
	for offset := range int64(50) {
		if offset == 20 {
			events = append(events, Event{E: "phase", Name: "busy"})
		}
		if offset == 25 {
			share("after A left", "B", 0, 1, 2, 3)
		}
		for queue := range 4 {
			sent, got := pair(fmt.Sprint(queue, "-", offset), queue, offset)
			if got.By = "B"; queue < 2 && offset < 25 {
				got.By = "A"
			}
			events = append(events, sent)
			for again := 0; ; again++ {
				got.Again = again
				finished := Event{E: "finished", By: got.By, Queue: got.Queue, Offset: got.Offset, Status: "SUCCESS"}
				if suspend := offset%5 == 0 && again < 2; suspend {
					finished.Status = "SUSPEND"
				}
				events = append(events, got, finished)
				if finished.Status == "SUCCESS" {
					break
				}
			}
		}
	}
	return events
}

func TestCheckOrderly(t *testing.T) {
	valid := orderlyEvents()
	at := func(name string, queue int, offset int64) int {
		return slices.IndexFunc(valid, func(e Event) bool { return e.E == name && *e.Queue == queue && *e.Offset == offset })
	}
	without := func(from, to int) []Event { return slices.Delete(slices.Clone(valid), from, to) }
	accepts(t, "valid", checkOrderly(valid))

	skipped := at("got", 1, 7)
	rejects(t, "skipped", "want offset 7", checkOrderly(without(skipped, skipped+2)))
	rejects(t, "lost", "lost", checkOrderly(without(skipped, skipped+2)))
	twice := slices.Insert(slices.Clone(valid), skipped+2, valid[skipped], valid[skipped+1])
	rejects(t, "repeated", "want offset 8", checkOrderly(twice))
	both := slices.Insert(slices.Clone(valid), skipped+1, mutated(valid, skipped, func(e *Event) { e.By = "B" })[skipped])
	rejects(t, "two at a time", "two owners", checkOrderly(both))
	rejects(t, "wanders", "no member left",
		checkOrderly(mutated(mutated(valid, skipped, func(e *Event) { e.By = "B" }), skipped+1, func(e *Event) { e.By = "B" })))
	rejects(t, "ended by another", "finished 7", checkOrderly(mutated(valid, skipped+1, func(e *Event) { e.By = "B" })))
	suspended := at("got", 1, 5)
	rejects(t, "not counted", "it was suspended 1 times", checkOrderly(mutated(valid, suspended+2, func(e *Event) { e.Again = 0 })))
	overtaken := slices.Clone(valid)
	overtaken[skipped], overtaken[skipped+1], overtaken[suspended], overtaken[suspended+1] = overtaken[suspended],
		overtaken[suspended+1], overtaken[skipped], overtaken[skipped+1]
	rejects(t, "overtaken while suspended", "want offset 5", checkOrderly(overtaken))

	// The new owner may repeat uncommitted messages but must not skip any.
	take := at("got", 0, 25)
	repeat := valid[at("got", 0, 24)]
	repeat.By = "B"
	again := Event{E: "finished", By: "B", Queue: repeat.Queue, Offset: repeat.Offset, Status: "SUCCESS"}
	accepts(t, "repeats at the hand-over", checkOrderly(slices.Insert(slices.Clone(valid), take, repeat, again)))
	end := at("got", 0, 26)
	rejects(t, "skips at the hand-over", "want offset 25", checkOrderly(without(take, end)))
	rejects(t, "unfinished", "still by", checkOrderly(valid[:len(valid)-1]))

	left := slices.IndexFunc(valid, func(e Event) bool { return e.When == "after A left" })
	rejects(t, "late", "at most 5000", checkOrderly(mutated(valid, left, func(e *Event) { e.Ms = notifiedRebalanceMs + 1 })))
	rejects(t, "unshared", "2 expected", checkOrderly(mutated(valid, 0, func(e *Event) { e.Queues = []int{0} })))
	rejects(t, "no member leaves", "A never left", checkOrderly(Where(valid, func(e Event) bool { return e.E != "phase" })))
	rejects(t, "too few", "200 expected", checkOrderly(valid[:100]))
	baseline := Where(valid, func(e Event) bool { return e.Status != "SUSPEND" && (e.E != "got" || e.Again == 0) })
	rejects(t, "nothing suspended", "at least 40 expected", checkOrderly(baseline))
}

// twoQueues returns the messages at offsets [from, to) of two queues, stored at time 1000 +
// 10*offset.
func twoQueues(by, tag string, from, to int64) (sent, got []Event) {
	for offset := from; offset < to; offset++ {
		for queue := range 2 {
			s, g := pair(fmt.Sprint(queue, "-", offset), queue, offset)
			s.Tag, g.Tag, g.By, g.StoredMs = tag, tag, by, 1_000+10*offset
			sent, got = append(sent, s), append(got, g)
		}
	}
	return sent, got
}

func searchOf(queue int, time, offset int64) Event {
	q, o := queueAndOffset(queue, offset)
	return Event{E: "search", Queue: q, Offset: o, TimeMs: time}
}

func TestCheckSeek(t *testing.T) {
	sent, begin := twoQueues("begin", "t", 0, 20)
	_, middle := twoQueues("middle", "t", 17, 20)
	more, end := twoQueues("end", "t", 20, 25)
	_, tail := twoQueues("time", "t", 12, 25)
	sent = append(sent, more...)
	searches := []Event{searchOf(0, 1_120, 12), searchOf(1, 1_115, 12)}
	all := func(parts ...[]Event) []Event { return slices.Concat(parts...) }
	accepts(t, "valid", checkSeek(searches, sent, all(begin, middle, end, tail)))
	rejects(t, "not from the start", "offset 1, want 0", checkSeek(searches, sent, all(begin[2:], middle, end, tail)))
	rejects(t, "too far back", "offset 16, want 17",
		checkSeek(searches, sent, all(begin, begin[32:], relabel("middle", begin[32:34]), middle, end, tail)))
	rejects(t, "old ones after the end", "offset 19, want 20",
		checkSeek(searches, sent, all(begin, middle, relabel("end", begin[38:]), end, tail)))
	rejects(t, "new ones missing", "offsets end at 24", checkSeek(searches, sent, all(begin, middle, end[:8], tail)))
	rejects(t, "not from that time", "offset 13, want 12", checkSeek(searches, sent, all(begin, middle, end, tail[2:])))
	wrong := []Event{searchOf(0, 1_121, 12), searches[1]}
	rejects(t, "another offset", "want 13", checkSeek(wrong, sent, all(begin, middle, end, tail)))
	rejects(t, "one search", "2 queues expected", checkSeek(searches[:1], sent, all(begin, middle, end, tail)))
	rejects(t, "unknown", "was not sent", checkSeek(searches, sent[2:], all(begin, middle, end, tail)))
}

func relabel(by string, list []Event) []Event {
	list = slices.Clone(list)
	for i := range list {
		list[i].By = by
	}
	return list
}

func TestCheckReset(t *testing.T) {
	early, gotEarly := twoQueues("A", "early", 0, 20)
	late, gotLate := twoQueues("A", "late", 20, 25)
	fresh, gotFresh := twoQueues("A", "new", 25, 30)
	phase := []Event{{E: "phase", Name: "reset"}}
	searches := []Event{searchOf(0, 1_195, 20), searchOf(1, 1_195, 20)}
	run := func(before, searches, again, after []Event) []Event {
		return slices.Concat(early, late, before, phase, searches, again, fresh, after)
	}
	baseline := slices.Concat(gotEarly, gotLate)
	accepts(t, "valid", checkReset(run(baseline, searches, gotLate, gotFresh)))
	rejects(t, "ignored", "lost", checkReset(run(baseline, searches, nil, gotFresh)))
	rejects(t, "too far", "was not sent", checkReset(run(baseline, searches, slices.Concat(gotEarly[38:], gotLate), gotFresh)))
	rejects(t, "twice", "2 times", checkReset(run(baseline, searches, slices.Concat(gotLate, gotLate), gotFresh)))
	rejects(t, "stops", "lost", checkReset(run(baseline, searches, gotLate, nil)))
	rejects(t, "early repeat", "2 times", checkReset(run(slices.Concat(baseline, gotLate), searches, gotLate, gotFresh)))
	wrong := []Event{searchOf(0, 1_195, 19), searches[1]}
	rejects(t, "another offset", "want 20", checkReset(run(baseline, wrong, gotLate, gotFresh)))
	rejects(t, "never", "no reset", checkReset(slices.Concat(early, baseline)))
	rejects(t, "nothing after the reset time", "20 expected", checkReset(slices.Concat(early, gotEarly, phase, searches)))
}

func TestCheckNewGroups(t *testing.T) {
	sent, got := twoQueues("", "t", 0, 30)
	all := func(first, last, timestamp []Event) []Event {
		return slices.Concat(relabel("FIRST", first), relabel("LAST", last), relabel("TIMESTAMP", timestamp))
	}
	accepts(t, "valid", checkNewGroups(sent, all(got, got, got)))
	rejects(t, "FIRST", "2 lost", checkNewGroups(sent, all(got[2:], got, got)))
	rejects(t, "LAST", "50 lost", checkNewGroups(sent, all(got, got[50:], got)))
	rejects(t, "TIMESTAMP", "40 lost", checkNewGroups(sent, all(got, got, got[40:])))
}

func TestCheckOrdered(t *testing.T) {
	var sent, got []Event
	for i := range 60 {
		s, g := pair(fmt.Sprint(i), i%5, int64(i/5))
		s.How, s.Tag, s.Queue = "ordered", fmt.Sprint("chain", i%5), nil
		if i%4 == 3 {
			s.How, s.Offset, s.OffsetID = "oneway", nil, ""
		}
		g.Tag = s.Tag
		sent, got = append(sent, s), append(got, g)
	}
	swapped := func(i, j int) []Event {
		list := slices.Clone(got)
		list[i], list[j] = list[j], list[i]
		return list
	}
	replaced := func(i, j int) []Event { // swaps the messages but not their offsets
		list := swapped(i, j)
		list[i].Offset, list[j].Offset = list[j].Offset, list[i].Offset
		return list
	}
	accepts(t, "valid", checkOrdered(sent, got))
	overtaken := mutated(sent, 8, func(e *Event) { _, e.Offset = queueAndOffset(3, 0) })
	accepts(t, "one-way is overtaken", checkOrdered(overtaken, replaced(3, 8)))
	rejects(t, "lost", "1 lost", checkOrdered(sent, got[:59]))
	rejects(t, "late", "want offset 0", checkOrdered(sent, swapped(0, 5)))
	sentOtherwise := slices.Clone(sent)
	sentOtherwise[0], sentOtherwise[5] = sentOtherwise[5], sentOtherwise[0]
	rejects(t, "another order", "next expected in chain0", checkOrdered(sentOtherwise, got))
	rejects(t, "another queue", "the others are in queue 0",
		checkOrdered(sent, mutated(got, 5, func(e *Event) { e.Queue, e.Offset = queueAndOffset(7, 0) })))
	rejects(t, "another offset", "acknowledged with offset 0",
		checkOrdered(sent, mutated(got, 0, func(e *Event) { e.Queue, e.Offset = queueAndOffset(0, 9) })))
	rejects(t, "too few", "60 expected", checkOrdered(sent[:59], got[:59]))
}

func TestCheckPullAll(t *testing.T) {
	var sent, got []Event
	for i := range 120 {
		s, g := pair(fmt.Sprint(i), 0, int64(i))
		g.By = []string{"first", "second", "even"}[i/40]
		if i >= 80 && i%2 == 0 {
			s.Tag, g.Tag = "even", "even"
		}
		if sent = append(sent, s); i < 80 || i%2 == 0 {
			got = append(got, g)
		}
	}
	accepts(t, "valid", checkPullAll(sent, got))
	rejects(t, "lost", "1 lost", checkPullAll(sent, got[1:]))
	rejects(t, "from the start again", "was not sent",
		checkPullAll(sent, append(slices.Clone(got), mutated(got, 0, func(e *Event) { e.By = "second" })[0])))
	rejects(t, "another tag", "was not sent",
		checkPullAll(sent, append(slices.Clone(got), mutated(got, 0, func(e *Event) { e.By = "even" })[0])))
	rejects(t, "too few", "120 expected", checkPullAll(sent[1:], got))
}

func TestCheckSendModes(t *testing.T) {
	events, expect := []Event{{E: "done"}, {E: "batch", Stored: 8, IDs: -1, OffsetIDs: -1}}, Expectation{BatchOne: true}
	for i := range 32 {
		s, g := pair(fmt.Sprint(i), 0, int64(i))
		s.How = []string{"sync", "async", "oneway", "batch"}[i/8]
		events = append(events, s, g)
	}
	accepts(t, "valid", CheckScenario("send", events, expect))
	accepts(t, "ids reported", CheckScenario("send", mutated(events, 1, func(e *Event) { e.IDs, e.OffsetIDs = 8, 8 }), expect))
	rejects(t, "too few ids", "must name 8 ids",
		CheckScenario("send", mutated(events, 1, func(e *Event) { e.IDs, e.OffsetIDs = 7, 8 }), expect))
	rejects(t, "too small", "must name 8 ids", CheckScenario("send", mutated(events, 1, func(e *Event) { e.Stored = 7 }), expect))
	rejects(t, "async send missing", "7 messages sent async",
		CheckScenario("send", mutated(events, 18, func(e *Event) { e.How = "sync" }), expect))
	// The batch is stored as one message.
	_, whole := pair("", 0, 24)
	whole.Keys = ""
	asOne := append(slices.Clone(events[:50]), whole)
	for i := 50; i < 66; i += 2 {
		asOne = append(asOne, events[i])
	}
	accepts(t, "a batch as one, Apache", CheckScenario("send", asOne, Expectation{}))
	rejects(t, "a batch as one", "was not sent", CheckScenario("send", asOne, expect))
	rejects(t, "a batch as eight, Apache", "one that holds the batch", CheckScenario("send", events, Expectation{}))
}

func TestCheckTrimmed(t *testing.T) {
	var sent, got []Event
	for i, tag := range []string{"gone", "early", "late", "new"} {
		s, g := twoQueues("", tag, int64(5*i), int64(5*i+5))
		sent, got = append(sent, s...), append(got, g...)
	}
	run := func(first, timestamp, last []Event) []Event {
		return slices.Concat(sent, relabel("FIRST", first), relabel("TIMESTAMP", timestamp), relabel("LAST", last), []Event{{E: "done"}})
	}
	accepts(t, "valid", CheckTrimmed(run(got[10:], got[20:], got[30:])))
	rejects(t, "undeleted", "FIRST: FIRST got", CheckTrimmed(run(got, got[20:], got[30:])))
	rejects(t, "LAST starts too early", "LAST", CheckTrimmed(run(got[10:], got[20:], got[10:])))
	rejects(t, "the last one lost", "LAST: of 10 sent: 2 lost", CheckTrimmed(run(got[10:], got[20:], got[32:])))
	rejects(t, "not from that time", "TIMESTAMP", CheckTrimmed(run(got[10:], got[10:], got[30:])))
	rejects(t, "nothing", "did not complete", CheckTrimmed(nil))
}
