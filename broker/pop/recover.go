package pop

import (
	"cmp"
	"errors"
	"fmt"
	"math"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
)

// Recover rebuilds the state, takes over the unacknowledged messages of Apache RocketMQ, and starts
// the retries. Dispatch must have caught up, and the offsets must be within their queues. The
// package comment shows what becomes of a pop that a crash has interrupted.
func (s *Service) Recover() error {
	s.file.mu.Lock()
	defer s.file.mu.Unlock()

	// Bring back the deliveries. These steps change only memory: nothing is logged, no offset is
	// committed and no alarm is set.
	s.file.apacheTimers = s.hasApacheTimers()
	f, err := s.file.read(s.o.Logger)
	if err != nil {
		return err
	}
	t, complete, err := s.replay(f, s.dispatchedEnd())
	if err != nil {
		return err
	}
	now := s.o.Store.Now()
	s.each(func(sub *subscription) { sub.resume(t, now, complete && s.hasAllAcks()) })
	imported, err := s.takeOver(now)
	if err != nil {
		return fmt.Errorf("taking over the POP state of Apache RocketMQ: %w", err)
	}

	// A snapshot with trustNone is from a takeover that a crash has interrupted.
	if imported || f.trust == trustNone {
		if err := s.startAfterTakeOver(); err != nil {
			return err
		}
	} else {
		s.startRetries()
	}
	s.file.recovered = true
	return nil
}

// startRetries commits the offsets and sets the alarms of the recovered subscriptions. From here on
// an expired delivery is retried as if the broker had never stopped. It requires file.mu.
func (s *Service) startRetries() {
	s.each((*subscription).settle)

	if !s.file.exists && s.logEnd() == 0 {
		s.file.savedTo.Store(new(message.QueueOffset))
		return // a broker that has never served a pop gets no file
	}
	// Later entries build on what resume has decided, which is not in the log. A failure must not
	// stop the start: the usual cause is a full disk, and then no entries are logged either.
	if err := s.save(trustHigher); err != nil {
		s.o.Logger.Error("saving the POP state failed", "err", err)
	}
}

// startAfterTakeOver is startRetries for a state that has deliveries of Apache RocketMQ. Apache
// commits an offset when it pops, so the takeover lowers the offsets to the first unacknowledged
// message. That changes two files, and a crash can come between them. It requires file.mu.
func (s *Service) startAfterTakeOver() error {
	// The snapshot comes first, since it is about to be the only record of the deliveries. It says
	// trustNone, or the next start would take Apache's higher offsets for acknowledgements.
	if err := s.save(trustNone); err != nil {
		return err
	}

	s.each((*subscription).settle)
	if err := s.finishTakeOver(); err != nil {
		return err
	}

	// The lower offsets are saved, so the file of offsets can be believed again.
	return s.save(trustHigher)
}

// applyAll applies entries without settling, so that no offset is committed and no retry starts
// from a state that is half rebuilt.
func (s *Service) applyAll(key subKey, entries []entry) {
	sub := s.lock(key, true)
	defer sub.mu.Unlock()
	sub.applyAll(entries)
}

// applyRecord applies the entries of the record at a log offset.
func (s *Service) applyRecord(key subKey, entries []entry, at message.PhyOffset) {
	// The log may lack the end of a deleted topic's subscription, if the disk was full. Or this
	// record is that end, and the topic was deleted once more.
	if s.o.Store.TopicDeletedAfter(key.topic, at) {
		entries = []entry{{op: opDrop}}
	}
	// The rest of an invisible time must not depend on the clock of the master that has begun it.
	ahead := s.o.Store.Clocks().Ahead(at)
	for i := range entries {
		if entries[i].op == opDeliver {
			entries[i].due -= ahead
		}
	}
	s.applyAll(key, entries)
}

