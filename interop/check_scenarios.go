package interop

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Expectation lists the deliberate differences from Apache RocketMQ that the scenarios can observe.
type Expectation struct {
	// SizeInRemark is set if the rejection of an oversized body states its size. Apache's does not.
	SizeInRemark bool
	// BatchOne is set if the C++ client's "batch":"1" denotes a batch. Apache parses it as false
	// and stores one message.
	BatchOne bool
}

const (
	// A rebalance triggered by the broker (code 40) must beat the clients' 20 s rebalance timer.
	notifiedRebalanceMs = 5_000
	timerRebalanceMs    = 25_000
	// Orderly consumers unlock and lock queues in 20 s rounds.
	orderlyRebalanceMs = 60_000
	// Generous, because the machine is shared. `compare longpoll` measures the real latency.
	heldPullMs = 1_000
)

// CheckScenario validates the events of the named scenario.
func CheckScenario(scenario string, events []Event, expect Expectation) (found Problems) {
	found.addAll(CheckCompleted(events))
	sent, got := OfKind(events, "sent"), OfKind(events, "got")
	by := func(name string) []Event { return Where(got, func(e Event) bool { return e.By == name }) }
	tagged := func(list []Event, tags ...string) []Event {
		return Where(list, func(e Event) bool { return slices.Contains(tags, e.Tag) })
	}
	switch scenario {
	case "send":
		found.addAll(checkNoGaps(got))
		found.addAll(checkSendModes(sent, OfKind(events, "batch")))
		if !expect.BatchOne && len(Where(OfKind(events, "batch"), lacksBatchIDs)) > 0 {
			whole := Where(got, func(e Event) bool { return e.Keys == "" })
			if len(whole) != 1 {
				found.Addf("%d messages without keys, one that holds the batch expected", len(whole))
			}
			sent = Where(sent, func(e Event) bool { return e.How != "batch" })
			got = Where(got, func(e Event) bool { return e.Keys != "" })
		}
		found.addAll(checkExactlyOnce(sent, got))
	case "topics":
		found.addAll(checkValue(events, "queues of an auto-created topic", 4))
		found.addAll(checkValue(events, "queues of a topic created with 6", 6))
		if len(Where(events, func(e Event) bool { return e.Name == "queues after widening to 9" })) > 0 {
			found.addAll(checkValue(events, "queues after widening to 9", 9))
		}
	case "bodies":
		found.addAll(checkExactlyOnce(sent, got))
		found.addAll(checkOversizeRejected(events, expect))
	case "compressed":
		found.addAll(checkExactlyOnce(sent, got))
		found.addAll(checkStoredCompressed(got))
	case "push-one", "consumer-first":
		found.addAll(checkExactlyOnce(sent, got))
		found.addAll(checkNoGaps(got))
	case "push-two":
		found.addAll(checkPushTwo(events, sent, got))
	case "broadcast":
		found.addAll(checkExactlyOnce(sent, by("A")))
		found.addAll(checkExactlyOnce(sent, by("B")))
		found.addAll(checkNoGaps(by("A")))
	case "sql92":
		found.addAll(checkQueryRejected(events, "invalid", 23))
		fallthrough
	case "tags":
		subscribed := OfKind(events, "subscribed")
		if len(subscribed) != 2 {
			found.Addf("%d subscriptions reported, 2 expected", len(subscribed))
		}
		for _, s := range subscribed {
			found.addAll(checkExactlyOnce(tagged(sent, s.Wanted...), by(s.By)))
		}
	case "consumer-restart":
		found.addAll(checkExactlyOnce(tagged(sent, "first"), by("A")))
		found.addAll(checkExactlyOnce(tagged(sent, "second"), by("B")))
	case "pull":
		found.addAll(checkPull(events, sent, got))
	case "lite":
		found.addAll(checkExactlyOnce(tagged(sent, "first"), by("A")))
		found.addAll(checkExactlyOnce(tagged(sent, "second"), by("B")))
		found.addAll(checkContent(sent, by("C")))
		found.addAll(checkOffsetRange(by("C"), 5, 20))
	case "pull-all":
		found.addAll(checkPullAll(sent, got))
	case "ordered":
		found.addAll(checkOrdered(sent, got))
	case "delay", "timer":
		found.addAll(checkDelay(sent, got))
	case "retry":
		found.addAll(checkRetry(sent, got))
	case "dead-letter":
		found.addAll(checkDeadLetter(sent, by("A"), by("D")))
	case "request-reply":
		found.addAll(checkRequestReply(events))
	case "orderly":
		found.addAll(checkOrderly(events))
	case "seek":
		found.addAll(checkSeek(events, sent, got))
	case "reset":
		found.addAll(checkReset(events))
	case "where":
		found.addAll(checkNewGroups(sent, got))
	case "strategies":
		found.addAll(checkStrategies(events, sent, got))
	case "heartbeats":
		found.addAll(checkHeartbeats(events))
	case "config-check":
		found.addAll(checkClientConfig(events))
	case "relay":
		found.addAll(checkRelay(events))
	case "time-span":
		found.addAll(checkTimeSpans(events))
	case "clone":
		found.addAll(checkClone(events))
	case "skip":
		found.addAll(checkSkip(events))
	case "trace":
		found.addAll(checkTrace(events))
	case "light":
		found.addAll(checkLight(events, sent, got))
	default:
		found.Addf("no checker for scenario %s", scenario)
	}
	return found
}

