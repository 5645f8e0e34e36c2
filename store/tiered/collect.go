package tiered

import (
	"cmp"
	"context"
	"slices"
	"sort"
	"time"

	"peregrine/internal/message"
	"peregrine/store/tiered/objstore"
)

// usage lets the garbage collection tell from an object's name whether consumers or a restore still
// need the object.
type usage struct {
	last  stamp // later objects are being written
	snap  snapshotRef
	spans map[int64][]span // by Hours; sorted and disjoint
	// chunks are the pieces of state files that the committed snapshot uses. abandoned are the
	// uploads (rounds) that failed before their commit.
	chunks    map[name]bool
	abandoned []stamp
}

// spansOf returns, by retention time, the ranges of the log whose objects hold unexpired messages
// of the queues. The ranges are sorted and disjoint.
func spansOf(queues map[queueKey]*queueState) map[int64][]span {
	var all []span
	for _, qs := range queues {
		all = append(all, qs.Spans...)
	}
	slices.SortFunc(all, func(a, b span) int { return cmp.Compare(a.From, b.From) })
	byHours := map[int64][]span{}
	for _, p := range all {
		if list := byHours[p.Hours]; len(list) > 0 && p.From <= list[len(list)-1].To {
			list[len(list)-1].To = max(list[len(list)-1].To, p.To)
		} else {
			byHours[p.Hours] = append(list, p)
		}
	}
	return byHours
}

// covers reports whether one of the spans overlaps the log range of n.
func covers(spans []span, n name) bool {
	i := sort.Search(len(spans), func(i int) bool { return spans[i].To > n.From })
	return i < len(spans) && spans[i].From < n.To
}

func (u *usage) needs(kind string, n name) bool {
	switch {
	case kind == kindState:
		// Keep the objects of the committed snapshot, and of any later snapshot, which may be
		// waiting for its round. Of earlier snapshots, keep only the chunks that the committed
		// snapshot reuses.
		return !n.before(u.snap.Name.stamp) || u.chunks[n]
	case !n.before(u.last):
		// The last round is where a restore and the next writer begin.
		return true
	case n.From == n.To || slices.Contains(u.abandoned, n.stamp):
		// An abandoned round was never committed. An empty round only names a snapshot, and a later
		// round has replaced it.
		return false
	case n.To > u.snap.Begin:
		// A restore needs this part of the log, whatever the retention times of its topics are.
		return true
	case kind == kindData:
		return covers(u.spans[n.Hours], n)
	}

	// A commit stays as long as any of its data, because the manifest is rebuilt from the commits.
	for _, spans := range u.spans {
		if covers(spans, n) {
			return true
		}
	}
	return false
}

// collectIfDue starts to delete expired objects from the tier, in the background, if that is due.
// Call it only when the first offsets of the queues equal those in the committed snapshot.
// Otherwise a restore from that snapshot would look for deleted blocks.
func (s *Service) collectIfDue() {
	if time.Since(s.writer.collected) < collectIntervals*s.interval() {
		return
	}

	// If the previous garbage collection is still running, start no new collection. Waiting for it
	// here would hold up the uploads.
	if s.writer.collecting != nil {
		select {
		case <-s.writer.collecting:
		default:
			return
		}
	}

	// The collection gets a copy of all that it needs, so it shares nothing with the writer.
	last := s.last()
	epoch := s.writer.epoch
	done := make(chan struct{})
	u := &usage{
		last:      last.stamp,
		snap:      *last.Snap,
		spans:     spansOf(s.queues()),
		chunks:    map[name]bool{},
		abandoned: s.writer.abandoned,
	}

	// Skip this collection if a queue was deleted after the committed snapshot. Such a queue has no
	// spans, so its objects would be deleted, but a restore from that snapshot could bring the
	// queue back. The next snapshot no longer has it.
	for _, row := range s.writer.committed.Queues {
		if q := s.Store.LookupQueue([]byte(row.Topic), row.Queue); row.Born >= 0 &&
			(q == nil || q.StartOffset() > message.PhyOffset(row.Born)) {
			return
		}
	}
	for _, f := range s.writer.committed.Files {
		for _, c := range f.Chunks {
			u.chunks[c.Name] = true
		}
	}

	s.writer.collected = time.Now()
	s.writer.collecting = done
	s.writer.abandoned = nil
	s.loops.Go(func(ctx context.Context) {
		defer close(done)
		if err := s.collect(epoch, u); err != nil && ctx.Err() == nil {
			s.Logger.Warn("deleting expired objects failed; will retry", "err", s.describe(err))
		}
		// Warn only once, because the broker cannot see whether a lifecycle rule does the rest.
		if s.keepsVersions.Load() && !s.hasWarnedOfVersions.Swap(true) {
			s.Logger.Warn("expired objects were only marked as deleted", "err", s.describe(objstore.ErrVersionKept))
		}
	})
}

// collect deletes the objects that neither consumers nor a restore need. It deletes the commit
// objects before the data objects, so that no commit lists a missing object of a queue that has
// expired.
func (s *Service) collect(epoch int64, u *usage) error {
	const deletionsPerCheck = 100
	h, err := s.history(s.ctx)
	deleted := 0
	for _, kind := range []string{kindRound, kindData, kindState} {
		if err != nil {
			break
		}
		err = s.each(s.ctx, kind, stamp{}, func(o objstore.Object, n name, temporary bool) error {
			// An orphan is a temporary file, or an object of a round that does not count. It may
			// still belong to a Put in progress, or to a writer that began after h was read, so it
			// is deleted only when it is old. A state object is never an orphan because of its
			// epoch, since later epochs reuse chunks.
			if temporary || (kind != kindState && !h.counts(n.stamp)) {
				if isOld, err := s.isOlderThan(s.ctx, o, orphanKept); !isOld {
					return err
				}
			} else if u.needs(kind, n) {
				return nil
			}

			// Make sure that this broker still owns the tier, because a successor may need objects
			// that this broker takes for expired. The check costs a listing, so it is made before
			// the first deletion and then before every hundredth.
			deleted++
			if deleted%deletionsPerCheck == 1 {
				if err := s.stillOwns(s.ctx, epoch); err != nil {
					return err
				}
			}
			return s.delete(s.ctx, o.Name)
		})
	}
	return err
}
