package fetch

import (
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// A consumer keeps its position in memory. A queue can become shorter under it: the topic is
// deleted and created again, or a power cut, a restore or a failover takes the end of the log. New
// messages then get offsets that the consumer has already passed, and its position is stale.
//
// The broker need not know that this has happened. Each queue has a fork: its end when this broker
// became the master, or 0 if the queue was made later. Only this master can have given a consumer a
// position beyond the fork: in a pull response, as the group's offset, or because the consumer has
// asked for an offset to start at. Any other position beyond the fork is stale.

// forks are the ends of the queues when the log ended at wrote.
type forks struct {
	wrote message.PhyOffset
	ends  map[*store.Queue]message.QueueOffset
}

// NoteForks must be called by a new master before it takes messages. Dispatch must have caught up.
func (s *Service) NoteForks() {
	f := &forks{wrote: s.store.Wrote(), ends: map[*store.Queue]message.QueueOffset{}}
	for q := range s.store.Queues {
		f.ends[q] = q.Next()
	}
	s.forks.Store(f)
}

// Position is where a consumer says that it is.
type Position struct {
	Account account.ID
	Group   *groups.Group
	Topic   *topics.Topic
	ID      message.QueueID
	Offset  message.QueueOffset
	Seeks   *Seeks // of the consumer's connection
}

// IsStale reports whether a position is from before its queue became shorter, and if so returns the
// queue's fork.
//
// hot: 0 allocs.
func (s *Service) IsStale(p *Position) (fork message.QueueOffset, isStale bool) {
	f := s.forks.Load()
	if f == nil || s.slave.Load() || footprintOf(p.Topic, p.Group).noPosition {
		return 0, false
	}
	q := unusedQueue
	if known := s.store.LookupQueue(p.Topic.NameBytes(), p.ID); known != nil {
		q = known
	}
	group, topic := p.Group.NameBytes(), p.Topic.NameBytes()
	if p.Offset > q.Max() && p.Offset > q.Next() {
		return max(f.ends[q], q.First()), true
	}
	if s.pulled.HasServed(group, topic, p.ID) {
		return 0, false
	}
	if f.wrote == 0 && !s.store.TopicDeletedAfter(p.Topic.Name(), 0) {
		return 0, false // the store has had only this history of the queue
	}

	// A new group may have asked for its start over another connection, such as the VIP channel.
	// And the broker lacks the positions that it has given if the group has been deleted since, or
	// if the table of positions is full.
	excusedAt := max(p.Seeks.last(topic), s.groups.DeletedAt(group))
	isExcused := excusedAt > 0 && excusedAt >= f.wrote && !s.store.TopicDeletedAfter(p.Topic.Name(), excusedAt)
	hasRoom := s.pulled.HasRoomFor(p.Account, p.Group.Name(), p.Topic.Name(), p.ID)
	committed, _ := s.offsets.Query(group, topic, p.ID)
	fork = max(f.ends[q], q.First())
	return fork, p.Offset > max(fork, committed) && hasRoom && !isExcused && !s.offsets.IsUndecided(group, topic, p.ID)
}

// rewindIfStale makes a pull at a stale position return the offset at which its consumer must
// continue. It returns the status of that response, or StatusFound for any other pull. A plain pull
// consumer or a tool may get its offsets from anywhere, so only push and lite pull consumers are
// checked.
//
// hot: 0 allocs.
func (s *Service) rewindIfStale(r *Request, h *wire.PullMessageHeader, lite bool) Status {
	commits := h.SysFlag&wire.PullSysFlagCommitOffset != 0 && h.CommitOffset >= 0
	if r.inline && !commits && !lite && h.SysFlag&wire.PullSysFlagLitePull == 0 {
		return StatusFound
	}
	fork, isStale := s.IsStale(&Position{r.Account, r.group, r.topic, r.id, r.Offset, r.Seeks})
	if !isStale {
		return StatusFound
	}

	status := StatusOffsetReset
	if r.Offset > r.queue.Max() {
		status = StatusOffsetOverflowBadly
	}

	// The consumer drops the messages that it has pulled and not finished. So it may continue at
	// the fork only if it has finished everything before the fork.
	committed, hasCommitted := s.offsets.Query(r.group.NameBytes(), r.topic.NameBytes(), r.id)
	r.Offset = fork
	if commits {
		r.Offset = max(min(fork, message.QueueOffset(h.CommitOffset)), committed)
	} else if hasCommitted {
		r.Offset = committed
	}
	r.Offset = min(r.Offset, r.queue.Max())

	// A push consumer asks for its group's offset next, and without one might start at the end.
	if online := s.clients.LookupGroup(r.group.NameBytes()); commits || (online != nil && !online.Broadcasting()) {
		s.offsets.CommitForClient(r.Account, r.group, r.topic, r.id, r.Offset)
	}
	return status
}
