package pop

import (
	"errors"
	"fmt"
	"math"

	"peregrine/internal/message"
	"peregrine/store"
)

// Recover rebuilds the state, takes over the unacknowledged messages of Apache RocketMQ, and starts
// the retries. Dispatch must have caught up, and the offsets must be within their queues.
func (s *Service) Recover() error {
	s.file.mu.Lock()
	defer s.file.mu.Unlock()
	s.file.apacheTimers = s.hasApacheTimers()
	f, err := s.file.read(s.o.Logger)
	if err != nil {
		return err
	}
	t, err := s.replay(f)
	if err != nil {
		return err
	}
	now := now()
	s.each(func(sub *subscription) { sub.resume(t, now) })
	imported, err := s.takeOver(now)
	if err != nil {
		return fmt.Errorf("taking over the POP state of Apache RocketMQ: %w", err)
	}
	// Nothing above was logged or committed. The snapshot comes first, and stays untrusting until
	// the offsets are saved, so that a crash in between neither loses nor repeats a takeover.
	if imported || f.trust == trustNone {
		if err := s.save(trustNone); err != nil {
			return err
		}
	}
	s.each((*subscription).settle)
	if imported || f.trust == trustNone {
		if err := s.finishTakeOver(); err != nil {
			return err
		}
		if err := s.save(trustHigher); err != nil {
			return err
		}
	} else if s.file.exists || s.logEnd() > 0 {
		// Later entries build on what resume has decided. With a full disk none are logged either.
		if err := s.save(trustHigher); err != nil {
			s.o.Logger.Error("saving the POP state failed", "err", err)
		}
	}
	s.file.recovered = true
	return nil
}

// applyAll applies entries without settling.
func (s *Service) applyAll(key subKey, entries []entry) {
	sub := s.lock(key, true)
	defer sub.mu.Unlock()
	sub.applyAll(entries)
}

// replay applies the snapshot and the records after it. It stops where the log has a gap, because a
// later record may skip or acknowledge a message whose delivery or retry is missing.
func (s *Service) replay(f *snapshot) (trust, error) {
	var entries []entry
	var key subKey
	positions := map[subKey]message.QueueOffset{}
	for _, p := range f.parts {
		key, entries, _ = parseRecord(p.record, entries)
		positions[key] = p.position
		s.applyAll(key, entries)
	}
	log := s.o.Store.LookupQueue(logTopic, 0)
	if log == nil || log.Max() <= f.position {
		return f.trust, nil
	}
	gap := func(at message.QueueOffset, cause error) (trust, error) {
		s.o.Logger.Warn("the POP log is incomplete; acknowledged messages may be delivered again", "offset", int64(at), "err", cause)
		return trustAll, nil
	}
	var buf []byte
	var v message.View
	hole := message.PhyOffset(-1) // the first corrupt range that the replay can meet
	c := log.Cursor(f.position, log.Max(), make([]store.Unit, 1024), store.Blocking)
	for c.Next() {
		u := *c.Unit()
		if hole < 0 {
			hole = s.firstHole(log, f.position)
		}
		if u.Hidden() || u.Phy > hole {
			return gap(c.Offset(), store.ErrNoRecord)
		}
		var err error
		if buf, err = log.ReadRecord(buf[:0], c.Offset(), u, &v); err == nil {
			key, entries, err = parseRecord(v.Body, entries)
		}
		if isMissing(err) || err == errFormat {
			return gap(c.Offset(), err)
		} else if err != nil {
			return 0, err
		}
		if c.Offset() >= positions[key] {
			s.applyAll(key, entries)
		}
	}
	if errors.Is(c.Err(), store.ErrOutOfRange) {
		return gap(c.Offset(), c.Err())
	}
	if f.trust == trustNone {
		return trustNone, c.Err()
	}
	return trustHigher, c.Err()
}

// firstHole returns the start of the first range that recovery skipped after the record before
// position.
func (s *Service) firstHole(log *store.Queue, position message.QueueOffset) message.PhyOffset {
	before, _ := log.UnitAt(position - 1)
	for _, r := range s.o.Store.Recovery().Corrupt {
		if r.Phy > before.Phy {
			return r.Phy
		}
	}
	return math.MaxInt64
}

// resume fits a recovered subscription to the tables and the store.
func (sub *subscription) resume(t trust, now message.Millis) {
	o := &sub.s.o
	sub.topicRef = o.Topics.Find(sub.topic)
	if sub.topicRef != nil {
		sub.groupRef = o.Groups.LookupOrCreate(sub.group) // a crash may have lost a new group
	}
	if sub.groupRef == nil {
		sub.forget()
		return
	}
	sub.lastPop = now - activeFor
	for q := range sub.eachQueue {
		apply := func(e entry) { sub.apply(&e) }
		end := sub.endOf(q)
		saved, ok := o.Offsets.Query(sub.groupName, sub.names[q.retry], q.id)
		switch saved = min(saved, end); {
		case q.next > end, ok && t == trustAll && saved < q.first():
			if !ok {
				saved = end
			}
			apply(q.entry(opSeek, min(saved, q.first())))
		case ok && t != trustNone && saved > q.first():
			apply(q.entry(opAdvance, saved))
		}
		// An owner may still be working on its messages, but its connection is gone.
		for d := range q.each {
			if l := d.lease; d.is(flagRenewed) {
				l.due, l.flags = min(l.due, now+l.invisible), l.flags&^flagRenewed
				apply(d.entry(l))
			}
		}
	}
}
