package pop

import (
	"cmp"
	"errors"
	"fmt"

	"peregrine/broker/migrate/apachepop"
	"peregrine/internal/account"
	"peregrine/internal/message"
)

// Recover rebuilds the state, takes over the unacknowledged messages of Apache RocketMQ, and starts
// the retries. Dispatch must have caught up, and the offsets must be within their queues. The
// package comment shows what becomes of a pop that a crash has interrupted.
func (s *Service) Recover() error {
	s.file.mu.Lock()
	defer s.file.mu.Unlock()

	// Bring back the deliveries. These steps change only memory: nothing is logged, no offset is
	// committed and no alarm is set.
	s.file.apacheTimers = s.apacheDir().WasUsed()
	if err := s.follower.Lead(); err != nil {
		return err
	}
	t, complete := s.replay.finish()
	if !complete && (!s.file.exists || s.file.isCorrupt) {
		s.reportUnknownCopies()
	}
	now := s.o.Store.Now()
	s.each(func(sub *subscription) { sub.resume(t, now, complete && s.hasAllAcks()) })
	imported, err := s.takeOver(now)
	if err != nil {
		return fmt.Errorf("taking over the POP state of Apache RocketMQ: %w", err)
	}

	// A snapshot with trustNone is from a takeover that a crash has interrupted.
	if imported || s.replay.trust == trustNone {
		if err := s.startAfterTakeOver(); err != nil {
			return err
		}
	} else {
		s.startRetries()
	}
	s.file.recovered = true
	return nil
}

// reportUnknownCopies lists a loss if the log has messages that were copied out of expired files,
// while the state that leads to them is gone. The groups resume at their offsets, but those
// messages are no longer in their queues.
func (s *Service) reportUnknownCopies() {
	if q := s.CopyQueue(); q != nil && q.First() < q.Max() {
		s.o.Store.Losses().Report(true, s.o.Logger.Error, "the POP state is lost, and with it unacknowledged messages of expired log files",
			"file", s.file.path, "maxMessages", q.Max()-q.First(), "topic", q.Topic(), "queue", q.ID(), "from", q.First())
	}
}

// RecoverAsSlave reports whether the snapshot was ahead of the log, which a new master has
// truncated. The snapshot is then removed, and only the master's can replace it.
func (s *Service) RecoverAsSlave() (wasAhead bool, err error) {
	s.file.mu.Lock()
	defer s.file.mu.Unlock()
	if s.replay.from <= s.o.Store.Wrote() {
		return false, nil
	}
	if err := errors.Join(s.o.FS.Remove(s.file.path), s.o.FS.SyncDir(s.o.Dir)); err != nil {
		return true, err
	}
	s.file.imported = apachepop.Marks{}
	s.replay.load(&snapshot{})
	s.follower.Restamp(0)
	return true, nil
}

// Follow keeps the state of a slave level with its log, until Recover.
func (s *Service) Follow() { s.follower.Follow() }

// startRetries commits the offsets and sets the alarms of the recovered subscriptions. From here on
// an expired delivery is retried as if the broker had never stopped. It requires file.mu.
func (s *Service) startRetries() {
	s.each((*subscription).start)

	if !s.file.exists && s.logEnd() == 0 {
		return // a broker that has never served a pop gets no file
	}
	// Save a snapshot now. The log lacks most changes that subscription.resume has made, but later
	// entries build on them. A failure must not stop the start: the usual cause is a full disk, and
	// then no entries are logged either.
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

	s.each((*subscription).start)
	if err := s.apache().Finish(); err != nil {
		return err
	}

	// The lower offsets are saved, so the file of offsets can be believed again.
	return s.save(trustHigher)
}

// start commits the offsets and sets the alarm of a recovered subscription.
func (sub *subscription) start() {
	// Log a step back now, and not with the group's next pop. New messages may get the old offsets
	// before that pop, and a replay without the snapshot would then skip them. If the log rejects
	// the record, the snapshot still has the step, and the next commit logs it.
	if sub.wasMovedBack {
		_ = sub.eachImagePart(sub.log)
	}
	sub.settle()
}

// applyAll applies entries without settling, so that no offset is committed and no retry starts
// from a state that is half rebuilt.
func (s *Service) applyAll(key subKey, entries []entry) {
	sub := s.lock(key, true)
	defer sub.mu.Unlock()
	sub.applyAll(entries)
}

// resume fits a recovered subscription to the tables and the store, which are saved separately and
// may be older or newer than it. hasAllAcks says that the log has lost none of its records.
func (sub *subscription) resume(t trust, now message.Millis, hasAllAcks bool) {
	o := &sub.s.o
	if sub.s.config.Load().HasPolicies() {
		sub.chargeTo(cmp.Or(o.Offsets.OwnerOf(sub.group, sub.topic), o.Groups.Find(sub.group).Owner()))
	}
	sub.topicRef = o.Topics.Find(sub.topic)
	// A crash can come between the deletion of a group and the record that drops its subscription.
	// The group must then not come back with its old positions, because its retries are gone.
	if sub.topicRef != nil && !o.Groups.IsDeletedAfter(sub.group, sub.replayedFrom) {
		sub.groupRef = o.Groups.LookupOrCreate(account.None, sub.group) // a crash may have lost a new group
	}
	if sub.groupRef == nil { // the topic is gone, or the group is deleted or cannot be created
		sub.forget()
		return
	}

	// The changes that this function makes are not logged. Setting unlogged makes the next commit
	// log the subscription's whole state first, which is how a slave learns of them.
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
		// The saved offsets can be trusted, and this offset was moved back after the state was
		// saved, for example by a reset on Apache RocketMQ.
		e = q.entry(opSeek, saved)
	case ok && t != trustNone && saved > q.first():
		// The group has got further, by pulling, on Apache RocketMQ or in entries that are lost.
		e = q.entry(opAdvance, saved)
	default:
		return
	}
	sub.apply(&e)
	sub.wasMovedBack = sub.wasMovedBack || e.op == opSeek
}
