package lite

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"strconv"
	"time"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/wire"
)

// Prune forgets silent members, and groups that are unused, deleted or redefined. Call it
// periodically, and between the deletion of a group and the removal of its offsets.
func (s *Service) Prune() {
	lapsed := message.SteadyNow() - message.Millis(s.o.Config.Get().LiteSubscriptionCheckTimeoutMills)
	s.eachGroup(func(g *group) {
		if s.findGroup(g.ref.Name(), g.parent.Name()) == nil {
			return
		}
		for _, m := range g.members {
			// Keep a silent member while it has unacknowledged messages. The client may still be
			// working on them, and leaving would make its renewed messages visible.
			if m.seen < lapsed && m.unacked() == 0 {
				m.leave()
			}
		}
		// An expired batch holds the numbers of attempts of its messages. Keep it for a while after
		// its member has gone, so that a consumer which crashes on a message and comes back does
		// not start counting from zero.
		inUse := len(g.members) > 0
		for _, ch := range g.channels {
			if ch.batch == nil {
				continue
			}
			if ch.batch.blocks() || ch.batch.holder.seen >= lapsed {
				inUse = true
			} else if ch.subscriptions.Len() == 0 {
				ch.endBatch()
				ch.forgetIfUnused()
			}
		}
		if !inUse {
			g.drop()
		}
	})
}

// Minutes returns the lite.topic.expiration of a parent, or -1. Only a positive one has an effect.
func Minutes(parent *topics.Topic) int {
	if minutes, err := strconv.Atoi(parent.Config().Attributes["lite.topic.expiration"]); err == nil {
		return minutes
	}
	return -1
}

// RunExpiry calls Expire on a master until ctx ends.
func (s *Service) RunExpiry(ctx context.Context) {
	started := message.SteadyNow()
	for loop.Sleep(ctx, time.Duration(s.o.Config.Get().LiteTTLCheckInterval)*time.Millisecond) {
		// Expire nothing during the first minLiteTTL after the start. After an outage, consumers
		// need time to read the messages that they could not get meanwhile.
		if int64(message.SteadyNow()-started) < s.o.Config.Get().MinLiteTTL {
			continue
		}
		if err := s.Expire(s.o.Store.Now()); err != nil && ctx.Err() == nil {
			s.o.Logger.Warn("deleting expired lite topics failed; will retry", "err", err)
		}
	}
}

// eachParent returns the errors of visit.
func (s *Service) eachParent(visit func(*topics.Topic) error) (err error) {
	if !s.o.Light.Active() {
		return nil
	}
	all, _ := s.o.Topics.Snapshot()
	for _, topic := range all {
		if topic.IsLiteParent() {
			err = errors.Join(err, visit(topic))
		}
	}
	return err
}

// Expire deletes the lite topics whose last message is too old at now, consumed or not.
func (s *Service) Expire(now message.Millis) error {
	return s.eachParent(func(parent *topics.Topic) error {
		minutes := int64(Minutes(parent))
		if minutes <= 0 {
			return nil
		}
		before := now - message.Millis(max(minutes*60_000, s.o.Config.Get().MinLiteTTL))
		// The log is in the order of time. Once a lite topic's last record is found to be too
		// young, so are all records at later log offsets, and they need not be read.
		young := message.PhyOffset(math.MaxInt64)
		return s.deleteWhere(parent.Name(), false, func(r queueRange) bool {
			if r.First == r.End || r.Newest >= young {
				return r.First == r.End
			}
			stored := s.storeTime(r, r.End-1)
			// A record that cannot be read is no proof of age, so its lite topic stays.
			if stored < 0 {
				return false
			}
			isOld := stored-s.o.Store.Clocks().Ahead(r.Newest) < before
			if !isOld {
				young = r.Newest
			}
			return isOld
		})
	})
}

// DeleteEmpty deletes the lite topics whose messages have all been deleted.
func (s *Service) DeleteEmpty() error {
	isEmpty := func(r queueRange) bool {
		return r.First == r.End || (r.Newest < s.o.Store.DurableMinPhy() && !r.HasMoved)
	}
	return s.eachParent(func(parent *topics.Topic) error { return s.deleteWhere(parent.Name(), false, isEmpty) })
}

