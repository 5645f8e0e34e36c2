package store

import (
	"errors"
	"fmt"
	"hash/fnv"
	"strings"

	"peregrine/internal/message"
)

// A slave learns of the consumers' progress from the log. Once its disk is full it cannot copy the
// log any more. It would then keep its files for groups that have long passed them, and never
// recover. So the slave also asks its master how far the holders of messages have got.

// passed says where in the log the owed messages begin, apart from dead letters.
type passed struct {
	// byHolder has the holders whose messages begin before others. With one offset for all, a
	// single old message would hide the progress of every group.
	byHolder map[holderID]message.PhyOffset
	others   message.PhyOffset
}

// holderID stands for a kind of owed messages, a group and a topic. Two holders with the same id
// share the lower offset, which only keeps more messages.
type holderID uint64

func holderOf(b Backlog) holderID {
	topic := b.Queue.Topic()
	if b.Queue.Name().IsLight {
		topic = "" // there can be millions
	}
	hash := fnv.New64()
	fmt.Fprint(hash, b.Kind, "@", b.Group, "@", topic)
	return holderID(hash.Sum64())
}

func (p *passed) add(b Backlog, from message.PhyOffset) {
	if b.Kind != BacklogDeadLetters && from < p.of(b) {
		p.byHolder[holderOf(b)] = from
	}
}

func (p *passed) of(b Backlog) message.PhyOffset {
	if len(p.byHolder) > 0 {
		if from, isListed := p.byHolder[holderOf(b)]; isListed {
			return from
		}
	}
	return p.others
}

func (p *passed) byAll() message.PhyOffset {
	first := p.others
	for _, from := range p.byHolder {
		first = min(first, from)
	}
	return first
}

// OwedFrom returns the log offset before which the last pass of retention has found no owed
// message. A master tells its slaves; see SetOwedOnMaster.
func (s *Store) OwedFrom() message.PhyOffset { return s.cleaner.owed.Load().passed.byAll() }

// OwedByHolder is OwedFrom for each holder, as text. It can be long, so a slave asks for it only
// while IsHeld.
func (s *Store) OwedByHolder() string { return s.cleaner.owed.Load().passed.String() }

func (p *passed) String() string {
	text := fmt.Append(nil, int64(p.others))
	for id, from := range p.byHolder {
		text = fmt.Appendf(text, " %x:%d", uint64(id), int64(from))
	}
	return string(text)
}

// IsHeld reports whether retention wants to delete a file, and keeps it for its owed messages.
func (s *Store) IsHeld() bool { return s.cleaner.isHeld.Load() }

// SetOwedOnMaster passes the master's OwedFrom and OwedByHolder to a slave. byHolder may be empty.
func (s *Store) SetOwedOnMaster(from message.PhyOffset, byHolder string) {
	p, err := parsePassed(byHolder)
	if err != nil {
		p = passed{others: from}
	}
	s.cleaner.passedOnMaster.Store(&p)
}

func parsePassed(text string) (passed, error) {
	p := passed{byHolder: map[holderID]message.PhyOffset{}}
	others, holders, _ := strings.Cut(text, " ")
	if _, err := fmt.Sscanf(others, "%d", &p.others); err != nil {
		return passed{}, err
	}
	for part := range strings.FieldsSeq(holders) {
		var id holderID
		var from message.PhyOffset
		if _, err := fmt.Sscanf(part, "%x:%d", &id, &from); err != nil {
			return passed{}, err
		}
		p.byHolder[id] = from
	}
	return p, nil
}

// PassedOnMaster returns the master's OwedFrom, or 0 on a master.
func (s *Store) PassedOnMaster() message.PhyOffset { return s.cleaner.onMaster().byAll() }

func (c *cleaner) onMaster() *passed {
	if p := c.passedOnMaster.Load(); p != nil && c.s.log.IsReplica() {
		return p
	}
	return &passed{}
}

// isPassedOnMaster reports whether a slave may take its master's word that a backlog has no message
// before a log offset. For pending messages it does so only if it must, because the records that
// have ended them may not have reached the slave.
func (c *cleaner) isPassedOnMaster(b Backlog, end message.PhyOffset) bool {
	if b.Kind == BacklogDeadLetters || end > c.onMaster().of(b) {
		return false
	}
	return b.Kind == BacklogUnconsumed || errors.Is(c.s.Health(), ErrDiskFull)
}