// checkSendModes verifies that all four send modes were used and that the batch response has an id
// for each element.
func checkSendModes(sent, batches []Event) (found Problems) {
	for _, how := range []string{"sync", "async", "oneway", "batch"} {
		if n := len(Where(sent, func(e Event) bool { return e.How == how })); n != 8 {
			found.Addf("%d messages sent %s, 8 expected", n, how)
		}
	}
	if len(batches) != 1 {
		found.Addf("%d responses to a batch, 1 expected: %+v", len(batches), batches)
		return found
	}
	const rule = "the response to a batch of 8 must name 8 ids"
	batch := batches[0]
	if batch.Stored != 8 {
		found.Addf("%s, but the batch has the size %d", rule, batch.Stored)
	}
	if lacksBatchIDs(batch) {
		return found
	}
	if batch.IDs != 8 {
		found.Addf("%s, but it has %d message ids", rule, batch.IDs)
	}
	if batch.OffsetIDs != 8 {
		found.Addf("%s, but it has %d offset ids", rule, batch.OffsetIDs)
	}
	return found
}

// lacksBatchIDs reports whether the client hides the ids of a batch, as Python's does.
func lacksBatchIDs(batch Event) bool { return batch.IDs == -1 && batch.OffsetIDs == -1 }

// checkOversizeRejected verifies that an oversized body gets code 13 and a remark with the limit.
// The connection must stay open, so all messages must have the same born host.
func checkOversizeRejected(events []Event, expect Expectation) (found Problems) {
	refused := OfKind(events, "refused")
	if len(refused) != 1 {
		found.Addf("%d rejections, one expected", len(refused))
	} else {
		r := refused[0]
		if r.Code != 13 {
			found.Addf("one byte over: code %d, want 13 (%s)", r.Code, r.Remark)
		}
		if !strings.Contains(r.Remark, strconv.Itoa(r.Limit)) {
			found.Addf("one byte over: the remark does not name the limit %d: %s", r.Limit, r.Remark)
		}
		if expect.SizeInRemark && !strings.Contains(r.Remark, strconv.Itoa(r.SizeBytes)) {
			found.Addf("one byte over: the remark does not name the size %d: %s", r.SizeBytes, r.Remark)
		}
	}
	var ports []string
	for _, event := range OfKind(events, "got") {
		if !slices.Contains(ports, event.Born) {
			ports = append(ports, event.Born)
		}
	}
	if len(ports) != 1 {
		found.Addf("the rejection closed the connection: messages came from %v", ports)
	}
	return found
}

// checkStoredCompressed verifies that bodies compressed by the client are stored compressed.
func checkStoredCompressed(got []Event) (found Problems) {
	for _, event := range got {
		// Not every client reports the record size.
		if event.Stored > 0 && event.Stored > 600+event.SizeBytes/4 {
			found.Addf("%s: a compressible body of %d bytes takes %d in the store", label(event), event.SizeBytes, event.Stored)
		}
	}
	return found
}

