package interop

import (
	"slices"
	"strings"
)

// checkOrderly verifies that each queue is consumed in order by one member at a time, that retries
// block the queue, and that a leaving member's queues move promptly.
func checkOrderly(events []Event) (found Problems) {
	sent := OfKind(events, "sent")
	if len(sent) != 200 {
		found.Addf("%d messages sent, 200 expected", len(sent))
	}
	found.addAll(checkAtLeastOnce(sent, OfKind(events, "got")))
	found.addAll(checkAssignment(events, "both", 2, orderlyRebalanceMs, "A", "B"))
	found.addAll(checkAssignment(events, "after A left", 4, notifiedRebalanceMs, "B"))
	busy := slices.IndexFunc(events, func(e Event) bool { return e.E == "phase" && e.Name == "busy" })
	if busy < 0 {
		found.Addf("A never left")
		return found
	}
	type queue struct {
		working string // the member processing offset next
		owner   string // the member that processed the last message
		next    int64  // the expected offset
		again   int    // suspensions at that offset
	}
	queues := map[int]*queue{}
	for i, event := range events {
		if event.E != "got" && event.E != "finished" {
			continue
		}
		q := queues[*event.Queue]
		if q == nil {
			q = &queue{}
			queues[*event.Queue] = q
		}
		if event.E == "finished" {
			if q.working != event.By || q.next != *event.Offset {
				found.Addf("%s finished %d of queue %d, where %q works on %d", event.By, *event.Offset, *event.Queue, q.working, q.next)
			}
			q.working = ""
			if event.Status == "SUCCESS" {
				q.next, q.again = q.next+1, 0
			} else {
				q.again++
			}
			continue
		}
		if q.working != "" {
			found.Addf("queue %d has two owners: %s got %s while %s works on %d", *event.Queue, event.By, label(event), q.working, q.next)
		}
		if q.owner != "" && q.owner != event.By {
			if i < busy {
				found.Addf("queue %d went from %s to %s although no member left", *event.Queue, q.owner, event.By)
			}
			// The new owner resumes at the committed offset and restarts the retry count. It may
			// repeat messages but not skip any.
			q.next, q.again = min(q.next, *event.Offset), 0
		}
		if *event.Offset != q.next {
			found.Addf("%s got %s, want offset %d", event.By, label(event), q.next)
			q.next = *event.Offset
		}
		if event.Again != q.again {
			found.Addf("%s got %s as retry %d, it was suspended %d times", event.By, label(event), event.Again, q.again)
		}
		q.working, q.owner = event.By, event.By
	}
	if len(queues) != 4 {
		found.Addf("%d queues had messages, 4 expected", len(queues))
	}
	for id, q := range queues {
		if q.next != 50 || q.working != "" || q.owner != "B" {
			found.Addf("queue %d ends at %d of 50, last worked on by %s, still by %q", id, q.next, q.owner, q.working)
		}
	}
	if suspended := len(Where(events, func(e Event) bool { return e.E == "finished" && e.Status == "SUSPEND" })); suspended < 40 {
		found.Addf("%d times a queue was suspended, at least 40 expected", suspended)
	}
	return found
}

// checkBothQueues applies checkOffsetRange to queues 0 and 1.
func checkBothQueues(got []Event, from, to int64) (found Problems) {
	for queue := range 2 {
		found.addAll(checkOffsetRange(Where(got, func(e Event) bool { return *e.Queue == queue }), from, to))
	}
	return found
}

// checkSeek validates the "seek" scenario, whose two queues grow from 20 to 25 messages.
func checkSeek(events, sent, got []Event) (found Problems) {
	by := func(name string) []Event { return Where(got, func(e Event) bool { return e.By == name }) }
	found.addAll(checkContent(sent, got))
	found.addAll(checkBothQueues(by("begin"), 0, 20))
	found.addAll(checkBothQueues(by("middle"), 17, 20))
	found.addAll(checkBothQueues(by("end"), 20, 25))
	searches := OfKind(events, "search")
	found.addAll(checkOffsetsByTime(searches, append(by("begin"), by("end")...)))
	for _, search := range searches {
		found.addAll(checkOffsetRange(Where(by("time"), func(e Event) bool { return *e.Queue == *search.Queue }), *search.Offset, 25))
	}
	return found
}

