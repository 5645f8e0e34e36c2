package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/wire"
)

const (
	// historyGroupsMax bounds the groups in a Session's history, each of which takes six requests.
	historyGroupsMax = 100
	// A history has up to traceEventsMax traces, from bodies of up to traceBytesMax.
	traceEventsMax, traceBytesMax = 200, 1 << 20
)

// MessagePlace names a stored message.
type MessagePlace struct {
	Topic, Broker string
	Queue         int32
	Offset        int64
	ID            string // the producer's, which its retries and dead letters keep
}

// Event is a line in the history of a message. docs/reference/cli.md lists the kinds.
type Event struct {
	Group  string `json:"group"`
	Kind   string `json:"event"`
	Time   int64  `json:"time,omitempty"` // Unix milliseconds; a group's position has none
	Detail string `json:"detail,omitempty"`
	// Topic and OffsetID name the copy of the message, if the event has made one.
	Topic    string `json:"topic,omitempty"`
	OffsetID string `json:"offsetId,omitempty"`
}

// History returns the events by group and time. If it could not look something up, it returns the
// other events; see incomplete.
func (c *Client) History(ctx context.Context, m MessagePlace) ([]Event, error) {
	brokers, err := c.Brokers(ctx)
	if err != nil {
		return nil, err
	}
	at := slices.IndexFunc(brokers, func(b Server) bool { return b.Name == m.Broker })
	if at < 0 {
		return nil, Usagef("there is no broker %.255q", m.Broker)
	}
	groups, err := c.GroupsOf(ctx, brokers[at], m.Topic)
	if err != nil {
		return nil, err
	}
	groups = slices.DeleteFunc(groups, IsSystemGroup)
	slices.Sort(groups)
	if len(groups) > historyGroupsMax && c.inSession() {
		c.note("only the first %d of %d groups are shown", historyGroupsMax, len(groups))
		groups = groups[:historyGroupsMax]
	}
	h := &historian{Client: c, message: m, home: brokers[at]}
	for _, group := range groups {
		h.noteGap("group "+group, h.addGroup(ctx, group))
	}
	h.noteGap("the retries that are not yet due", h.addScheduled(ctx, groups))
	h.noteGap("the traces", h.addTraces(ctx))
	slices.SortStableFunc(h.events, func(a, b Event) int { return cmp.Or(cmp.Compare(a.Group, b.Group), cmp.Compare(a.Time, b.Time)) })
	return h.events, cmp.Or(ctx.Err(), h.gap)
}

// historian collects the events of one message.
type historian struct {
	*Client
	message MessagePlace
	home    Server
	events  []Event
	gap     error // the first failure to look something up
}

func (h *historian) noteGap(what string, err error) {
	if IsDenied(err) {
		h.note("you lack the permission to see the whole history for %s", what)
	} else if err != nil {
		h.gap = cmp.Or(h.gap, h.incomplete(fmt.Errorf("cannot look up %s: %w", what, err)))
	}
}

func (h *historian) addPosition(ctx context.Context, group string) error {
	m := h.message
	committed, err := h.Committed(ctx, group, Queue{Broker: h.home, Topic: m.Topic, ID: m.Queue})
	if err != nil {
		return err
	}
	var stats wire.ConsumeStats
	request := wire.GetConsumeStatsRequestHeader{ConsumerGroup: group, Topic: m.Topic}
	if err := h.Get(ctx, h.home, wire.RequestGetConsumeStats, request, &stats); err != nil {
		return err
	}
	offsets := stats.OffsetTable[wire.MessageQueue{Topic: m.Topic, BrokerName: m.Broker, QueueID: m.Queue}]
	kind := "waiting"
	if offsets.ConsumerOffset > m.Offset {
		kind = "passed"
	} else if offsets.PullOffset > m.Offset {
		kind = "delivered"
	} else if committed == NoOffset {
		h.events = append(h.events, Event{Group: group, Kind: "unknown", Detail: "the group has no offset in this queue"})
		return nil
	}
	detail := fmt.Sprint("the group's offset is ", offsets.ConsumerOffset)
	if kind != "waiting" && h.subscribesDifferently(ctx, group) {
		kind = "unknown"
		detail += "; its members subscribe differently, so the message may still be on its way to one of them"
	}
	h.events = append(h.events, Event{Group: group, Kind: kind, Detail: detail})
	return nil
}

// subscribesDifferently reports whether the members of a group have different subscriptions. It is
// false if the broker cannot tell.
func (h *historian) subscribesDifferently(ctx context.Context, group string) bool {
	report, _ := h.diagnoseOn(ctx, h.home, group)
	return slices.ContainsFunc(report.Findings, listsSubscriptions)
}

func (h *historian) addGroup(ctx context.Context, group string) error {
	if err := h.addPosition(ctx, group); err != nil {
		return err
	}
	m := h.message
	dead := wire.DLQPrefix + group
	var failed error
	var all []*Record
	for _, topic := range append(wire.RetryTopics(group, m.Topic), dead) {
		copies, err := h.query(ctx, h.home, newQuery(topic, m.ID, byID))
		failed = cmp.Or(failed, err)
		all = append(all, copies...)
	}
	for _, c := range withoutUnreceived(all, group) {
		switch {
		case string(c.Topic) == dead:
			h.addCopy(group, "dead letter", c)
		case c.ReconsumeTimes == 0 && c.Property(message.PropertyRedrivenFrom) != "":
			h.addCopy(group, "redriven", c)
		default:
			h.addCopy(group, "retry", c)
		}
	}
	return failed
}

