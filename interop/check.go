package interop

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// problemsMax limits the number of problems that a checker reports. Checkers are pure functions
// from events to problems.
const problemsMax = 12

// Problems lists the violations that a checker has found, each as a sentence for the test's output.
type Problems []string

// Addf adds a problem, unless the list already has problemsMax entries.
func (p *Problems) Addf(format string, arguments ...any) {
	if len(*p) < problemsMax {
		*p = append(*p, fmt.Sprintf(format, arguments...))
	}
}

func (p *Problems) addAll(more Problems) {
	for _, problem := range more {
		p.Addf("%s", problem)
	}
}

// CheckCompleted verifies that the scenario finished without a failed call or a timeout.
func CheckCompleted(events []Event) (found Problems) {
	if len(OfKind(events, "done")) != 1 {
		found.Addf("the scenario did not complete")
	}
	for _, event := range events {
		switch event.E {
		case "failed":
			found.Addf("failed: %s", firstLines(event.Error, 12))
		case "missing":
			found.Addf("%s timed out: %d of %d arrived", event.By, event.Arrived, event.Expected)
		}
	}
	for _, event := range OfKind(events, "sent") {
		if event.How != "oneway" && event.Status != "SEND_OK" {
			found.Addf("send of %s: status %s", label(event), event.Status)
		}
	}
	return found
}

// sentIndex maps a delivery to its send. It prefers the offset id and falls back to the client's
// id: one-way sends have no offset id, and some clients assign no id.
type sentIndex struct {
	byOffsetID, byID map[string]Event
}

func indexOf(sent []Event) sentIndex {
	x := sentIndex{map[string]Event{}, map[string]Event{}}
	for _, event := range sent {
		if event.OffsetID != "" {
			x.byOffsetID[event.OffsetID] = event
		}
		if event.ID != "" {
			x.byID[event.ID] = event
		}
	}
	return x
}

func (x sentIndex) find(got Event) (Event, bool) {
	if event, ok := x.byOffsetID[got.OffsetID]; ok {
		return event, true
	}
	event, ok := x.byID[got.ID]
	return event, ok
}

// checkContent verifies that each delivery matches a send in content, queue and offset.
func checkContent(sent, got []Event) (found Problems) {
	x := indexOf(sent)
	for _, arrival := range got {
		send, ok := x.find(arrival)
		if !ok {
			found.Addf("%s got %s, which was not sent", arrival.By, label(arrival))
			continue
		}
		found.addAll(differences(send, arrival))
	}
	return found
}

func differences(sent, got Event) (found Problems) {
	if got.SHA256 != sent.SHA256 || got.SizeBytes != sent.SizeBytes {
		found.Addf("body of %s: sent %d bytes %s, got %d bytes %s", label(got), sent.SizeBytes, sent.SHA256, got.SizeBytes, got.SHA256)
	}
	if got.Topic != sent.Topic {
		found.Addf("topic of %s: sent to %q, got from %q", label(got), sent.Topic, got.Topic)
	}
	if got.Tag != sent.Tag || got.Keys != sent.Keys || got.Flag != sent.Flag {
		found.Addf("%s: sent tag %q, keys %q, flag %d; got %q, %q, %d",
			label(got), sent.Tag, sent.Keys, sent.Flag, got.Tag, got.Keys, got.Flag)
	}
	if !maps.Equal(got.Props, sent.Props) {
		found.Addf("properties of %s: sent %q, got %q", label(got), sent.Props, got.Props)
	}
	if sent.OffsetID != "" && got.OffsetID != sent.OffsetID {
		found.Addf("%s: acknowledged with offset id %s, delivered with %s", label(got), sent.OffsetID, got.OffsetID)
	}
	if sent.Queue != nil && sent.Offset == nil && *got.Queue != *sent.Queue { // a half message has no offset in the real queue
		found.Addf("%s: acknowledged with queue %d, delivered from queue %d", label(got), *sent.Queue, *got.Queue)
	}
	if sent.Queue == nil && sent.Offset != nil && *got.Offset != *sent.Offset { // Python
		found.Addf("%s: acknowledged with offset %d, delivered from offset %d", label(got), *sent.Offset, *got.Offset)
	}
	if sent.Queue != nil && sent.Offset != nil && (*got.Queue != *sent.Queue || *got.Offset != *sent.Offset) {
		found.Addf("%s: acknowledged with queue %d offset %d, delivered from queue %d offset %d",
			label(got), *sent.Queue, *sent.Offset, *got.Queue, *got.Offset)
	}
	return found
}

