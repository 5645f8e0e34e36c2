package progress

import (
	"maps"
	"slices"

	"peregrine/broker/lite"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Unconsumed lists for retention what the active groups have not passed; see
// store.Store.RetainUnread. On a slave, that is as of the offsets that have reached it.
func (t *Tracker) Unconsumed(yield func(store.Backlog) bool) {
	var list []store.Backlog
	since := t.activeSince()
	isActive := map[string]bool{}
	for _, p := range t.Offsets.ActivePairs(since) {
		if g := t.Groups.Find(p.Group); g != nil && IsOwedWhileAway(p.Group) {
			isActive[p.Group] = true
			list = t.appendUnconsumed(list, g, p.Topic)
		}
	}

	// A consumer can stop before it has committed in the retry topic that its send-back has
	// created.
	for _, group := range slices.Sorted(maps.Keys(isActive)) {
		if retry := wire.RetryPrefix + group; t.Topics.Find(retry) != nil && t.Offsets.IsNew([]byte(group), []byte(retry)) {
			for _, q := range t.Store.QueuesOf(retry) {
				list = append(list, store.Backlog{Kind: store.BacklogUnconsumed, Group: group, Queue: q, From: q.First()})
			}
		}
	}

	// A member is owed messages even before its group has an offset.
	all, _, _ := t.Groups.Snapshot()
	for _, g := range all {
		if parent := g.LiteParent(); parent != "" && t.Offsets.Of(g.Name(), parent) == nil {
			list = t.appendUnconsumed(list, g, parent) // it has just been created for this parent
			continue
		}
		online := t.Clients.LookupGroup(g.NameBytes())
		if online == nil {
			continue
		}
		for topic := range online.Subscriptions() {
			if !t.Offsets.IsActive(g.Name(), topic, since) || !IsOwedWhileAway(g.Name()) {
				list = t.appendUnconsumed(list, g, topic)
			}
		}
	}
	slices.Values(list)(yield)
}

func (t *Tracker) appendUnconsumed(list []store.Backlog, g *groups.Group, name string) []store.Backlog {
	add := func(q *store.Queue, from message.QueueOffset) {
		// Compaction keeps its own copy of every message that is not superseded.
		if q != nil && from < q.Max() && q.Compacted() == nil {
			list = append(list, store.Backlog{Kind: store.BacklogUnconsumed, Group: g.Name(), Queue: q, From: max(from, q.First()),
				Selects: selector(q, t.filterOf(g.Name(), name))})
		}
	}
	addLite := func(p lite.Progress) {
		if p.Lag() > 0 {
			add(t.Lite.Queue(g.LiteParent(), p.Name), p.Waiting)
		}
	}
	topic := t.Topics.Find(name)
	switch {
	case !wire.IsConsumerGroup(g.Name()):
	case message.IsLiteQueue(name):
		_, liteTopic := message.SplitLiteQueue(name)
		addLite(t.Lite.ProgressIn(g, liteTopic))
	case topic == nil:
	case name == g.LiteParent():
		// These are the lite topics in which the group may have no offset yet.
		_, err := t.Lite.Total(g, func(p lite.Progress) {
			isWanted := !p.Unattended || lite.IsWildcard(g)
			if p.Lag() > 0 && isWanted && t.Offsets.IsNew(g.NameBytes(), []byte(message.LiteQueue(name, p.Name))) {
				addLite(p)
			}
		})
		if err != nil {
			// The lite topics are unknown, so keep the whole parent, which has their messages.
			for _, q := range t.Store.QueuesOf(name) {
				add(q, 0)
			}
		}
	default:
		saved, ranges := t.savedRanges(g.Name(), name), readRanges{}
		// While an ordered topic grows, it has queues that consumers will read only later.
		config := topic.Config()
		for id := range message.QueueID(min(max(config.ReadQueueNums, config.WriteQueueNums), topics.QueueNumsMax)) {
			q, from := t.firstUnconsumed(g.Name(), topic, id)
			if read := t.readLongAgo(g.Name(), topic, q, from, saved[id]); read.To > from+1 {
				list = append(list, onlyMessage(g.Name(), q, from))
				ranges[id] = read
				from = read.To
			}
			add(q, from)
		}
		if !maps.Equal(saved, ranges) && t.Leads() {
			t.saveRanges(g.Name(), name, ranges)
		}
	}
	return list
}

// firstUnconsumed returns a queue and the first message in it that waits for a group. The queue is
// nil if it was never written.
func (t *Tracker) firstUnconsumed(group string, topic *topics.Topic, id message.QueueID) (*store.Queue, message.QueueOffset) {
	p := t.InQueue(group, topic, id)
	if p.Committed == p.End {
		return p.Queue, p.End
	}
	online := t.Clients.LookupGroup([]byte(group))
	pullsItself := t.pullsItself(group)
	if !p.HasOffset && (online == nil || pullsItself) && t.Offsets.IsNew([]byte(group), topic.NameBytes()) {
		// A member that broadcasts, or that keeps its offsets elsewhere, never commits. Its last
		// pull is all that the broker knows of its progress.
		if pulled, ok := t.slowestPull(group, topic, id); ok && pullsItself {
			return p.Queue, pulled
		}
		return p.Queue, p.End
	}
	if pullsItself {
		// A pull consumer commits only the messages that it gets. With a filter for a rare tag, its
		// offset stands still although it keeps up. Its filter may be in its pulls alone.
		from, to := t.Pulled.Skipped([]byte(group), topic.NameBytes(), id)
		if from <= p.Committed {
			return p.Queue, max(p.Committed, to)
		}
	}
	return p.Queue, t.Pops.FirstWaiting(group, topic.Name(), id, p.Committed)
}

// OwedInQueuesFrom looks for a message that a group is owed in the queues of a topic from an id on.
// It counts the messages that are not dispatched yet too.
func (t *Tracker) OwedInQueuesFrom(topic *topics.Topic, first message.QueueID) (group string, id message.QueueID, isOwed bool) {
	names := t.Offsets.GroupsOf(topic.Name())
	all, _, _ := t.Groups.Snapshot()
	for _, g := range all {
		if subscribes, online := t.Clients.Subscribes(g.Name(), topic.Name()); online && subscribes {
			names = append(names, g.Name())
		}
	}
	names = slices.DeleteFunc(names, func(group string) bool { return !t.IsActive(group, topic.Name()) })
	for _, q := range t.Store.QueuesOf(topic.Name()) {
		for _, group := range names {
			if q.ID() < first {
				break
			}
			p := t.InQueue(group, topic, q.ID())
			reads := p.HasOffset || p.Lag() > 0 || t.Offsets.StartsAtFirst([]byte(group), topic.NameBytes(), q.ID())
			if reads && p.Committed < q.Next() {
				return group, q.ID(), true
			}
		}
	}
	return "", 0, false
}