func checkPushTwo(events, sent, got []Event) (found Problems) {
	found.addAll(checkAssignment(events, "both", 4, timerRebalanceMs, "A", "B"))
	found.addAll(checkValue(events, "members", 2))
	found.addAll(checkAssignment(events, "after A left", 8, notifiedRebalanceMs, "B"))
	found.addAll(checkAssignment(events, "after C joined", 4, notifiedRebalanceMs, "B", "C"))

	found.addAll(checkAtLeastOnce(sent, got))
	// A leaving consumer commits first, so there are no duplicates until C joins. A joining
	// consumer may read an offset before the previous owner's last commit.
	joins := slices.IndexFunc(events, func(e Event) bool { return e.E == "phase" && e.Name == "C joins" })
	if joins < 0 {
		found.Addf("C never joined")
		return found
	}
	beforeJoin := events[:joins]
	found.addAll(checkExactlyOnce(OfKind(beforeJoin, "sent"), OfKind(beforeJoin, "got")))
	// Each message went to the consumer that held its queue.
	owner := map[int]string{}
	for _, event := range beforeJoin {
		switch {
		case event.E == "assigned":
			for _, queue := range event.Queues {
				owner[queue] = event.By
			}
		case event.E == "got" && owner[*event.Queue] != event.By:
			found.Addf("%s got %s, but queue %d was %s's", event.By, label(event), *event.Queue, owner[*event.Queue])
		}
	}
	return found
}

// checkPull validates the "pull" scenario, whose second half differs between Java and Go.
func checkPull(events, sent, got []Event) (found Problems) {
	by := func(name string) []Event { return Where(got, func(e Event) bool { return e.By == name }) }
	statusOf := func(name string) []Event {
		return Where(events, func(e Event) bool { return e.E == "pulled" && e.By == name })
	}
	first := Where(sent, func(e Event) bool { return e.Tag != "late" && e.Tag != "second" })
	found.addAll(checkValue(events, "subscribed queues", 2))
	found.addAll(checkExactlyOnce(first, by("all")))
	found.addAll(checkNoGaps(by("all")))
	for _, p := range statusOf("all") {
		if p.Status != "FOUND" || p.Min != 0 || p.Max != 20 {
			found.Addf("pull from %d of queue %d: %+v", p.From, *p.Queue, p)
		}
	}
	for name, want := range map[string]Event{
		"at the end":     {Status: "NO_NEW_MSG", Next: 20},
		"beyond the end": {Status: "OFFSET_ILLEGAL", Next: 20},
		"no such tag":    {Status: "NO_MATCHED_MSG", Next: 20},
		"held":           {Status: "FOUND", Next: 21},
	} {
		for _, p := range statusOf(name) {
			if p.Status != want.Status || p.Next != want.Next || p.Min != 0 {
				found.Addf("pull %s: status %s, next %d, min %d; want %s, %d, 0", name, p.Status, p.Next, p.Min, want.Status, want.Next)
			}
		}
	}
	if len(statusOf("at the end")) != 1 || len(statusOf("beyond the end")) != 1 {
		found.Addf("pulls at and beyond the end are missing")
	}
	if polled := by("polled"); len(polled) > 0 { // Go
		found.addAll(checkExactlyOnce(first, polled))
		found.addAll(checkExactlyOnce(Where(sent, func(e Event) bool { return e.Tag == "second" }), by("polled later")))
		return found
	}
	even := Where(sent, func(e Event) bool { return e.Tag == "even" && *e.Queue == 0 })
	found.addAll(checkExactlyOnce(even, by("even")))
	found.addAll(checkExactlyOnce(Where(sent, func(e Event) bool { return e.Tag == "late" }), by("held")))
	for name, want := range map[string]int64{"maxOffset": 20, "minOffset": 0, "committed before": 0, "committed after 13": 13,
		"committed after 5": 5} {
		found.addAll(checkValue(events, name, want))
	}
	for _, event := range OfKind(events, "value") {
		if event.Name == "held pull after send ms" && (event.Value < 0 || event.Value > heldPullMs) {
			found.Addf("a held pull returned %d ms after the send began", event.Value)
		}
	}
	found.addAll(checkSearches(events, got))
	return found
}

