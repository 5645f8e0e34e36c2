package tiered

import (
	"errors"
	"maps"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// writer is the state of a master within one epoch.
type writer struct {
	epoch, seq int64 // epoch is 0 before the takeover
	superseded bool

	unsent    *round    // its commit has failed, or may have
	abandoned []stamp   // rounds that failed before their commit
	committed *snapshot // the newest that a round names
	taken     *snapshot // a newer one that waits for its round
	takenRef  *snapshotRef
	files     map[string]knownFile

	builder    *builder // nil while there is little to upload
	collected  time.Time
	collecting chan struct{} // closed when the last garbage collection has ended
}

func (w *writer) nextStamp() stamp {
	w.seq++
	return stamp{w.epoch, w.seq}
}

// safeEnd returns the end of the records that no crash or failover takes back.
func (s *Service) safeEnd() message.PhyOffset {
	return min(s.Store.Flushed(), s.Store.Confirmed(), s.Dispatched())
}

// write uploads the full rounds. With whole it also takes a snapshot, which is committed as soon as
// the log that it depends on is safe. With wait it returns only then.
func (s *Service) write(whole, wait bool) (err error) {
	w := &s.w
	if w.superseded {
		return errSuperseded
	}
	defer func() { w.superseded = errors.Is(err, errSuperseded) }()
	if w.epoch == 0 {
		if err := s.takeOver(); err != nil {
			return err
		}
	}
	if w.unsent != nil {
		if err := s.commit(w.unsent); err != nil {
			return err
		}
	}
	if whole && (w.taken == nil || wait) {
		if err := s.expire(); err != nil {
			return err
		}
		if err := s.takeSnapshot(); err != nil {
			return err
		}
	}
	// A later call takes the next snapshot, however fast the log grows.
	for goal := int64(s.safeEnd()); ; {
		from := max(s.last().To, int64(s.Store.MinPhy()))
		end := max(from, int64(s.safeEnd())) // after a crash, the log counts as flushed only later
		switch {
		case w.taken != nil && end >= w.takenRef.Needs, goal-from >= roundBytes():
			if err := s.upload(from, end); err != nil {
				return err
			}
		case w.taken != nil && wait:
			if !loop.Sleep(s.ctx, time.Millisecond) {
				return s.ctx.Err()
			}
		default:
			if whole && w.builder != nil && !w.builder.busy {
				w.builder = nil
			} else if whole && w.builder != nil {
				w.builder.busy = false
			}
			if whole || s.last().To-s.uploaded.Load() > 0 {
				return s.save()
			}
			return nil
		}
	}
}

// upload commits a round that begins at from and ends at end or before.
func (s *Service) upload(from, end int64) error {
	w, last := &s.w, s.last()
	r := &round{name: name{stamp: w.nextStamp(), From: from, To: from}, Since: last.Since, Last: last.Last, Snap: last.Snap,
		Lost: last.Lost, Gaps: last.Gaps}
	if from != last.To {
		r.Since = from
		if last.Epoch > 0 {
			r.Lost, r.Gaps = r.Lost+from-last.To, r.Gaps+1
		}
	}
	if from < end {
		if w.builder == nil {
			w.builder = &builder{s: s}
		}
		if err := w.builder.build(r, end); err != nil {
			w.builder, w.abandoned = nil, append(w.abandoned, r.stamp) // a failed Put may still use its buffers
			if errors.Is(err, store.ErrOutOfRange) {
				return nil // the file has just been deleted
			}
			return err
		}
	}
	if w.taken != nil && r.To >= w.takenRef.Needs {
		r.Snap = w.takenRef
	}
	r.Deleted = s.Store.DeletedTopics()
	maps.DeleteFunc(r.Deleted, func(_ string, at message.PhyOffset) bool { return r.Snap != nil && int64(at) < r.Snap.Taken })
	if r.Gaps > last.Gaps {
		s.Logger.Error("log files were deleted before their upload; the tier has a gap", "from", last.To, "to", from,
			"hint", "set cleanFileForciblyEnable=false to reject sends instead")
	}
	return s.commit(r)
}

// commit may be repeated, and must be until it succeeds.
func (s *Service) commit(r *round) error {
	w := &s.w
	w.unsent = r
	if err := s.stillOwns(s.ctx, w.epoch); err != nil {
		return err
	}
	if err := s.put(s.ctx, r.in(kindRound), encodeDocument(r)); err != nil {
		return err
	}
	if err := s.apply(r); err != nil {
		return err
	}
	w.unsent = nil
	if w.taken == nil || r.Snap != w.takenRef {
		return s.saveSoon()
	}
	w.committed, w.taken = w.taken, nil
	s.change(func() { s.st.Adopted = r.Snap.Name })
	if err := s.trimCatalog(); err != nil {
		return err
	}
	s.collectIfDue()
	return nil
}
