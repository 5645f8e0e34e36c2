package fetch

import (
	"sync"

	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/offsets"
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
	// IsPush means a push consumer that does not broadcast. Any other consumer may keep its offsets
	// itself, and the group's offset may then be arbitrarily old.
	IsPush bool
	Conn   clients.ConnID
	Seeks  *Seeks // of that connection
}

// membersReturnWithin is the time in which the other members of a broadcasting group are expected
// to show their stale positions too, once a member has been sent back. Later, a new connection is
// more likely a member that has connected again, and would repeat all messages since the fork.
const membersReturnWithin message.Millis = 10 * 60_000

// hasServed reports whether the group's pulls can have led to a position, and whether the last pull
// came over the same connection. With slaveReadEnable, any member may have gone on at a slave.
//
// hot: 0 allocs.
func (s *Service) hasServed(p *Position) (isServed, isLastReader bool) {
	group, topic := p.Group.NameBytes(), p.Topic.NameBytes()
	served, ok := s.pulled.Served(group, topic, p.ID)
	if !ok || served.Reader == uint32(p.Conn) {
		return ok, ok
	}
	if served.RewoundAt != 0 && message.SteadyNow()-served.RewoundAt < membersReturnWithin {
		if online := s.clients.LookupGroup(group); online != nil && online.Broadcasting() {
			var name [memberNameBytes]byte
			served, ok = s.pulled.Served(offsets.AppendMemberName(name[:0], p.Group.Name(), uint64(p.Conn)), topic, p.ID)
		}
	}
	return ok && (p.Offset <= served.Furthest || (served.Reader != 0 && s.config.Load().SlaveReadEnable)), false
}

// hasTold reports whether a consumer has asked for its position. It is also true if the table of
// positions is full, because the group would otherwise be sent back at each pull.
//
// hot: 0 allocs.
func (s *Service) hasTold(p *Position, q *store.Queue) bool {
	// The VIP port is shared by all clients. A push consumer asks there only if its group is new.
	mayUseVIP := !p.IsPush || s.offsets.IsUndecided(p.Group.NameBytes(), p.Topic.NameBytes(), p.ID)
	isTold := p.Seeks.covers(q, p) || (mayUseVIP && s.VIPSeeks.covers(q, p))
	return isTold || !s.pulled.HasRoomFor(p.Account, p.Group.Name(), p.Topic.Name(), p.ID)
}

// seeksMax is the least number of queues that a Seeks remembers.
const seeksMax = 1024

// Seeks has the lowest and the highest offset of each queue that a connection has been told. A new
// push consumer starts at such an offset. Any other consumer may seek to an offset before the end
// that it was told. The zero value is ready for use.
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
func (s *Seeks) covers(q *store.Queue, p *Position) bool {
	if s == nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	told, isKnown := s.find(q)
	return isKnown && p.Offset <= told.high && (!p.IsPush || told.low <= p.Offset)
}
