package tiered

import (
	"cmp"
	"errors"
	"io/fs"
	"slices"
)

var errStop = errors.New("stop")

// follow adds the rounds to the catalog that the local log has too. left is the number of the
// others.
func (s *Service) follow() (h *history, left int, err error) {
	const attemptsMax = 5
	for attempt := 1; ; attempt++ {
		// Garbage collection may delete an object after it was listed.
		if h, left, err = s.followOnce(); attempt == attemptsMax || !errors.Is(err, fs.ErrNotExist) {
			return h, left, err
		}
	}
}

func (s *Service) followOnce() (h *history, left int, err error) {
	final := s.elected.Load() || s.leading.Load()
	if h, err = s.history(s.ctx); err != nil {
		return nil, 0, err
	}
	if last := s.last(); last.Epoch > 0 && h.last == 0 {
		return nil, 0, errEmptied
	} else if last.Epoch > 0 && !h.counts(last.stamp) { // its writer had been superseded
		if err := s.mayLead(h); err != nil && s.leading.Load() {
			return nil, 0, err
		}
		if err := s.forget(); err != nil {
			return nil, 0, err
		}
	}
	names, err := s.roundsAfter(s.ctx, h, s.last().stamp)
	if err != nil {
		return nil, 0, err
	}
	left, end := len(names), s.safeEnd()
	if final {
		end = s.Store.Wrote()
	}
	if i := slices.IndexFunc(names, func(n name) bool { return n.To > int64(end) }); i >= 0 {
		names = names[:i]
	}
	err = s.eachRound(s.ctx, names, func(r *round) error {
		if other, err := s.contradicts(r); other || err != nil {
			return cmp.Or(err, errStop)
		}
		left--
		return s.apply(r)
	})
	if err != nil && !errors.Is(err, errStop) {
		return nil, 0, err
	}
	if err := s.adopt(left > 0); err != nil {
		return nil, 0, err
	}
	if complete := s.last().To >= int64(s.Store.MinPhy()); complete || final {
		if err := s.pad(); err != nil {
			return nil, 0, err
		}
		s.mu.Lock()
		if s.st.Joined || s.st.Rebuilding {
			s.dirty = true
			s.st.Joined = false
			s.st.Rebuilding = s.st.Rebuilding && !complete && left > 0
		}
		s.mu.Unlock()
	}
	return h, left, s.trimCatalog()
}

func (s *Service) last() round {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.st.Round
}

// adopt applies the expiry and the deletions that the snapshot of the last round records. If that
// round is outdated, its snapshot may be gone.
func (s *Service) adopt(outdated bool) error {
	s.mu.Lock()
	ref, adopted := s.st.Round.Snap, s.st.Adopted
	s.mu.Unlock()
	if ref == nil || ref.Name == adopted {
		return nil
	}
	var snap snapshot
	if err := s.getDocument(s.ctx, ref.Name.in(kindState), &snap); outdated && errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	rows := map[queueKey]queueRow{}
	for _, row := range snap.Queues {
		rows[queueKey{row.Topic, row.Queue}] = row
	}
	for k, qs := range s.queues() {
		switch row, listed := rows[k]; {
		case (!listed || row.Born > qs.Born) && qs.Newest < ref.Taken:
			s.change(func() { s.setQueue(k, nil) })
		case listed && row.Born == qs.Born && row.First > qs.First && qs.Keep > 0:
			if err := s.advance(k, qs, func(e *entry) bool { return e.End > row.First }); err != nil {
				return err
			}
		}
	}
	s.change(func() {
		s.dropDeleted(snap.Deleted)
		s.st.Adopted = ref.Name
	})
	return nil
}

// mayLead returns errSuperseded unless this store may start an epoch.
func (s *Service) mayLead(h *history) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	own := s.masterEpoch.Load()
	if h.last == 0 || h.owner.Writer == s.st.Writer || s.st.Follower && (own == 0 || own >= h.owner.MasterEpoch) {
		return nil
	}
	return errSuperseded
}

// takeOver brings the catalog up to date and starts an epoch after its last round.
func (s *Service) takeOver() error {
	h, left, err := s.follow()
	if err == nil {
		err = s.mayLead(h)
	}
	if err != nil {
		return err
	}
	s.mu.Lock()
	last := s.st.Round
	id := s.st.Writer
	promoted := s.st.Follower
	s.mu.Unlock()
	if left > 0 && (!promoted || last.Epoch == 0) {
		return errNotRestored
	} else if left > 0 {
		s.Logger.Warn("the tier has records that this master lacks; dropping them", "rounds", left, "from", last.To)
	}
	previous := new(snapshot)
	if last.Snap != nil && s.getDocument(s.ctx, last.Snap.Name.in(kindState), previous) != nil {
		previous = new(snapshot) // everything is uploaded again
	}
	epoch, err := s.claim(s.ctx, h, last.stamp, epoch{SegmentBytes: s.Store.SegmentBytes(), Writer: id, MasterEpoch: s.masterEpoch.Load()})
	if err != nil {
		return err
	}
	s.change(func() { s.st.Follower, s.st.Rebuilding = false, false })
	if err := s.save(); err != nil {
		return err
	}
	s.w = writer{epoch: epoch, committed: previous, collecting: s.w.collecting}
	s.Logger.Info("uploading to the tier", "tier", s.Config.Tier, "epoch", epoch, "from", last.To)
	return nil
}