// checkOffsetsByTime verifies that a search in each of two queues found the first message stored at
// or after its time.
func checkOffsetsByTime(searches, stored []Event) (found Problems) {
	if len(searches) != 2 || *searches[0].Queue == *searches[1].Queue {
		found.Addf("%d searches, one in each of 2 queues expected", len(searches))
	}
	for _, search := range searches {
		var first int64
		for _, event := range stored {
			if *event.Queue == *search.Queue && event.StoredMs < search.TimeMs {
				first = max(first, *event.Offset+1)
			}
		}
		if *search.Offset != first || first == 0 {
			found.Addf("time %d in queue %d: offset %d, want %d", search.TimeMs, *search.Queue, *search.Offset, first)
		}
	}
	return found
}

// checkReset verifies that a reset redelivers exactly the messages after the reset time, and that
// new messages still arrive.
func checkReset(events []Event) (found Problems) {
	reset := slices.IndexFunc(events, func(e Event) bool { return e.E == "phase" && e.Name == "reset" })
	if reset < 0 {
		found.Addf("there was no reset")
		return found
	}
	before, after := events[:reset], events[reset:]
	found.addAll(checkExactlyOnce(OfKind(before, "sent"), OfKind(before, "got")))
	found.addAll(checkOffsetsByTime(OfKind(after, "search"), OfKind(before, "got")))
	var due []Event
	for _, event := range OfKind(events, "sent") {
		if event.Tag != "early" {
			due = append(due, event)
		}
	}
	if len(due) != 20 {
		found.Addf("%d messages after the reset time, 20 expected", len(due))
	}
	found.addAll(checkExactlyOnce(due, OfKind(after, "got")))
	return found
}

// checkNewGroups validates the "where" scenario. As in Apache, every new group starts at 0
// regardless of its own setting, because the queues start at 0 and their messages are recent.
func checkNewGroups(sent, got []Event) (found Problems) {
	for _, name := range []string{"FIRST", "LAST", "TIMESTAMP"} {
		found.addAll(checkExactlyOnce(sent, Where(got, func(e Event) bool { return e.By == name })))
	}
	return found
}

// checkOrdered verifies that messages with the same tag share a queue and arrive in send order.
// One-way messages may be overtaken.
func checkOrdered(sent, got []Event) (found Problems) {
	if len(sent) != 60 {
		found.Addf("%d messages sent, 60 expected", len(sent))
	}
	found.addAll(checkExactlyOnce(sent, got))
	x, queues := indexOf(sent), map[string]int{}
	next, due := map[int]int64{}, map[string][]string{}
	for _, event := range sent {
		if event.How != "oneway" {
			due[event.Tag] = append(due[event.Tag], event.ID)
		}
	}
	for _, event := range got {
		if queue, seen := queues[event.Tag]; seen && queue != *event.Queue {
			found.Addf("%s of %s, the others are in queue %d", label(event), event.Tag, queue)
		}
		queues[event.Tag] = *event.Queue
		if *event.Offset != next[*event.Queue] {
			found.Addf("%s arrived, want offset %d", label(event), next[*event.Queue])
		}
		next[*event.Queue] = *event.Offset + 1
		send, _ := x.find(event)
		if send.How == "oneway" {
			continue
		}
		if rest := due[event.Tag]; len(rest) == 0 || rest[0] != event.ID {
			found.Addf("%s arrived, next expected in %s: %q", label(event), event.Tag, rest)
		} else {
			due[event.Tag] = rest[1:]
		}
	}
	if len(queues) != 5 {
		found.Addf("%d chains arrived, 5 expected", len(queues))
	}
	return found
}

// checkPullAll verifies that three successive pulls return the whole topic, only the new messages,
// and only one tag.
func checkPullAll(sent, got []Event) (found Problems) {
	if len(sent) != 120 {
		found.Addf("%d messages sent, 120 expected", len(sent))
		return found
	}
	even := Where(sent, func(e Event) bool { return e.Tag == "even" })
	for name, want := range map[string][]Event{"first": sent[:40], "second": sent[40:80], "even": even} {
		found.addAll(checkExactlyOnce(want, Where(got, func(e Event) bool { return e.By == name })))
	}
	return found
}

// CheckTrimmed verifies that each new group starts at its configured position and receives no
// deleted message.
func CheckTrimmed(events []Event) (found Problems) {
	found.addAll(CheckCompleted(events))
	sent, got := OfKind(events, "sent"), OfKind(events, "got")
	for name, tags := range map[string]string{"FIRST": "early late new", "TIMESTAMP": "late new", "LAST": "new"} {
		due := Where(sent, func(e Event) bool { return slices.Contains(strings.Fields(tags), e.Tag) })
		if len(due) < 10 {
			found.Addf("%d messages for %s", len(due), name)
		}
		for _, problem := range checkExactlyOnce(due, Where(got, func(e Event) bool { return e.By == name })) {
			found.Addf("%s: %s", name, problem)
		}
	}
	return found
}
