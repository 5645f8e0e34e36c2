package interop

import (
	"maps"
	"slices"
	"strings"
)

// levelMs maps the scenarios' tags to their delays.
var levelMs = map[string]int64{"level0": 0, "level1": 1_000, "level2": 5_000, "level3": 10_000}

// The last failure requests a one-minute delay (level 5). A dead letter stored within half of that
// cannot have passed through the schedule topic.
const deadLetterMs = 30_000

// withoutOffsets returns a copy of sent without queues and offsets, which change when a delayed or
// retried message is stored again.
func withoutOffsets(sent []Event) []Event {
	list := slices.Clone(sent)
	for i := range list {
		list[i].OffsetID, list[i].Queue, list[i].Offset = "", nil, nil
	}
	return list
}

// checkDelay verifies that each message is delivered exactly once and not early.
func checkDelay(sent, got []Event) (found Problems) {
	if len(sent) != 40 {
		found.Addf("%d messages sent, 40 expected", len(sent))
	}
	found.addAll(checkExactlyOnce(withoutOffsets(sent), got))
	found.addAll(checkNoGaps(got))
	for _, event := range got {
		level, known := levelMs[event.Tag]
		if !known || event.BornMs == 0 {
			found.Addf("%s: level %q, sent at %d", label(event), event.Tag, event.BornMs)
		} else if early := event.BornMs + level - min(event.AtMs, event.StoredMs); early > 0 {
			found.Addf("%s: %d ms too early for %s", label(event), early, event.Tag)
		}
	}
	return found
}

// deliveries groups got by message id, in arrival order.
func deliveries(sent, got []Event) map[string][]Event {
	x, list := indexOf(withoutOffsets(sent)), map[string][]Event{}
	for _, event := range got {
		if send, known := x.find(event); known {
			list[send.ID] = append(list[send.ID], event)
		}
	}
	return list
}

// checkRedeliveries verifies the number of deliveries of a message, their reconsume counts and
// origin, and the one-second delay between them.
func checkRedeliveries(send Event, list []Event, times int) (found Problems) {
	if len(list) != times {
		found.Addf("%s: delivered %d times, %d expected", label(send), len(list), times)
		return found
	}
	for i, event := range list {
		if event.Again != i {
			found.Addf("%s: delivery %d has reconsume count %d", label(send), i, event.Again)
		}
		if i == 0 {
			continue
		}
		if event.Origin != send.OffsetID || event.RetryOf != send.Topic {
			found.Addf("%s: retry %d comes from message %q of topic %q", label(send), i, event.Origin, event.RetryOf)
		}
		if early := list[i-1].AtMs + levelMs["level1"] - min(event.AtMs, event.StoredMs); early > 0 {
			found.Addf("%s: retry %d came %d ms too early", label(send), i, early)
		}
	}
	return found
}

// checkRetry verifies that messages that fail twice are delivered three times and do not block the
// others.
func checkRetry(sent, got []Event) (found Problems) {
	if len(sent) != 60 {
		found.Addf("%d messages sent, 60 expected", len(sent))
	}
	found.addAll(checkContent(withoutOffsets(sent), got))
	all := deliveries(sent, got)
	for _, send := range sent {
		times := 1
		if send.Tag == "fails" {
			times = 3
		}
		found.addAll(checkRedeliveries(send, all[send.ID], times))
	}
	last := slices.IndexFunc(got, func(e Event) bool { return e.Again == 2 })
	for _, event := range got[max(last, 0):] {
		if event.Again == 0 {
			found.Addf("%s waited for a message that failed before it", label(event))
		}
	}
	return found
}

