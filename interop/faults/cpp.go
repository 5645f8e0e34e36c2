package faults

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/interop"
)

// The C++ client has two bugs that no response of a broker can prevent. This file finds them in the
// client's log, which all consumers of an application share.

var (
	cppStartAtEnd = regexp.MustCompile(`maxOffset of mq:MessageQueue \[topic=(\S+), brokerName=(\S+), queueId=(\d+)\] is:(\d+)`)
	cppWait       = regexp.MustCompile(`MessageQueue \[topic=(\S+), .* has unfinished pullMsgEvent`)
	cppMember     = regexp.MustCompile(`MQClient start,groupname:(\w+),clientID:([^,]+),`)
	cppRebalanced = regexp.MustCompile(`Client factory:(\S+) finish dorebalance\[`)
)

const (
	// cppQueriesGapMax is the longest time between the client's query of its offset and the answer
	// to its query of the queue's end.
	cppQueriesGapMax = 10 * time.Second
	// cppHangMin is how long a member must have been stuck. It normally rebalances every 10 s.
	cppHangMin = time.Minute
)

// cppLog is what the log of a C++ application says about these bugs.
type cppLog struct {
	// startsAtEnd has each place at which a member has begun to read a queue, because its query of
	// the group's offset had reached no broker.
	startsAtEnd []queuePlace
	// hanging has the groups with a member that has got a queue back whose last pull had failed,
	// and now waits for ever for that pull.
	hanging map[string]bool
}

// queuePlace is an offset in a queue.
type queuePlace struct {
	topic, broker string
	queue         int32
	offset        int64
}

// parseCppLog reads a log. topicOf returns the topic of a group.
func parseCppLog(text string, topicOf func(group string) string) *cppLog {
	log := &cppLog{hanging: map[string]bool{}}
	var now, unanswered time.Time
	groups := map[string]string{}        // by client id
	rebalanced := map[string]time.Time{} // by client id
	waited := map[string]time.Time{}     // by topic
	for line := range strings.Lines(text) {
		stamp, _, _ := strings.Cut(line, "]")
		if at, err := time.Parse("[2006-Jan-02 15:04:05.999999", stamp); err == nil {
			now = at
		}
		switch {
		case strings.Contains(line, "[readOffset:") && strings.Contains(line, "response is null"):
			unanswered = now
		case strings.Contains(line, "[readOffset:"):
			// A broker has answered with an error. If the client skips now, the broker is to blame.
			unanswered = time.Time{}
		}
		if m := cppStartAtEnd.FindStringSubmatch(line); m != nil && now.Sub(unanswered) < cppQueriesGapMax {
			queue, _ := strconv.Atoi(m[3])
			offset, _ := strconv.ParseInt(m[4], 10, 64)
			log.startsAtEnd = append(log.startsAtEnd, queuePlace{m[1], m[2], int32(queue), offset})
		} else if m := cppWait.FindStringSubmatch(line); m != nil {
			waited[m[1]] = now
		} else if m := cppMember.FindStringSubmatch(line); m != nil {
			groups[m[2]] = m[1]
			rebalanced[m[2]] = now
		} else if m := cppRebalanced.FindStringSubmatch(line); m != nil {
			rebalanced[m[1]] = now
		}
	}
	for id, group := range groups {
		lastWait := later(waited[topicOf(group)], waited["%RETRY%"+group])
		if now.Sub(rebalanced[id]) > cppHangMin && now.Sub(lastWait) < time.Second {
			log.hanging[group] = true
		}
	}
	return log
}

// excuse returns the sends to a topic without the messages that a group has skipped because of a
// start at the end of their queue. The gap in the group's deliveries must end at exactly that
// place. A start excuses only one group, so excuse removes the starts that it has used from l.
func (l *cppLog) excuse(topic string, h history, events []interop.Event) history {
	got := map[string]bool{}
	for _, e := range interop.OfKind(events, "got") {
		got[e.ID] = true
	}
	excused := map[string]bool{}
	l.startsAtEnd = slices.DeleteFunc(l.startsAtEnd, func(start queuePlace) (isUsed bool) {
		inQueue := slices.DeleteFunc(slices.Clone(h), func(s send) bool { return s.broker != start.broker || s.queue != start.queue })
		first := slices.IndexFunc(inQueue, func(s send) bool { return s.offset >= start.offset })
		if start.topic != topic || first < 0 || !got[inQueue[first].id] {
			return false
		}
		for i := first - 1; i >= 0 && !got[inQueue[i].id] && !excused[inQueue[i].id]; i-- {
			excused[inQueue[i].id] = true
			isUsed = true
		}
		return isUsed
	})
	return slices.DeleteFunc(slices.Clone(h), func(s send) bool { return excused[s.id] })
}
