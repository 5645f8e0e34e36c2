package fetch

import (
	"sync"

	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
)

// A master gives a position to a consumer in two ways: in the response to a pull, or because the
// consumer has asked for an offset to start at.

// Position is where a consumer says that it is.
type Position struct {
	Account account.ID
	Group   *groups.Group
	Topic   *topics.Topic
	ID      message.QueueID
	Offset  message.QueueOffset
	Conn    clients.ConnID
	Seeks   *Seeks // of that connection
}

// hasServed reports whether the group's pulls can have led to a position. With slaveReadEnable, a
// member that this master has served may have gone on at a slave.
//
// hot: 0 allocs.
func (s *Service) hasServed(p *Position) bool {
	furthest, reader, ok := s.pulled.Served(p.Group.NameBytes(), p.Topic.NameBytes(), p.ID)
	mayBeAnywhere := reader == uint32(p.Conn) || (reader != 0 && s.config.Load().SlaveReadEnable)
	return ok && (p.Offset <= furthest || mayBeAnywhere)
}

// hasTold reports whether a consumer has asked for its position. It is also true if the table of
// positions is full, because the group would otherwise be sent back at each pull.
//
// hot: 0 allocs.
func (s *Service) hasTold(p *Position, q *store.Queue) bool {
	isTold := p.Seeks.covers(q, p.Offset) || s.sharedSeeks.covers(q, p.Offset)
	return isTold || !s.pulled.HasRoomFor(p.Account, p.Group.Name(), p.Topic.Name(), p.ID)
}

// SharedSeeks is for offsets that a consumer may use on another connection: those of the VIP port,
// which serves no pulls, and the resets that the broker pushes to all members.
func (s *Service) SharedSeeks() *Seeks { return &s.sharedSeeks }

// seeksMax is the least number of queues that a Seeks remembers.
const seeksMax = 1024

// Seeks has the lowest and the highest offset of each queue that a connection has been told. A new
// consumer starts at such an offset. A lite pull consumer asks for both ends of a queue before it
// seeks to an offset in between. The zero value is ready for use.
type Seeks struct {
	mu            sync.Mutex
	recent, older map[*store.Queue]offsetRange
}

type offsetRange struct{ low, high message.QueueOffset }

// Note records a response with an end of a queue, or with the offset at a time.
func (s *Seeks) Note(q *store.Queue, offset message.QueueOffset) {
	s.mu.Lock()
	defer s.mu.Unlock()
	told, isKnown := s.find(q)
	if !isKnown {
		told = offsetRange{offset, offset}
	}
	if s.recent == nil || len(s.recent) >= seeksMax {
		s.older = s.recent
		s.recent = map[*store.Queue]offsetRange{}
	}
	s.recent[q] = offsetRange{min(told.low, offset), max(told.high, offset)}
}

func (s *Seeks) find(q *store.Queue) (told offsetRange, isKnown bool) {
	if told, isKnown = s.recent[q]; !isKnown {
		told, isKnown = s.older[q]
	}
	return told, isKnown
}

// covers may be called on nil.
//
// hot: 0 allocs.
func (s *Seeks) covers(q *store.Queue, offset message.QueueOffset) bool {
	if s == nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	told, isKnown := s.find(q)
	return isKnown && told.low <= offset && offset <= told.high
}