// checkSearches verifies that a search by time finds the first message stored at or after that
// time.
func checkSearches(events, got []Event) (found Problems) {
	storedAt := map[int64]int64{}
	searches := OfKind(events, "search")
	if len(searches) < 5 {
		found.Addf("only %d searches by time", len(searches))
	}
	for _, search := range searches {
		for _, arrival := range got {
			if *arrival.Queue == *search.Queue {
				storedAt[*arrival.Offset] = arrival.StoredMs
			}
		}
		want := int64(len(storedAt))
		for offset := range int64(len(storedAt)) {
			if storedAt[offset] >= search.TimeMs {
				want = offset
				break
			}
		}
		if *search.Offset != want {
			found.Addf("search of time %d in queue %d: offset %d, want %d", search.TimeMs, *search.Queue, *search.Offset, want)
		}
	}
	return found
}

// checkOffsetRange verifies that got has the offsets [from, to) in order.
func checkOffsetRange(got []Event, from, to int64) (found Problems) {
	want := from
	for _, event := range got {
		if *event.Offset != want {
			found.Addf("offset %d, want %d", *event.Offset, want)
			return found
		}
		want++
	}
	if want != to {
		found.Addf("offsets end at %d, want %d", want, to)
	}
	return found
}

// CheckSurvive validates the "survive" scenario, whose clients keep running across a broker
// restart.
func CheckSurvive(events []Event, repeatsAllowed bool) (found Problems) {
	found.addAll(CheckCompleted(events))
	sent, got := OfKind(events, "sent"), OfKind(events, "got")
	if len(sent) != 100 {
		found.Addf("%d messages acknowledged, 100 expected", len(sent))
	}
	if repeatsAllowed {
		found.addAll(checkAtLeastOnce(sent, got))
	} else {
		found.addAll(checkExactlyOnce(sent, got))
	}
	found.addAll(checkNoGapsDeduplicated(got))
	return found
}

// checkNoGapsDeduplicated is like checkNoGaps but ignores duplicates.
func checkNoGapsDeduplicated(got []Event) Problems {
	seen := map[string]bool{}
	return checkNoGaps(Where(got, func(e Event) bool {
		location := fmt.Sprint(e.Topic, " ", *e.Queue, " ", *e.Offset)
		again := seen[location]
		seen[location] = true
		return !again
	}))
}

// CheckRestart validates two client processes separated by a broker restart. The unread topic must
// be complete, and the group that had committed must receive only new messages.
func CheckRestart(before, after []Event) (found Problems) {
	found.addAll(CheckCompleted(before))
	found.addAll(CheckCompleted(after))
	sent, got := append(OfKind(before, "sent"), OfKind(after, "sent")...), OfKind(after, "got")
	about := func(list []Event, prefix string) []Event {
		return Where(list, func(e Event) bool { return strings.HasPrefix(e.Topic, prefix) })
	}
	waiting := about(got, "waiting-")
	found.addAll(checkExactlyOnce(about(sent, "waiting-"), waiting))
	found.addAll(checkNoGaps(waiting))
	found.addAll(checkExactlyOnce(about(OfKind(before, "sent"), "consumed-"), OfKind(before, "got")))
	found.addAll(checkExactlyOnce(about(OfKind(after, "sent"), "consumed-"), about(got, "consumed-")))
	return found
}

// CheckExchange verifies that every process received every process's messages exactly once,
// including compressed ones.
func CheckExchange(transcripts map[string][]Event) (found Problems) {
	var sent []Event
	for _, events := range transcripts {
		sent = append(sent, OfKind(events, "sent")...)
	}
	for name, events := range transcripts {
		for _, problem := range CheckCompleted(events) {
			found.Addf("%s: %s", name, problem)
		}
		got := OfKind(events, "got")
		packed := Where(got, func(e Event) bool { return e.SizeBytes > 4096 })
		if len(packed) == 0 {
			found.Addf("%s got no body that is large enough to be compressed", name)
		}
		for _, problem := range append(checkExactlyOnce(sent, got), checkStoredCompressed(packed)...) {
			found.Addf("%s: %s", name, problem)
		}
	}
	return found
}
