package tiered

import (
	"errors"
	"maps"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// writer is the state of a master's uploads since it last claimed the tier with an epoch.
type writer struct {
	epoch, seq int64 // epoch is 0 before the takeover
	superseded bool  // another writer has a later epoch; this one never uploads again

	// unsent is an upload (round) whose commit has not been seen to succeed. It must be committed
	// before any other round; see commit.
	unsent    *round
	abandoned []stamp   // rounds that failed before their commit
	committed *snapshot // the newest that a round names
	// taken is a newer snapshot that is uploaded, but does not count until the log that it refers
	// to is uploaded too.
	taken    *snapshot
	takenRef *snapshotRef         // names taken
	files    map[string]knownFile // as the last snapshot read them, by path

	builder    *builder      // nil while there is little to upload
	collected  time.Time     // when the last garbage collection began
	collecting chan struct{} // closed when the last garbage collection has ended
}

// dropIdleBuilder is called once per interval. It frees the builder's buffers, which can hold a
// round of the log, if it has not been used since the last call.
func (w *writer) dropIdleBuilder() {
	if w.builder == nil {
		return
	}
	if w.builder.busy {
		w.builder.busy = false
	} else {
		w.builder = nil
	}
}

func (w *writer) nextStamp() stamp {
	w.seq++
	return stamp{w.epoch, w.seq}
}

// safeEnd returns the end of the records that no crash or failover takes back.
func (s *Service) safeEnd() message.PhyOffset {
	return min(s.Store.Flushed(), s.Store.Confirmed(), s.Dispatched())
}

// write uploads the log as far as it fills whole rounds of roundBytes. With whole it also takes a
// snapshot of the state files, which is committed with the rest of the log as soon as the records
// that it refers to are safe from a crash or a failover. With wait it returns only then.
func (s *Service) write(whole, wait bool) error {
	err := s.writeInEpoch(whole, wait)
	if errors.Is(err, errTied) {
		// Another claim of the same generation has won. It was made without knowing of our epoch,
		// and may even be a late request of this same store. So try the takeover again, and let
		// mayLead decide whether this store may continue.
		s.writer.epoch = 0
		err = s.writeInEpoch(whole, wait)
	}
	return err
}

func (s *Service) writeInEpoch(whole, wait bool) (err error) {
	if s.writer.superseded {
		// Taking the tier back would invalidate the rounds of the new writer.
		return errSuperseded
	}
	defer func() { s.writer.superseded = errors.Is(err, errSuperseded) }()

	// The takeover needs the tier, so it is made here, where a failure is retried, and not by Lead.
	if s.writer.epoch == 0 {
		if err := s.takeOver(); err != nil {
			return err
		}
	}
	if s.writer.unsent != nil {
		if err := s.commit(s.writer.unsent); err != nil {
			return err
		}
	}

	// Take no new snapshot while the previous snapshot still waits for its round. Otherwise an
	// upload that lags behind the log would never commit any snapshot. Only Sync needs a newer
	// snapshot.
	if whole && (s.writer.taken == nil || wait) {
		// Expiry comes first, because the snapshot records the first offset of each queue.
		if err := s.expire(); err != nil {
			return err
		}
		if err := s.takeSnapshot(); err != nil {
			return err
		}
	}
	if err := s.uploadRounds(wait); err != nil {
		return err
	}

	if whole {
		s.writer.dropIdleBuilder()
	}
	// Retention deletes only the log that the saved state covers, and commit may have put the save
	// off.
	if whole || s.last().To > s.saved.uploaded.Load() {
		return s.save()
	}
	return nil
}

// uploadRounds uploads the log as far as it fills whole rounds of roundBytes, and as far as a
// snapshot that waits for its commit needs it.
func (s *Service) uploadRounds(wait bool) error {
	// The goal is fixed, so that this call ends and a later one takes the next snapshot, however
	// fast the log grows.
	for goal := int64(s.safeEnd()); ; {
		// A full disk can make retention delete what is not uploaded.
		from := max(s.last().To, int64(s.Store.MinPhy()))
		// Right after a crash, the log does not count as flushed yet, so safeEnd can be below from.
		end := max(from, int64(s.safeEnd()))

		snapshotReady := s.writer.taken != nil && end >= s.writer.takenRef.Needs
		switch {
		case snapshotReady, goal-from >= roundBytes():
			if err := s.upload(from, end); err != nil {
				return err
			}
		case s.writer.taken != nil && wait:
			// The snapshot may refer to records that are not yet synced, confirmed or dispatched.
			if !loop.Sleep(s.ctx, time.Millisecond) {
				return s.ctx.Err()
			}
		default:
			return nil
		}
	}
}

// upload commits a round that begins at from and ends at end or before.
func (s *Service) upload(from, end int64) error {
	last := s.last()
	r := &round{
		name:  name{stamp: s.writer.nextStamp(), From: from, To: from},
		Since: last.Since,
		Last:  last.Last,
		Snap:  last.Snap,
		Lost:  last.Lost,
		Gaps:  last.Gaps,
	}
	if from != last.To {
		// Before the first round, a log that begins past 0 has only expired as usual. That is no
		// gap.
		r.Since = from
		if last.Epoch > 0 {
			r.Lost += from - last.To
			r.Gaps++
		}
	}

	// A round can be empty, and then only names a new snapshot.
	if from < end {
		if s.writer.builder == nil {
			s.writer.builder = &builder{s: s}
		}
		if err := s.writer.builder.build(r, end); err != nil {
			// Drop the builder, because a Put that has failed may still be reading its buffers.
			s.writer.builder = nil
			s.writer.abandoned = append(s.writer.abandoned, r.stamp)
			if errors.Is(err, store.ErrOutOfRange) {
				return nil // retention has just deleted the file; the next round records the gap
			}
			return err
		}
	}

	// A restore from this round must have every record to which the state files can refer.
	if s.writer.taken != nil && r.To >= s.writer.takenRef.Needs {
		r.Snap = s.writer.takenRef
	}

	// List the tombstones that are newer than the snapshot, which has the older tombstones. Without
	// them, a restore from this round would bring deleted topics back.
	r.Deleted = s.Store.DeletedTopics()
	maps.DeleteFunc(r.Deleted, func(_ string, at message.PhyOffset) bool { return r.Snap != nil && int64(at) < r.Snap.Taken })

	if r.Gaps > last.Gaps {
		s.Store.Losses().Report(true, s.Logger.Error, "log files were deleted before their upload; the tier has a gap",
			"from", last.To, "to", from, "hint", "set cleanFileForciblyEnable=false to reject sends instead")
	}
	return s.commit(r)
}

// commit puts the object that makes an upload (round) count, and adds the round to the local
// manifest. It may be repeated, and must be until it succeeds: a Put that has failed may still take
// effect, and another round from the same offset would then overlap this round.
func (s *Service) commit(r *round) error {
	s.writer.unsent = r

	// A writer can still be superseded right after this check. Its round then does not count,
	// because the new epoch names the last one that does.
	if err := s.stillOwns(s.ctx, s.writer.epoch); err != nil {
		return err
	}
	if err := s.put(s.ctx, r.in(kindRound), encodeDocument(r)); err != nil {
		return err
	}
	if err := s.apply(r); err != nil {
		return err
	}
	s.writer.unsent = nil

	if s.writer.taken == nil || r.Snap != s.writer.takenRef {
		return s.saveSoon()
	}

	// A restore now uses the new snapshot, so the objects that only the old snapshot needed can be
	// deleted. The snapshot is marked as adopted, because this master has made it from its own
	// state.
	s.writer.committed = s.writer.taken
	s.writer.taken = nil
	s.change(func() {
		s.st.Adopted = r.Snap.Name
		s.st.Steps = s.writer.committed.Steps
	})
	if err := s.trimManifest(); err != nil {
		return err
	}
	s.collectIfDue()
	return nil
}