// DeleteParent deletes the lite topics of a topic whose own queues have just been deleted.
func (s *Service) DeleteParent(parent string) error {
	if !s.o.Light.Active() {
		return nil
	}
	s.Prune()
	// Wait until the light queues have the last sends to the parent, or the lite topics that those
	// sends create would be missed.
	if err := s.awaitLog(); err != nil {
		return err
	}
	return s.deleteWhere(parent, true, func(queueRange) bool { return true })
}

// awaitLog returns when the light queues have all that was appended.
func (s *Service) awaitLog() error {
	if err := s.o.Appender.Durable(s.o.Store.Wrote()); err != nil {
		return err
	}
	return s.o.Light.CatchUp()
}

// deleteWhere deletes the selected lite topics of a parent. With force, neither a full disk, a new
// message nor a copied one prevents that.
func (s *Service) deleteWhere(parent string, force bool, selected func(queueRange) bool) error {
	s.deletions.Lock()
	defer s.deletions.Unlock()
	var list []queueRange
	for r, err := range s.queuesOf(parent) {
		if err != nil || s.stopped.Load() {
			return cmp.Or(err, store.ErrShutdown)
		}
		if selected(r) && (force || !s.hasCopies(parent, r.Name)) {
			list = append(list, r)
		}
		if len(list) == deletionQueues {
			if err := s.deleteQueues(list, force); err != nil {
				return err
			}
			list = nil
		}
	}
	return s.deleteQueues(list, force)
}

// deleteQueues deletes lite topics, except those that get a message meanwhile. Subscriptions stay.
//
// A lite topic that is created again starts at offset 0, and a group's old offset would skip its
// first messages. So the offsets are removed first, and no offset is committed until the queues are
// gone. A crash in between only repeats messages.
func (s *Service) deleteQueues(list []queueRange, force bool) error {
	if len(list) == 0 {
		return nil
	}
	fenced := s.fence(list)
	deleted := set[string]{}
	pairs := slices.DeleteFunc(s.o.Offsets.LitePairs(), func(p offsets.Pair) bool { return !fenced[p.Topic] })
	defer s.unfence(fenced, deleted, pairs)
	if err := s.removeOffsets(pairs); err != nil {
		return err
	}
	add := func(m *store.Message) error {
		m.BornHost = s.o.Host
		m.BornTimestamp = s.o.Store.Now()
		m.Urgent = force
		return s.o.Appender.Send(m, false)
	}
	for part := range slices.Chunk(list, light.DeletionsMax) {
		names, err := s.o.Light.DeleteUnchanged(part, force, add)
		if err != nil {
			return err
		}
		for _, name := range names {
			deleted[string(name)] = true
		}
	}
	return s.awaitLog()
}

func (s *Service) removeOffsets(pairs []offsets.Pair) error {
	if len(pairs) == 0 {
		return nil
	}
	var entries []statelog.Entry
	for _, p := range pairs {
		entries = append(entries, offsets.TopicRemoval(p.Topic))
	}
	return s.o.Log.Change(func() ([]statelog.Entry, *wire.Error) { return entries, nil }).OrNil()
}

// fence ends the deliveries from some queues, and prevents new ones.
func (s *Service) fence(list []queueRange) set[string] {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.deleting = set[string]{}
	for _, r := range list {
		s.deleting[r.Name] = true
		parent, _ := message.SplitLiteQueue(r.Name)
		for _, g := range s.parents[parent] {
			if ch := g.channels[r.Name]; ch != nil {
				ch.reset()
			}
		}
	}
	return s.deleting
}

// unfence gives the queues that have survived their offsets back. A deleted one looks empty from
// the moment of its record; see light.Service.RangeOf.
func (s *Service) unfence(fenced, deleted set[string], removed []offsets.Pair) {
	for _, p := range removed {
		// The group may have been deleted meanwhile, and its offsets must not come back.
		group := s.o.Groups.Find(p.Group)
		if deleted[p.Topic] || group == nil {
			continue
		}
		p.Each(func(id message.QueueID, offset message.QueueOffset) {
			s.o.Offsets.SetUnlessDeleted(p.Group, p.Topic, id, offset, group)
		})
		s.o.Offsets.Claim(p.Owner(), p.Group, p.Topic)
	}
	s.mu.Lock()
	s.deleting = nil
	s.stats.Deleted += uint64(len(deleted))
	s.mu.Unlock()
	// A message that arrived during the deletion has woken no consumer; see hasWork.
	for queue := range fenced {
		s.Arrived(queue)
	}
}
