package store

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store/format"
	"peregrine/store/moved"
)

// openMoved must follow recovery, which can change the tombstones.
func (s *Store) openMoved() (err error) {
	s.moved, err = moved.Open(moved.Options{FS: s.fsys, Root: s.set.Root, Logger: s.logger, ReportLoss: s.dir.Losses.Report,
		TopicStart: s.dir.Tombstones.QueueStart})
	s.queues.ServeMoved(s.moved)
	return err
}

// move copies the claimed messages out of f, the oldest log file; see package moved. After an error
// it has left nothing behind.
func (c *cleaner) move(f *format.Segment, claims []*claim) (err error) {
	hadAttempt, err := c.s.moved.DropFrom(f.Start)
	if hadAttempt {
		err = cmp.Or(err, c.s.moved.Reindex())
	}
	if err == nil {
		err = c.moveInSteps(f, claims)
	}
	if err != nil {
		_, dropErr := c.s.moved.DropFrom(f.Start)
		return errors.Join(err, dropErr, c.s.moved.Reindex())
	}
	return nil
}

// moveInSteps goes through f in the order of the log, so that the disk reads it once, and only the
// entries of one moved file are in memory.
func (c *cleaner) moveInSteps(f *format.Segment, claims []*claim) error {
	source := &logSource{c: c, queues: map[*moved.Name]*Queue{}}
	readers := make([]claimReader, len(claims))
	for i, claim := range claims {
		readers[i] = claimReader{claim: claim, next: claim.queue.BatchStart(claim.from)}
		source.queues[&claim.name] = claim.queue
	}
	var entries []moved.Entry
	var units [unitsPerRead]Unit
	for start, at := f.Start, f.Start; at < f.End; {
		at = min(at+moveStepBytes, f.End)
		for i := range readers {
			var err error
			if entries, err = readers[i].appendOwed(entries, units[:], at, f.End); err != nil {
				return err
			}
		}
		bytes := bytesOf(entries)
		if len(entries) == 0 || (at < f.End && bytes < moved.FileBytesMax && len(entries) < moved.FileEntriesMax) {
			continue
		}
		if room := c.disk().moveRoom; bytes > room {
			return fmt.Errorf("%w: the owed messages need %d bytes, and %d are free", ErrDiskFull, bytes, room)
		}
		if err := c.s.moved.Add(c.s.loops.Context(), start, entries, source.read); err != nil {
			return err
		}
		c.counts.movedBytes.Add(bytes)
		start = at
		entries = entries[:0]
	}
	return nil
}

func bytesOf(entries []moved.Entry) (bytes int64) {
	for i := range entries {
		bytes += entries[i].Bytes()
	}
	return bytes
}

// claimReader reads the units of a claim in several steps.
type claimReader struct {
	*claim
	next    message.QueueOffset
	nextPhy message.PhyOffset // of the unit at next, or lower
}

// appendOwed appends the entries for the next owed messages before the log offset end. A unit
// that points beyond fileEnd is corrupt, and must not keep the units behind it from being read.
func (r *claimReader) appendOwed(entries []moved.Entry, units []Unit, end, fileEnd message.PhyOffset) ([]moved.Entry, error) {
	before := len(entries)
	for r.next < r.to && r.nextPhy < end {
		n, err := r.queue.ReadUnits(units[:min(int64(len(units)), int64(r.to-r.next))], r.next)
		if r.queue.Gone() {
			return entries[:before], nil
		} else if n == 0 {
			return nil, cmp.Or(err, ErrOutOfRange)
		}
		for _, u := range units[:n] {
			hasMessage := u.IsInner() || !u.Hidden()
			if hasMessage && u.Phy >= end && u.Phy < fileEnd {
				r.nextPhy = u.Phy
				break
			}
			if hasMessage {
				entries = append(entries, moved.Entry{Queue: &r.name, Offset: r.next, Unit: u})
			}
			r.next++
		}
	}
	return entries[:before+len(r.owedOf(entries[before:]))], nil
}

