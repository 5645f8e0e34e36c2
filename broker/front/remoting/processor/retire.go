package processor

import (
	"math"
	"slices"
	"strings"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/wire"
)

// setRetirement serves SET_RETIREMENT.
func (s *service) setRetirement(r *Request, h wire.SetRetirementRequestHeader) wire.Reply {
	if own := s.Config.Get().BrokerName; h.BrokerName != own {
		return failure(wire.ResponseInvalidParameter, "this broker is "+own+", not "+names.Quote(h.BrokerName))
	}
	rejection := s.Topics.SetRetirement(wire.Retirement(h.Stage))
	return s.replyToChange(r, rejection, "retirement changed by an administrator", "stage", h.Stage)
}

// backlog is one GET_BACKLOG. The reports of lag would not do: they leave out queues beyond
// readQueueNums, topics that a group's present members do not subscribe to, and whatever exceeds
// their limits.
type backlog struct {
	*service
	result  wire.Backlog
	counts  map[wire.BacklogItem]int64 // by items without a Count
	readers map[string][]string        // the groups with offsets, by topic
}

// getBacklog serves GET_BACKLOG.
func (s *service) getBacklog(r *Request) wire.Reply {
	if !s.Replication.IsMaster() { // a slave knows no open transactions
		return statelog.ErrNotMaster.Reply()
	}
	b := &backlog{service: s, counts: map[wire.BacklogItem]int64{}, readers: map[string][]string{}}
	queues := b.listQueues()
	b.listReaders()
	if err := b.addPending(r); err != nil {
		return r.unreadable(err)
	}
	for name, list := range queues {
		if topic := s.Topics.Find(name); topic != nil {
			b.addTopic(topic, list)
		}
	}
	if err := b.addLightQueues(); err != nil {
		return r.unreadable(err)
	}
	if rejection := b.addLiteGroups(); rejection != nil {
		return rejection.Reply()
	}
	return b.reply()
}

func (b *backlog) reply() wire.Reply {
	size := len(b.counts)
	for _, topic := range b.result.Topics {
		size += len(topic.Groups)
	}
	if size > responseQueuesMax() {
		return failure(wire.ResponseSystemError, "too many subscriptions for one response; delete unused groups and topics")
	}
	for item, count := range b.counts {
		item.Count = count
		b.result.Items = append(b.result.Items, item)
	}
	return jsonReply(b.result)
}

func (b *backlog) add(kind, topic, group string, count int64) {
	if count > 0 {
		b.counts[wire.BacklogItem{Kind: kind, Topic: topic, Group: group}] += count
	}
}

// listQueues returns the queues that hold messages, by topic, and sets Stored.
func (b *backlog) listQueues() map[string][]*store.Queue {
	queues := map[string][]*store.Queue{}
	for q := range b.Store.Queues {
		if topics.IsUnlisted(q.Topic()) || q.Topic() == topics.OpHalfTopic {
			continue
		}
		next := q.Next()
		b.result.Stored += int64(next)
		b.add(wire.BacklogUnconfirmed, "", "", int64(next-q.Max()))
		queues[q.Topic()] = append(queues[q.Topic()], q)
	}
	return queues
}

func (b *backlog) listReaders() {
	pairs, _ := b.Offsets.Pairs(math.MaxInt)
	for _, p := range slices.Concat(pairs, b.Offsets.LitePairs()) {
		// The offsets of a deleted group may remain.
		exists := b.Groups.Find(p.Group) != nil || message.IsLightName(p.Group)
		if exists && !b.Offsets.IsNew([]byte(p.Group), []byte(p.Topic)) {
			b.readers[p.Topic] = append(b.readers[p.Topic], p.Group)
		}
	}
}

// addPending adds the messages that have yet to reach their topics.
func (b *backlog) addPending(r *Request) error {
	for _, level := range b.Delays.Stats().Levels {
		b.add(wire.BacklogDelayed, "", "", level.Pending())
	}

	// The counters also include recalled timers and decided transactions, and so can be above 0
	// when nothing is pending. Count the lists instead, and use the counters only if a list is cut
	// off.
	anyTopic := func([]byte) bool { return true }
	counters := b.Timers.Stats()
	b.add(wire.BacklogTimers, "", "", counters.Uncopied)
	timers, err := b.Timers.List(r.Context, wire.PendingMax, "", anyTopic)
	if err != nil {
		return err
	}
	b.add(wire.BacklogTimers, "", "", lengthOf(timers, counters.Pending))
	open, err := b.Transactions.List(wire.PendingMax, "", anyTopic)
	b.add(wire.BacklogTransactions, "", "", lengthOf(open, b.Transactions.Stats().Pending))
	return err
}

