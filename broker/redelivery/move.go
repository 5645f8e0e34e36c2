package redelivery

import (
	"context"
	"slices"
	"time"

	"peregrine/broker/delay"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// stranded is a queue with retries that no member of its group reads.
type stranded struct {
	group *groups.Group
	topic *topics.Topic
	queue *store.Queue
	// popped is the topic whose POP retries these are, or "" for a queue of %RETRY%group.
	popped string
}

// Run moves stranded retries until ctx ends. Only a master calls it.
func (s *Service) Run(ctx context.Context) {
	var seen map[stranded]time.Time // since when
	for loop.Sleep(ctx, scanInterval) {
		var lasting []stranded
		found := map[stranded]time.Time{}
		for _, at := range s.findStranded() {
			found[at] = time.Now()
			if since, wasSeen := seen[at]; wasSeen {
				found[at] = since
				lasting = append(lasting, at)
			}
		}
		seen = found
		isDone := func(at stranded) bool { return ctx.Err() != nil || !s.moveSome(at, time.Since(seen[at])) }
		for len(lasting) > 0 && ctx.Err() == nil {
			lasting = slices.DeleteFunc(lasting, isDone)
		}
	}
}

func (s *Service) findStranded() (list []stranded) {
	if !s.o.IsMaster() {
		return nil
	}
	all, _, _ := s.o.Groups.Snapshot()
	for _, group := range all {
		list = s.appendStranded(list, group, "", wire.RetryPrefix+group.Name())
		online := s.o.Clients.LookupGroup(group.NameBytes())
		if online == nil {
			continue
		}
		// Move POP retries only for the topics to which the members subscribe, since their
		// heartbeats were authorized for those topics. The retries go to %RETRY%group, which
		// anybody who may consume as the group can read, even without a permission for their topic.
		for topic := range online.Subscriptions() {
			list = s.appendStranded(list, group, topic, wire.PopRetryTopic(group.Name(), topic, 1))
			list = s.appendStranded(list, group, topic, wire.PopRetryTopic(group.Name(), topic, 2))
		}
	}
	return list
}

func (s *Service) appendStranded(list []stranded, group *groups.Group, popped, retryTopic string) []stranded {
	topic := s.o.Topics.Find(retryTopic)
	if topic == nil || topic.Config().Perm&topics.PermRead == 0 {
		return list
	}
	for id := range message.QueueID(min(topic.Config().ReadQueueNums, topics.QueueNumsMax)) {
		q := s.o.Store.LookupQueue(topic.NameBytes(), id)
		if q == nil {
			continue
		}
		committed, _ := s.o.Offsets.Query(group.NameBytes(), topic.NameBytes(), id)
		at := stranded{group, topic, q, popped}
		if max(committed, q.First()) < q.Max() && s.isStranded(at) {
			list = append(list, at)
		}
	}
	return list
}

// isStranded reports whether the group reads only the other kind of retry topic. While it has
// members of both kinds, as in the middle of a deployment, each kind serves its own.
func (s *Service) isStranded(at stranded) bool {
	group := at.group.Name()
	if s.o.Groups.Find(group) != at.group || at.group.LiteParent() != "" || !s.o.IsMaster() {
		return false
	}
	readers := s.o.Clients.RetryReaders(group)
	if at.popped != "" {
		return readers.Pull && !s.o.Pops.Active(group, at.popped)
	}
	return !readers.Pull && !s.o.Pops.Active(group, at.queue.Topic()) && s.pops(group)
}

// moveSome moves some retries of a queue, and reports whether more can follow at once.
func (s *Service) moveSome(at stranded, waited time.Duration) (hasMore bool) {
	if !s.isStranded(at) {
		return false
	}
	group := at.group.Name()
	from, isReady := s.o.Pops.FirstUnread(group, at.queue.Topic(), at.queue.ID())
	if !isReady {
		return false
	}
	next, moved, err := s.copyFrom(at, max(from, at.queue.First()), s.placingOf(at, waited))
	isWaiting := err == errAwaitsReader
	if isWaiting {
		err = s.giveEachMemberARetryQueue(at)
	}
	if moved > 0 {
		s.moved.Add(moved)
		s.o.Logger.Info("moved retries to where their group reads them now", "group", group, "from", at.queue.Topic(), "messages", moved)
	}
	if rejection := s.o.Pops.MarkRead(at.group, at.topic, at.queue.ID(), from, next); rejection != nil {
		err = rejection
	}
	// Waiting for the tier is not worth a warning. The data will have arrived by the next scan.
	if err != nil && store.Pending(err) == nil {
		s.o.Logger.Warn("moving retries failed; will retry", "group", group, "from", at.queue.Topic(), "err", err)
	}
	return err == nil && !isWaiting && next > from && next < at.queue.Max()
}

// copyFrom returns the first offset that it has not dealt with, also after an error.
func (s *Service) copyFrom(at stranded, from message.QueueOffset, places placing) (next message.QueueOffset, moved uint64, _ error) {
	end := min(from+movesPerStep, at.queue.Max())
	for next = from; next < end; next++ {
		var v message.View
		err := readAt(at.queue, next, &v)
		if delay.IsLost(err) {
			s.o.Logger.Warn("a retry was deleted or is corrupt", "group", at.group.Name(), "topic", at.queue.Topic(), "offset", int64(next))
			continue
		}
		if err != nil {
			return next, moved, err
		}
		if !s.isOwn(at, &v) {
			// The record belongs to another group whose retry topic has the same name.
			continue
		}
		if err := s.move(at, &v, places); err != nil {
			return next, moved, err
		}
		moved++
	}
	return next, moved, nil
}

func (s *Service) isOwn(at stranded, v *message.View) bool {
	if at.popped != "" {
		return s.o.Pops.IsRetryOf(at.group.Name(), at.popped, v)
	}
	return belongsTo(at.group.Name(), v)
}

func (s *Service) move(at stranded, v *message.View, places placing) (err error) {
	c := &copying{by: s.o.Offsets.OwnerOf(at.group.Name(), at.queue.Topic()), group: at.group, source: at.popped, route: byPull, v: v}
	if at.popped == "" {
		source, _ := message.GetProperty(v.Properties, message.PropertyRetryTopic)
		c.source = string(source)
		c.route = byPop
	} else {
		c.queue, err = places.queueFor(v)
	}
	if err == errUnreachable {
		return s.storeUnreachable(c)
	} else if err != nil {
		return err
	}
	properties := c.properties()

	// This retry cannot be copied to where its group reads. Left in place, it would hold up the
	// retries behind it, so it becomes a dead letter, where an operator can find it.
	if properties == nil || (c.route == byPop && !s.canPop(at.group.Name(), c.source)) {
		s.o.Logger.Warn("a retry cannot follow its group, since its topic is gone or its properties are too long; storing a dead letter",
			"group", at.group.Name(), "id", v.ID())
		c.route = asDeadLetter
		c.queue = 0
		properties = v.Properties
	}
	return s.store(c, properties, false)
}