// checkDeadLetter verifies that after one retry each message moves to the dead-letter topic,
// immediately and unchanged.
func checkDeadLetter(sent, failed, dead []Event) (found Problems) {
	if len(sent) != 8 {
		found.Addf("%d messages sent, 8 expected", len(sent))
	}
	found.addAll(checkContent(withoutOffsets(sent), failed))
	failures, letters := deliveries(sent, failed), deliveries(sent, dead)
	for _, send := range sent {
		found.addAll(checkRedeliveries(send, failures[send.ID], 2))
		list := letters[send.ID]
		if len(list) != 1 {
			found.Addf("%s: %d times among the dead letters", label(send), len(list))
			continue
		}
		letter := list[0]
		if group, isDead := strings.CutPrefix(letter.Topic, "%DLQ%"); !isDead || group == "" || *letter.Queue != 0 {
			found.Addf("%s: a dead letter in queue %d of topic %s", label(send), *letter.Queue, letter.Topic)
		}
		if letter.Origin != send.OffsetID || letter.RetryOf != send.Topic {
			found.Addf("%s: a dead letter comes from message %q of topic %q", label(send), letter.Origin, letter.RetryOf)
		}
		if waited := letter.StoredMs - lastAt(failures[send.ID]); waited > deadLetterMs {
			found.Addf("%s: a dead letter after %d ms", label(send), waited)
		}
		letter.Topic = send.Topic
		found.addAll(checkContent(withoutOffsets([]Event{send}), []Event{letter}))
	}
	if len(dead) != len(sent) {
		found.Addf("%d dead letters, %d expected", len(dead), len(sent))
	}
	return found
}

func lastAt(list []Event) int64 {
	if len(list) == 0 {
		return 0
	}
	return list[len(list)-1].AtMs
}

// clockMs is the rounding error of the millisecond clock that the Java client uses for timeouts.
const clockMs = 1

// checkRequestReply verifies that each request gets its own reply once and that an ignored request
// times out.
func checkRequestReply(events []Event) (found Problems) {
	requests := map[string]int{}
	for _, request := range OfKind(events, "request") {
		requests[request.Name]++
		about := func(name string) []Event {
			return Where(events, func(e Event) bool { return e.E == name && e.Flag == request.Flag })
		}
		arrived, replies, timeouts := about("got"), about("reply"), about("reply-timeout")
		if len(arrived) != 1 || arrived[0].SHA256 != request.SHA256 || arrived[0].SizeBytes != request.SizeBytes {
			found.Addf("request %d: arrived %d times, or with another body", request.Flag, len(arrived))
		}
		if request.Name == "silent" {
			if len(replies) != 0 || len(timeouts) != 1 || timeouts[0].Ms < int64(timeouts[0].Limit)-clockMs {
				found.Addf("request %d should time out: replies %+v, timeouts %+v", request.Flag, replies, timeouts)
			}
			continue
		}
		repliesSent := about("reply-sent")
		if len(repliesSent) != 1 {
			found.Addf("request %d: %d replies were sent", request.Flag, len(repliesSent))
		}
		for _, event := range events {
			if event.E == "reply-sent" && event.Flag == request.Flag && event.Status != "SEND_OK" {
				found.Addf("request %d: the reply got status %s", request.Flag, event.Status)
			}
		}
		if len(replies) != 1 || replies[0].Remark != "reply to "+request.SHA256 {
			found.Addf("request %d for %s: replies %+v", request.Flag, request.SHA256, replies)
		}
	}
	if want := map[string]int{"alone": 1, "at once": 8, "silent": 1}; !maps.Equal(requests, want) {
		found.Addf("requests %v, want %v", requests, want)
	}
	return found
}

// CheckTransactions verifies that exactly the transactions whose outcome (Event.How) is in visible
// are delivered, once and without gaps, and that only open transactions are checked.
func CheckTransactions(events []Event, count int, visible ...string) (found Problems) {
	sent, got, checked := OfKind(events, "sent"), OfKind(events, "got"), OfKind(events, "checked")
	if len(sent) != count {
		found.Addf("%d transactions were begun, %d expected", len(sent), count)
	}
	seen, open := []Event{}, map[string]string{}
	for _, e := range sent {
		e.Offset, e.OffsetID = nil, "" // of the half message
		for _, how := range visible {
			if e.How == how {
				seen = append(seen, e)
			}
		}
		open[e.ID] = e.How
	}
	found.addAll(checkExactlyOnce(seen, got))
	found.addAll(checkNoGaps(got))
	for _, e := range checked {
		if how := open[e.ID]; how != "check" && how != "refuse" {
			found.Addf("%s, which ended by %q, was checked", e.ID, how)
		}
	}
	if len(checked) == 0 {
		found.Addf("nothing was checked")
	}
	return found
}
