package faults

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"peregrine/interop"
)

// send is a message of the test that a broker has acknowledged.
type send struct {
	id     string // also its body
	broker string
	queue  int32
	offset int64
	at     time.Time
}

// outageMin tells an outage from a slow send. The test sends to each broker name once a second.
const outageMin = 3 * time.Second

// history has the sends to one topic, oldest first.
type history []send

// until returns a copy of the sends before end.
func (h history) until(end time.Time) history {
	return slices.DeleteFunc(slices.Clone(h), func(s send) bool { return s.at.After(end) })
}

// lastOutage returns when the last outage of any broker name ended, and the length of the longest
// outage. Both are zero if there was no outage.
func (h history) lastOutage() (end time.Time, longest time.Duration) {
	previous := map[string]time.Time{}
	for _, s := range h {
		if gap := s.at.Sub(cmp.Or(previous[s.broker], s.at)); gap >= outageMin {
			end = s.at
			longest = max(longest, gap)
		}
		previous[s.broker] = s.at
	}
	return end, longest
}

// outcome is how one consumer group has come through a fault.
type outcome struct {
	// missing counts the messages that the group has not got. skipped is the id of the first such
	// message after which the group has got a later message of the same queue.
	missing int
	skipped string
	// reordered describes the first message that has overtaken an earlier message of its queue.
	reordered string
	repeats   int
	// pause is the longest time for which the group stood still in any queue, outages included.
	pause time.Duration
	// delay is the longest time for which a message has waited although the cluster served.
	delay time.Duration
}

// judge compares the events of a group with the sends. Pauses count from began, which is the start
// of the fault or of the group. Delays count from served, since when the group should have been
// able to consume. Only the first delivery of a message counts, since a repeat is allowed.
func (h history) judge(events []interop.Event, began, served time.Time) (o outcome) {
	deliveries := interop.OfKind(events, "got")
	first := map[string]int{}
	for i, e := range deliveries {
		if _, isRepeat := first[e.ID]; !isRepeat {
			first[e.ID] = i
		}
	}
	o.repeats = len(deliveries) - len(first)

	previousSend := map[string]time.Time{} // by broker name
	firstMissing := map[string]string{}    // by queue
	lastDelivery := map[string]int{}       // by queue
	for _, s := range h {
		queue := fmt.Sprint(s.broker, "/", s.queue)
		idleSince := later(began, previousSend[s.broker])
		previousSend[s.broker] = s.at
		i, isDelivered := first[s.id]
		if !isDelivered {
			o.missing++
			firstMissing[queue] = cmp.Or(firstMissing[queue], s.id)
			continue
		}
		o.skipped = cmp.Or(o.skipped, firstMissing[queue])
		if before := lastDelivery[queue]; i < before {
			o.reordered = cmp.Or(o.reordered, s.id+" before "+deliveries[before].ID)
		}
		lastDelivery[queue] = i
		at := time.UnixMilli(deliveries[i].AtMs)
		o.pause = max(o.pause, at.Sub(idleSince))
		o.delay = max(o.delay, at.Sub(later(s.at, later(began, served))))
	}
	return o
}

// producerPause returns the longest time without a successful send between from and to.
func producerPause(events []interop.Event, from, to time.Time) (pause time.Duration) {
	for _, e := range interop.OfKind(events, "sent") {
		at := time.UnixMilli(e.AtMs)
		pause = max(pause, at.Sub(from))
		from = later(from, at)
	}
	return max(pause, to.Sub(from))
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// unstored returns the ids of the acknowledged sends that are not among the stored messages.
// brokers has the broker name of each stored message.
func unstored(acknowledged []interop.Event, brokers map[string]string) (ids []string) {
	for _, e := range acknowledged {
		if brokers[e.ID] == "" {
			ids = append(ids, e.ID)
		}
	}
	return ids
}

// messageGroups is the number of message groups to which a producer sends in turn.
const messageGroups = 8

// movedGroup describes the first send that another broker name has stored than the previous send of
// its message group, or returns "".
func movedGroup(acknowledged []interop.Event, brokers map[string]string) string {
	var previous [messageGroups]string
	for _, e := range acknowledged {
		var process, n int
		fmt.Sscanf(e.ID, "%d/%d", &process, &n)
		before := cmp.Or(previous[n%messageGroups], e.ID)
		if brokers[before] != brokers[e.ID] {
			return fmt.Sprintf("%s has %s, and %s has %s", brokers[before], before, brokers[e.ID], e.ID)
		}
		previous[n%messageGroups] = e.ID
	}
	return ""
}