// lengthOf falls back on an estimate if a limit has ended the list.
func lengthOf(list wire.PendingList, estimate int64) int64 {
	if list.More {
		return max(estimate, int64(len(list.Messages)), 1)
	}
	return int64(len(list.Messages))
}

func (b *backlog) addTopic(topic *topics.Topic, queues []*store.Queue) {
	name := topic.Name()
	isDiscardTopic := name == topics.CheckMaxTimeTopic
	if topic.SendForbidden() && !isDiscardTopic {
		// A topic that clients may not send to holds the broker's pending messages, which
		// addPending counts.
		return
	}
	var retained int64
	for _, q := range queues {
		retained += int64(q.Max() - q.First())
	}
	groups := b.readers[name]
	for _, group := range groups {
		if b.Groups.Find(group).LiteParent() != name {
			b.addLag(group, topic, queues)
		}
	}
	switch {
	case retained <= 0 || topic.IsLiteParent():
	case topic.Kind() == topics.Compacted:
		// A compacted topic is meant to keep the last value of each key, so its messages count
		// whether or not they have been read.
		b.add(wire.BacklogCompacted, name, "", retained)
	case len(groups) > 0:
		b.result.Topics = append(b.result.Topics, wire.RetainedTopic{Topic: name, Messages: retained, Groups: groups})
	case !topic.IsSystem() || isDiscardTopic:
		// The topic has no reader, so all its messages count as unread. Other system topics, such
		// as those of traces and replies, need no reader.
		b.add(unreadKind(name), name, "", retained)
	}
}

func (b *backlog) addLag(group string, topic *topics.Topic, queues []*store.Queue) {
	name := topic.Name()
	for _, q := range queues {
		p := b.Progress.InQueue(group, topic, q.ID())
		b.add(unreadKind(name), name, group, int64(p.End-p.Delivered))
		// A message may still be in flight after retention has deleted it from its queue, because
		// POP keeps a copy. The queue's offsets do not show such a message, so ask POP too.
		_, popped, isCurrent := b.Pops.Progress(group, name, q.ID())
		if isCurrent {
			p.InFlight = max(p.InFlight, int64(popped))
		}
		b.add(wire.BacklogInFlight, name, group, p.InFlight)
	}
}

func unreadKind(topic string) string {
	switch {
	case strings.HasPrefix(topic, wire.RetryPrefix):
		return wire.BacklogRetries
	case strings.HasPrefix(topic, wire.DLQPrefix):
		return wire.BacklogDeadLetters
	}
	return wire.BacklogUnread
}

func (b *backlog) addLightQueues() error {
	const pageQueues = 1024
	for after := ""; ; {
		page, err := b.Light.List(message.LightPrefix, after, pageQueues)
		for _, queue := range page {
			b.addLightQueue(queue)
			after = queue.Name
		}
		if err != nil || len(page) < pageQueues {
			return err
		}
	}
}

// addLightQueue counts under the name of a parent or under the prefix, since there may be millions.
func (b *backlog) addLightQueue(queue light.Range) {
	groups := b.readers[queue.Name]
	if message.IsLiteQueue(queue.Name) {
		if len(groups) == 0 { // A lite topic that has a reader is counted by addLiteGroups.
			parent, _ := message.SplitLiteQueue(queue.Name)
			b.add(wire.BacklogLite, parent, "", int64(queue.End-queue.First))
		}
		return
	}
	if len(groups) == 0 {
		b.add(wire.BacklogUnread, message.LightPrefix, "", int64(queue.End-queue.First))
	}
	for _, group := range groups {
		offset, _ := b.Offsets.Query([]byte(group), []byte(queue.Name), 0)
		b.add(wire.BacklogUnread, message.LightPrefix, "", int64(queue.End-max(offset, queue.First)))
	}
}

func (b *backlog) addLiteGroups() *wire.Error {
	groups, _, _ := b.Groups.Snapshot()
	for _, group := range groups {
		if group.LiteParent() == "" {
			continue
		}
		sum, rejection := b.Lite.Total(group, nil)
		if rejection != nil {
			return rejection
		}
		b.add(wire.BacklogLite, group.LiteParent(), group.Name(), sum.Lag())
	}
	return nil
}