// replay applies the snapshot and the records from there to end, and returns how far the saved
// offsets can be believed, and whether it has reached end. It stops where the log has a gap,
// because a later record may skip or acknowledge a message whose delivery or retry is missing.
func (s *Service) replay(f *snapshot, end message.QueueOffset) (_ trust, complete bool, _ error) {
	var entries []entry
	var key subKey
	positions := map[subKey]message.QueueOffset{}
	for _, p := range f.parts {
		key, entries, _ = parseRecord(p.record, entries) // parseSnapshot has validated it
		positions[key] = p.position
		s.applyAll(key, entries)
	}

	// Without later records, what the snapshot says about the offsets still holds.
	if end <= f.position {
		return f.trust, true, nil
	}
	log := s.o.Store.LookupQueue(logTopic, 0)

	// After a gap the state is out of date in unknown ways, and the saved offsets are the only safe
	// place to resume.
	gap := func(at message.QueueOffset, cause error) (trust, bool, error) {
		s.o.Logger.Warn("the POP log is incomplete; acknowledged messages may be delivered again", "offset", int64(at), "err", cause)
		return trustAll, false, nil
	}
	var buf []byte
	var v message.View
	from := f.wrote
	if f.position == 0 && len(f.parts) == 0 {
		// There was no delivery before the first record, so an earlier hole cannot have had a copy.
		if first, err := log.UnitAt(0); err == nil {
			from = max(from, first.Phy)
		}
	}
	hole := s.firstHole(from)
	c := log.Cursor(f.position, end, make([]store.Unit, 1024), store.Blocking)
	for c.Next() {
		u := *c.Unit()

		// A corrupt range is a gap even if the POP log itself is complete. It may have held the
		// copy (step 3) that this record acknowledges (step 4).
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
			return 0, false, err // an I/O error may pass, so the next start should read the record
		}

		// The snapshot took one subscription after another while pops went on, so it already
		// contains some of the records after its first position.
		if c.Offset() >= positions[key] {
			s.applyRecord(key, entries, u.Phy)
		}
	}
	if errors.Is(c.Err(), store.ErrOutOfRange) { // retention has deleted the records
		return gap(c.Offset(), c.Err())
	}

	// An interrupted takeover is still unfinished. Otherwise the broker has run since the snapshot,
	// and the saved offsets may lag behind the entries.
	if f.trust == trustNone {
		return trustNone, true, c.Err()
	}
	return trustHigher, true, c.Err()
}

// firstHole returns the start of the first range that recovery has skipped from a log offset on.
// One before the snapshot is accounted for in it, and must not end every later replay.
func (s *Service) firstHole(from message.PhyOffset) message.PhyOffset {
	if holes := s.o.Store.HolesFrom(from); len(holes) > 0 {
		return holes[0].Phy
	}
	return math.MaxInt64
}

// resume fits a recovered subscription to the tables and the store, which are saved separately and
// may be older or newer than it. hasAllAcks says that the log has lost none of its records.
func (sub *subscription) resume(t trust, now message.Millis, hasAllAcks bool) {
	o := &sub.s.o
	if sub.s.config.Load().HasPolicies() {
		sub.chargeTo(cmp.Or(o.Offsets.OwnerOf(sub.group, sub.topic), o.Groups.Find(sub.group).Owner()))
	}
	sub.topicRef = o.Topics.Find(sub.topic)
	if sub.topicRef != nil {
		sub.groupRef = o.Groups.LookupOrCreate(account.None, sub.group) // a crash may have lost a new group
	}
	if sub.groupRef == nil { // the topic is gone, or the group is and cannot be created
		sub.forget()
		return
	}

	// What is decided here is in no record. A slave learns it from the image that the next one
	// brings.
	sub.unlogged = true

	// The group does not count as active until it pops, but is not yet old enough to be forgotten.
	sub.lastPop = now - activeFor
	for q := range sub.eachQueue {
		sub.resumeOffset(q, t)
		sub.suspendRenewals(q, now, hasAllAcks && !sub.missesAcks)
	}
	sub.missesAcks = false
}

// resumeOffset decides between the position of q and the offset in consumerOffset.json.
func (sub *subscription) resumeOffset(q *queue, t trust) {
	end := sub.endOf(q)
	saved, ok := sub.s.o.Offsets.Query(sub.groupName, sub.names[q.retry], q.id)
	saved = min(saved, end)
	if !ok {
		saved = end
	}

	var e entry
	switch {
	case q.next > end:
		// The queue has lost messages that were popped. New ones will get their offsets, and must
		// not be skipped.
		e = q.entry(opSeek, min(saved, q.first()))
	case ok && t == trustAll && saved < q.first():
		// The offset was moved back, and the state has not seen it.
		e = q.entry(opSeek, saved)
	case ok && t != trustNone && saved > q.first():
		// The group has got further, by pulling, on Apache RocketMQ or in entries that are lost.
		e = q.entry(opAdvance, saved)
	default:
		return
	}
	sub.apply(&e)
}