// checkExactlyOnce verifies that the deliveries are exactly the sent messages.
func checkExactlyOnce(sent, got []Event) (found Problems) {
	found.addAll(checkContent(sent, got))
	x := indexOf(sent)
	times := map[string]int{}
	for _, arrival := range got {
		if send, ok := x.find(arrival); ok {
			times[key(send)]++
		}
	}
	lost, repeated := 0, 0
	for _, send := range sent {
		switch n := times[key(send)]; {
		case n == 0:
			lost++
			found.Addf("lost: %s", label(send))
		case n > 1:
			repeated++
			found.Addf("%d times: %s", n, label(send))
		}
	}
	if lost+repeated > 0 {
		found = append(Problems{fmt.Sprintf("of %d sent: %d lost, %d repeated", len(sent), lost, repeated)}, found...)
	}
	return found
}

// checkAtLeastOnce is like checkExactlyOnce but allows duplicates.
func checkAtLeastOnce(sent, got []Event) (found Problems) {
	found.addAll(checkContent(sent, got))
	x := indexOf(sent)
	seen := map[string]bool{}
	for _, arrival := range got {
		if send, ok := x.find(arrival); ok {
			seen[key(send)] = true
		}
	}
	for _, send := range sent {
		if !seen[key(send)] {
			found.Addf("lost: %s", label(send))
		}
	}
	return found
}

// checkNoGaps verifies that the delivered offsets of each queue are 0, 1, 2, ... without
// duplicates.
func checkNoGaps(got []Event) (found Problems) {
	type queue struct {
		topic string
		id    int
	}
	offsets := map[queue][]int64{}
	for _, arrival := range got {
		q := queue{arrival.Topic, *arrival.Queue}
		offsets[q] = append(offsets[q], *arrival.Offset)
	}
	for q, list := range offsets {
		slices.Sort(list)
		for want, offset := range list {
			if offset != int64(want) {
				found.Addf("queue %d of %s: offset %d, want %d", q.id, q.topic, offset, want)
				break
			}
		}
	}
	return found
}

// checkAssignment verifies that at the point named when, each consumer held share queues, that no
// queue had two owners, and that the rebalance took at most withinMs.
func checkAssignment(events []Event, when string, share int, withinMs int64, consumers ...string) (found Problems) {
	held := map[int]string{}
	for _, name := range consumers {
		about := Where(events, func(e Event) bool { return e.E == "assigned" && e.When == when && e.By == name })
		if len(about) != 1 {
			found.Addf("%s: no assignment reported for consumer %s", when, name)
			continue
		}
		if about[0].Ms < 0 || about[0].Ms > withinMs {
			found.Addf("%s: rebalance took %d ms (-1: timed out), want at most %d", when, about[0].Ms, withinMs)
		}
		if len(about[0].Queues) != share {
			found.Addf("%s: consumer %s holds queues %v, %d expected", when, name, about[0].Queues, share)
		}
		for _, queue := range about[0].Queues {
			if other, taken := held[queue]; taken {
				found.Addf("%s: queue %d is held by %s and %s", when, queue, other, name)
			}
			held[queue] = name
		}
	}
	return found
}

// checkValue verifies that the named value was reported once and equals want.
func checkValue(events []Event, name string, want int64) (found Problems) {
	reported := Where(events, func(e Event) bool { return e.E == "value" && e.Name == name })
	if len(reported) != 1 {
		found.Addf("%s: reported %d times", name, len(reported))
	} else if reported[0].Value != want {
		found.Addf("%s: %d, want %d", name, reported[0].Value, want)
	}
	return found
}

func key(sent Event) string {
	if sent.OffsetID != "" {
		return sent.OffsetID
	}
	return sent.ID
}

func label(event Event) string {
	location := ""
	if event.Queue != nil && event.Offset != nil {
		location = fmt.Sprintf(" (queue %d offset %d)", *event.Queue, *event.Offset)
	}
	return fmt.Sprintf("%s %s%s of %s", event.Keys, key(event), location, event.Topic)
}

func firstLines(text string, count int) string {
	lines := strings.SplitN(text, "\n", count+1)
	return strings.Join(lines[:min(count, len(lines))], "\n")
}
