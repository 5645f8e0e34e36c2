package monitor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"peregrine/broker/lite"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// HasMember reports whether a group has a member that consumes a topic, which may be a retry topic.
// Members that broadcast do not count, since they never move the group's offsets.
func (m *Monitor) HasMember(group, topic string) bool {
	base, _ := wire.PopBaseTopic(group, topic)
	online := m.o.Clients.LookupGroup([]byte(group))
	isSubscribed := online != nil && !online.Broadcasting() && online.Subscriptions()[base] != nil
	// Clients that pop through Apache's proxy send no heartbeats to the broker.
	return isSubscribed || m.o.Pops.Active(group, topic) || m.o.Lite.HasMembers(group, topic)
}

// activeSince returns the time since which a group must have been active to be owed messages.
func (m *Monitor) activeSince() message.Millis {
	keep := time.Duration(min(m.Config().FileReservedTime, keepHoursMax)) * time.Hour
	return m.o.Store.Now() - message.Millis(max(keep, offsets.ActiveFor).Milliseconds())
}

// Unconsumed lists for retention what the active groups have not passed; see
// store.Store.RetainUnconsumed. On a slave, that is as of the offsets that have reached it.
func (m *Monitor) Unconsumed(yield func(store.Backlog) bool) {
	var list []store.Backlog
	since := m.activeSince()
	for _, p := range m.o.Offsets.ActivePairs(since) {
		// The load generator may leave its groups behind, and they must not hold the log for days.
		if g := m.o.Groups.Find(p.Group); g != nil && !strings.HasPrefix(p.Group, wire.BenchGroup) {
			list = m.appendUnconsumed(list, g, p.Topic)
		}
	}

	// A member is owed messages even before its group has an offset.
	all, _, _ := m.o.Groups.Snapshot()
	for _, g := range all {
		if parent := g.LiteParent(); parent != "" && m.o.Offsets.Of(g.Name(), parent) == nil {
			list = m.appendUnconsumed(list, g, parent) // it has just been created for this parent
			continue
		}
		online := m.o.Clients.LookupGroup(g.NameBytes())
		if online == nil {
			continue
		}
		for topic := range online.Subscriptions() {
			if !m.o.Offsets.IsActive(g.Name(), topic, since) || strings.HasPrefix(g.Name(), wire.BenchGroup) {
				list = m.appendUnconsumed(list, g, topic)
			}
		}
	}
	slices.Values(list)(yield)
}

func (m *Monitor) appendUnconsumed(list []store.Backlog, g *groups.Group, name string) []store.Backlog {
	add := func(q *store.Queue, from message.QueueOffset) {
		// Compaction keeps its own copy of every message that is not superseded.
		if q != nil && from < q.Max() && q.Compacted() == nil {
			list = append(list, store.Backlog{Kind: store.BacklogUnconsumed, Group: g.Name(), Queue: q, From: max(from, q.First())})
		}
	}
	addLite := func(p lite.Progress) {
		if p.Lag() > 0 {
			add(m.o.Lite.Queue(g.LiteParent(), p.Name), p.Waiting)
		}
	}
	topic := m.o.Topics.Find(name)
	switch {
	case !wire.IsConsumerGroup(g.Name()):
	case message.IsLiteQueue(name):
		_, liteTopic := message.SplitLiteQueue(name)
		addLite(m.o.Lite.ProgressIn(g, liteTopic))
	case topic == nil:
	case name == g.LiteParent():
		// These are the lite topics in which the group may have no offset yet.
		_, err := m.o.Lite.Total(g, func(p lite.Progress) {
			isWanted := !p.Unattended || lite.IsWildcard(g)
			if p.Lag() > 0 && isWanted && m.o.Offsets.IsNew(g.NameBytes(), []byte(message.LiteQueue(name, p.Name))) {
				addLite(p)
			}
		})
		if err != nil {
			// The lite topics are unknown, so keep the whole parent, which has their messages.
			for _, q := range m.o.Store.QueuesOf(name) {
				add(q, 0)
			}
		}
	default:
		for id := range message.QueueID(min(topic.Config().ReadQueueNums, topics.QueueNumsMax)) {
			add(m.firstUnconsumed(g.Name(), topic, id))
		}
	}
	return list
}

// firstUnconsumed returns a queue and the first message in it that waits for a group. The queue is
// nil if it was never written.
func (m *Monitor) firstUnconsumed(group string, topic *topics.Topic, id message.QueueID) (*store.Queue, message.QueueOffset) {
	p := m.QueueProgress(group, topic, id)
	if p.Committed == p.End {
		return p.queue, p.End
	}
	online := m.o.Clients.LookupGroup([]byte(group))
	pullsItself := online != nil && (online.Broadcasting() || online.Settings().ConsumeType == wire.ConsumeActively)
	// A simple consumer of gRPC has the same consume type, but it pops.
	isGRPC := func(c clients.Client) bool { return c.SDK != "" }
	pullsItself = pullsItself && !slices.ContainsFunc(m.o.Clients.Consumers(group), isGRPC)
	if !p.HasOffset && (online == nil || pullsItself) && m.o.Offsets.IsNew([]byte(group), topic.NameBytes()) {
		// A member that broadcasts, or that keeps its offsets elsewhere, never commits. Its last
		// pull is all that the broker knows of its progress.
		if pulled, ok := m.o.Pulled.Query([]byte(group), topic.NameBytes(), id); ok && pullsItself {
			return p.queue, pulled
		}
		return p.queue, p.End
	}
	if pullsItself {
		// A pull consumer commits only the messages that it gets. With a filter for a rare tag, its
		// offset stands still although it keeps up.
		from, to := m.o.Pulled.Skipped([]byte(group), topic.NameBytes(), id)
		if from <= m.firstSuspect(Subscription{Group: group, Topic: topic.Name()}, p) {
			return p.queue, max(p.Committed, to)
		}
	}
	return p.queue, m.o.Pops.FirstWaiting(group, topic.Name(), id, p.Committed)
}

// firstSuspect returns the first offset from the committed one on that the diagnosis does not know
// to be skipped by the group's filter. That covers the pulls from before a restart.
func (m *Monitor) firstSuspect(sub Subscription, p QueueProgress) message.QueueOffset {
	if h := m.history.Load(); h != nil && h.groups[sub.Group] != nil && h.groups[sub.Group].topics[sub] != nil {
		if st := h.groups[sub.Group].topics[sub].stalls[place{topic: sub.Topic, id: p.ID}]; st.offset <= p.Committed {
			return max(st.suspect, p.Committed)
		}
	}
	return p.Committed
}

// Describe says who holds how much of the log, what will come of that, and how to end it.
func Describe(h store.Hold) string {
	outcome := "at the present rate, sends do not stop"
	switch {
	case h.StopsSendsIn == 0:
		outcome = "the disk is full, so sends are rejected"
	case h.StopsSendsIn > 0:
		outcome = "at the present rate, sends stop in " + diagnosis.Duration(h.StopsSendsIn)
	case h.IsExpired:
		outcome = "its oldest messages have expired, and will be deleted if the disk fills"
	}
	return fmt.Sprintf("%s holds %s of the log, beginning with a message of topic %s; %s; %s",
		h.Holder(), diagnosis.Bytes(h.Bytes), h.Topic, outcome, h.Remedy())
}

func (d *examination) checkHold() {
	for _, h := range d.o.Store.Retention().Holds {
		if h.Group == d.Name() && h.NeedsAttention() {
			d.add(diagnosis.Finding{Cause: diagnosis.HoldsLog, Topic: h.Topic, Text: "The " + Describe(h) + "."})
		}
	}
}
