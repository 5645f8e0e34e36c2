package fetch

import (
	"cmp"

	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// A consumer keeps its position in memory. A queue can become shorter under it: the topic is
// deleted and created again, or a power cut, a restore or a failover takes the end of the log. New
// messages then get offsets that the consumer has already passed, and its position is stale.
//
// The broker need not know that this has happened. Each queue has a fork: its end when this broker
// became the master, or 0 if the queue was made later. A position beyond the fork is stale unless
// this master has given it out. A push consumer that did not pull from the previous master may have
// missed an earlier fork too, so its fork is its group's offset; see offsets.Table.MarkAway.

// NoteForks must be called by a new master before it takes messages. Dispatch must have caught up.
func (s *Service) NoteForks() {
	forks := map[*store.Queue]message.QueueOffset{}
	for q := range s.store.Queues {
		forks[q] = q.Next()
	}
	s.offsets.MarkAway()
	s.forks.Store(&forks)
}

// IsStale reports whether a position is from before its queue became shorter, and if so returns the
// group's fork.
//
// hot: 0 allocs.
func (s *Service) IsStale(p *Position) (fork message.QueueOffset, isStale bool) {
	forks := s.forks.Load()
	if forks == nil || s.slave.Load() || footprintOf(p.Topic, p.Group).noPosition {
		return 0, false
	}
	group, topic := p.Group.NameBytes(), p.Topic.NameBytes()
	q := cmp.Or(s.store.LookupQueue(topic, p.ID), unusedQueue)
	exists := p.Offset <= q.Max() || p.Offset <= q.Next()
	isServed, isLastReader := s.hasServed(p)
	if exists && isLastReader {
		return 0, false
	}
	committed, _ := s.offsets.Query(group, topic, p.ID)
	fork = max((*forks)[q], q.First())
	if p.IsPush && s.offsets.WasAway(group, topic) {
		fork = max(min(fork, committed), q.First())
	}
	if exists && (isServed || p.Offset <= max(fork, committed) || s.hasTold(p, q)) {
		s.offsets.NoteReturn(group, topic)
		return 0, false
	}
	return fork, true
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
	fork, isStale := s.IsStale(&Position{r.Account, r.group, r.topic, r.id, r.Offset, commits, r.Conn, r.Seeks})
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