// logSource reads the records that are moved.
type logSource struct {
	c      *cleaner
	queues map[*moved.Name]*Queue
	places []Place
	// fetchedTo is the log offset up to which the records of the entries have been fetched.
	fetchedTo message.PhyOffset
}

// read implements moved.Source. A corrupt record is listed as a loss by Queue.ReadRecord.
func (s *logSource) read(dst []byte, next []moved.Entry, v *message.View) ([]byte, error) {
	e, q := next[0], s.queues[next[0].Queue]
	if q.Gone() {
		return dst, ErrOutOfRange
	}
	if e.Unit.Phy >= s.fetchedTo {
		s.fetch(next[:min(len(next), prefetchedEntries)])
	}
	record, err := q.ReadRecord(dst, e.Offset, e.Unit, v)
	if err == nil || errors.Is(err, ErrNoRecord) || errors.Is(err, ErrOutOfRange) {
		return record, err
	}

	// An I/O error may pass. But one bad block must not stop retention for good.
	failedAt := cmp.Or(s.c.unreadable[e.Unit.Phy], time.Now())
	s.c.unreadable[e.Unit.Phy] = failedAt
	if time.Since(failedAt) < unreadableMax {
		return dst, err
	}
	s.c.s.Losses().Report(true, s.c.s.logger.Error, "retention deletes an owed message that it cannot read", "topic", q.Topic(),
		"queue", q.ID(), "offset", e.Offset, "err", err, "hint", "check the disk; see docs/runbooks/corrupt-records.md")
	return dst, ErrNoRecord
}

// fetch brings the first of some records into memory together, at the pace of a consumer's reads.
// One read for each record would be slower than the producers on a cloud volume.
func (s *logSource) fetch(next []moved.Entry) {
	s.places = s.places[:0]
	for _, e := range next {
		s.places = append(s.places, Place{Queue: s.queues[e.Queue], Offset: e.Offset})
	}
	fetched := len(next)
	if s.places[0].NeedsPrefetch() || s.places[fetched-1].NeedsPrefetch() {
		fetched = s.c.s.Prefetch(account.None, "", s.places)
	}
	s.fetchedTo = next[max(fetched, 1)-1].Unit.Phy + 1
}

// MovedOfLight describes the moved records of a light queue.
//
// hot: 0 allocs, no locks
func (s *Store) MovedOfLight(name string) moved.Extent {
	return s.moved.ExtentOf(moved.Name{Topic: name, IsLight: true})
}

// MovedLightQueues returns the offset after the last moved record of each light queue.
func (s *Store) MovedLightQueues() map[string]message.QueueOffset {
	ends := map[string]message.QueueOffset{}
	for name, x := range s.moved.Extents() {
		if name.IsLight && x.LastPhy < s.MinPhy() {
			ends[name.Topic] = x.End
		}
	}
	return ends
}

// ForgetLightQueues durably drops the moved records of light queues that were deleted at a log
// offset.
func (s *Store) ForgetLightQueues(names []string, at message.PhyOffset) error {
	queues := map[moved.Name]message.PhyOffset{}
	for _, name := range names {
		queues[moved.Name{Topic: name, IsLight: true}] = at
	}
	return s.moved.Forget(queues)
}

// forgetMoved durably drops the moved records of queues that are being deleted.
func (s *Store) forgetMoved(queues []*Queue) error {
	ends := map[moved.Name]message.PhyOffset{}
	for _, q := range queues {
		last, _ := q.LastUnit()
		ends[q.Name()] = max(last.Phy, q.Moved().LastPhy) + 1
	}
	return s.moved.Forget(ends)
}

// ContinueMovedQueues makes the queues whose files were lost continue after their moved records.
// Call it when the log is dispatched, before any append.
func (s *Store) ContinueMovedQueues() (err error) {
	for name, x := range s.moved.Extents() {
		if !name.IsLight && x.LastPhy < s.MinPhy() {
			_, failed := s.ContinueQueue(name.Topic, name.ID, x.End)
			err = cmp.Or(err, failed)
		}
	}
	return err
}
