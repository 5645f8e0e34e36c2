package monitor

import (
	"fmt"
	"time"

	"peregrine/broker/lite"
	"peregrine/broker/tables/topics"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
	"peregrine/internal/shell"
)

// unread is a group's oldest undelivered message in a topic, if that is close to its expiry.
type unread struct {
	place  // zero without one
	offset message.QueueOffset
	age    time.Duration
	keep   time.Duration
	isFull bool // keep is short because the disk is full, and not because of a setting
}

// logAge returns the age of the oldest record in the log.
func (m *Monitor) logAge() time.Duration {
	oldest := m.o.Store.OldestStoreTime()
	if oldest < 0 {
		return 0
	}
	return (m.o.Store.Now() - oldest).Duration()
}

// retention returns for how long a group can read the messages of a topic.
func (s *sampler) retention(p *Progress) (keep time.Duration, isFull bool) {
	cfg := s.Config()
	if s.o.Store.HasTier() && !p.isLite {
		return s.o.Store.ReserveTime(p.Topic, time.Duration(cfg.TierReservedTime)*time.Hour), false
	}
	keep = cfg.FileReserved()
	keep = min(keep, s.o.Store.ReserveTime(p.Topic, keep))
	if cfg.DeletesOwedMessages() && s.next.at-s.next.forcedAt < forcedLately && s.logAge < keep {
		return s.logAge, true
	}
	return keep, false
}

// isKept reports whether retention keeps the group's unconsumed messages beyond their time.
func (s *sampler) isKept(p *Progress) bool {
	cfg := s.Config()
	hasRoom := !s.o.Store.GivesUpExpired() || (s.o.Store.HasTier() && !p.isLite)
	return !cfg.DeletesOwedMessages() && s.o.Store.ReserveTime(p.Topic, 0) == 0 && s.o.Progress.IsActive(p.Group, p.Topic) && hasRoom
}

// oldestUnread returns the group's oldest undelivered message in a topic if that message is close
// to its expiry. If this sample has run out of time for reading store times and has found none, it
// returns last, the result of the previous sample.
func (s *sampler) oldestUnread(g *observed, p *Progress, last unread) unread {
	topic := s.o.Topics.Find(p.Topic)
	if p.Ready == 0 || topic == nil || topic.Kind() == topics.Compacted || s.isKept(p) {
		return unread{}
	}
	var u unread
	u.keep, u.isFull = s.retention(p)
	ageMin := max(u.keep-u.keep/expiryMarginDivisor, s.next.window.Duration())
	if s.logAge < ageMin && !s.o.Store.HasTier() {
		return unread{}
	}

	began := time.Now()
	defer func() { s.agesTook += time.Since(began) }()
	deadline := began.Add(agesTime - s.agesTook)
	consider := func(at place, offset message.QueueOffset, stored message.Millis) {
		if age := (s.o.Store.Now() - stored).Duration(); stored >= 0 && age >= ageMin && age > u.age {
			u.place = at
			u.offset = offset
			u.age = age
		}
	}
	var isComplete bool
	if p.isLite {
		isComplete = s.eachLiteUnread(g, deadline, consider)
	} else {
		isComplete = s.eachUnread(p, deadline, consider)
	}
	if !isComplete && u.topic == "" {
		return last
	}
	return u
}

// unreadVisitor gets the first undelivered message of a queue. stored is the message's store time,
// or -1 if its record is unreadable.
type unreadVisitor func(at place, offset message.QueueOffset, stored message.Millis)

// eachUnread calls visit for the first undelivered message of each queue, and reports whether it
// has reached all queues before the deadline. The store times are cached, so a later sample gets
// further.
func (m *Monitor) eachUnread(p *Progress, deadline time.Time, visit unreadVisitor) (isComplete bool) {
	t := &m.times
	t.mu.Lock()
	defer t.mu.Unlock()
	t.deadline = deadline
	for _, q := range p.Queues {
		if q.Delivered == q.End {
			continue
		}
		stored, ok := t.at(position{q.Queue, q.Delivered})
		if !ok {
			return false
		}
		visit(place{topic: q.Queue.Topic(), id: q.ID}, q.Delivered, stored)
	}
	return true
}

func (m *Monitor) eachLiteUnread(g *observed, deadline time.Time, visit unreadVisitor) (isComplete bool) {
	if time.Now().After(deadline) {
		return false
	}
	parent := g.LiteParent()
	_, err := m.o.Lite.Total(g.Group, func(p lite.Progress) {
		if p.Delivered < p.End && time.Now().Before(deadline) {
			stored := m.o.Lite.StoreTime(parent, p.Name, p.Delivered)
			visit(place{topic: parent, lite: p.Name}, p.Delivered, message.Millis(stored))
		}
	})
	return err == nil && time.Now().Before(deadline)
}

func (d *examination) checkExpiry(p *Progress, t *topicHistory) {
	u := t.oldest
	if u.topic == "" || p.Ready == 0 {
		return
	}
	remedy := `raise fileReservedTime with "peregrine config set"`
	switch {
	case u.isFull:
		remedy = "give the broker more disk space"
	case d.o.Store.ReserveTime(p.Topic, 0) == u.keep || (d.o.Store.HasTier() && !p.isLite):
		remedy = fmt.Sprintf(`keep them longer with "peregrine topic update %s --attribute reserve.time=HOURS"`, shell.Word(p.Topic))
	}
	left := "at any time"
	if u.keep > u.age {
		left = "in " + diagnosis.Duration(u.keep-u.age)
	}
	oldest := d.describe(u.place, u.offset)
	d.add(diagnosis.Finding{Cause: diagnosis.Expiring, Topic: p.Topic, Message: oldest, Text: fmt.Sprintf(
		"Messages are about to expire unread: the oldest of %d, %s, is %s old and may be deleted %s; consume them before that, or %s.",
		p.Ready, d.nameOf(oldest), diagnosis.Duration(u.age), left, remedy)})
}