// withoutUnreceived removes from the copies of a message the last POP retry before each dead
// letter, because no consumer has received that retry. As in Apache RocketMQ, the last failed
// attempt still produces a retry. The next pop finds that the retry has no attempt left, and turns
// it into a dead letter. That pop is counted as one more attempt, so the dead letter's count is
// lowered too.
func withoutUnreceived(copies []*Record, group string) []*Record {
	unreceived := map[*Record]bool{}
	for _, letter := range copies {
		if string(letter.Topic) != wire.DLQPrefix+group {
			continue
		}
		// Find the copy that directly precedes this dead letter. After a redrive there are several
		// dead letters, each with its own retries.
		var last *Record
		for _, c := range copies {
			if c.PhyOffset < letter.PhyOffset && (last == nil || c.PhyOffset > last.PhyOffset) {
				last = c
			}
		}
		if last == nil || last.ReconsumeTimes == 0 || last.ReconsumeTimes != letter.ReconsumeTimes-1 {
			continue
		}
		if _, retry := wire.PopBaseTopic(group, string(last.Topic)); retry > 0 {
			unreceived[last] = true
			letter.ReconsumeTimes--
		}
	}
	return slices.DeleteFunc(copies, func(c *Record) bool { return unreceived[c] })
}

func (h *historian) addCopy(group, kind string, c *Record) {
	if cmp.Or(OriginOf(c), h.message.Topic) != h.message.Topic {
		// This is no copy of the message in question. An application has sent it on to another
		// topic, and kept its id.
		return
	}
	e := Event{Group: group, Kind: kind, Time: int64(c.StoreTimestamp), Topic: string(c.Topic), OffsetID: c.OffsetID()}
	if c.ReconsumeTimes > 0 {
		e.Detail = "after " + plural.Count(c.ReconsumeTimes, "attempt")
	}
	h.events = append(h.events, e)
}

// addScheduled adds the retries that push consumers have sent back. It looks in the schedule topic,
// because such a retry reaches the retry topic only when it is due.
func (h *historian) addScheduled(ctx context.Context, groups []string) error {
	// Do not even try as a normal user, who is rarely allowed to read the schedule topic. Operators
	// have alerts on denied requests.
	if h.isNormalUser(ctx) {
		h.note("a retry that is not yet due is shown only to Super users")
		return nil
	}
	copies, err := h.query(ctx, h.home, newQuery(message.ScheduleTopic, h.message.ID, byID))
	for _, c := range copies {
		group, isRetry := strings.CutPrefix(c.Property(message.PropertyRealTopic), wire.RetryPrefix)
		if isRetry && slices.Contains(groups, group) {
			h.addCopy(group, "sent back", c)
		}
	}
	return err
}

func (h *historian) isNormalUser(ctx context.Context) bool {
	name := h.options.Security.Credentials.AccessKey
	if name == "" || h.isTenant {
		// A user without Get on the cluster is a normal user, and is not allowed to look up its own
		// type.
		return name != ""
	}
	var user wire.UserInfo
	err := h.Get(ctx, h.home, wire.RequestAuthGetUser, wire.UserRequestHeader{Username: name}, &user)
	return err == nil && user.UserType == wire.UserNormal
}

func (h *historian) addTraces(ctx context.Context) error {
	route, err := h.Route(ctx, wire.TraceTopic)
	if errors.Is(err, ErrNoTopic) {
		return nil
	}
	records, queryErr := h.QueryAll(ctx, route, newQuery(wire.TraceTopic, h.message.ID, byKey))
	var traces []Event
	for _, r := range records {
		body, _ := r.PlainBody(traceBytesMax)
		traces = appendTraces(traces, string(body), h.message.ID)
	}
	if len(traces) >= traceEventsMax {
		err = fmt.Errorf("only the first %d are shown", traceEventsMax)
	}
	h.events = append(h.events, traces...)
	return cmp.Or(err, queryErr)
}

// traceFields has, for each type of trace record, the positions of its fields (TraceDataEncoder).
// success is 0 for a type without that field.
var traceFields = map[string]struct {
	what                     string
	id, time, group, success int
}{
	"Pub":       {what: "send", id: 5, time: 1, group: 3, success: 13},
	"SubBefore": {what: "consumption began", id: 5, time: 1, group: 3},
	"SubAfter":  {what: "consumption", id: 2, time: 7, group: 8, success: 4},
}

// appendTraces appends an event for each trace record in body that is about the message id. One
// body has the records of many messages. Older clients write fewer fields, which then count as
// empty.
func appendTraces(events []Event, body, id string) []Event {
	for line := range strings.SplitSeq(body, "\x02") {
		var fields [16]string
		copy(fields[:], strings.SplitN(line, "\x01", len(fields)))
		at, known := traceFields[fields[0]]
		if !known || fields[at.id] != id || len(events) >= traceEventsMax {
			continue
		}
		outcome := map[string]string{"true": " succeeded", "false": " failed"}[fields[at.success]]
		millis, _ := strconv.ParseInt(fields[at.time], 10, 64)
		events = append(events, Event{Group: fmt.Sprintf("%.255s", fields[at.group]), Kind: "trace", Time: millis,
			Detail: at.what + outcome})
	}
	return events
}
