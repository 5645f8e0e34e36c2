package store

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/store/moved"
)

// sweeper frees the space of the moved messages that are no longer owed. It is for one sweep.
type sweeper struct {
	*cleaner
	backlogs map[moved.Name][]Backlog
	// mayGiveUp lets the oldest owed messages go too, as far as pressure.mayGiveUp allows.
	mayGiveUp bool

	areServicesReady bool // see settle
	hasChanged       bool // a file was replaced or deleted

	// The consecutive files that will be joined, and the entries that they keep.
	files []*moved.File
	kept  []moved.Entry
}

// sweepIfDue calls sweep, unless that would take too much of the broker's time.
func (c *cleaner) sweepIfDue() {
	restFactor := time.Duration(surveyRestFactor)
	if c.pressure().needsSpace {
		restFactor = 1
	}
	if time.Since(c.sweptAt) >= c.sweepTook*restFactor {
		c.sweep(false)
	}
}

// sweep goes through the moved files, oldest first. It reports whether it has freed space. The
// caller holds passMu.
func (c *cleaner) sweep(mayGiveUp bool) (hasFreed bool) {
	before := c.s.moved.Bytes()
	if before == 0 || c.dispatched() == 0 {
		return false
	}
	c.deleteMu.Lock()
	defer c.deleteMu.Unlock()
	if c.isStopped {
		return false
	}
	began := time.Now()
	firsts := c.firstsOfMovedQueues()
	s := &sweeper{cleaner: c, backlogs: map[moved.Name][]Backlog{}, mayGiveUp: mayGiveUp}
	for _, b := range c.s.listOwed() {
		if b.Queue.Moved().End > 0 {
			s.backlogs[b.Queue.Name()] = append(s.backlogs[b.Queue.Name()], b)
		}
	}
	err := s.run()
	if s.hasChanged {
		err = cmp.Or(err, c.s.moved.Reindex())
		c.reportTrimsSince(firsts)
	}
	if err != nil && !c.sweepFailed && !c.s.loops.Stopping() {
		c.s.logger.Warn("freeing the space of moved messages failed; will retry", "err", err)
	}
	c.sweepFailed = err != nil
	c.sweptAt = time.Now()
	c.sweepTook = c.sweptAt.Sub(began)
	return c.s.moved.Bytes() < before
}

// run goes on after an error, so that a file that cannot be read keeps no other file.
func (s *sweeper) run() (failure error) {
	files := s.s.moved.Files()
	for i, f := range files {
		if f.Start >= s.s.MinPhy() {
			break // a move is unfinished
		}
		end := s.s.MinPhy()
		if i+1 < len(files) {
			end = files[i+1].Start
		}
		err := s.visit(f, end)
		if errors.Is(err, errServiceIsRecovering) || s.s.loops.Stopping() {
			return err
		}
		if err != nil {
			failure = cmp.Or(failure, err)
			s.files = nil // only consecutive files can be joined
			s.kept = nil
		}
	}
	return cmp.Or(failure, s.flush())
}

// visit decides about a file that has the log offsets up to end.
func (s *sweeper) visit(f *moved.File, end message.PhyOffset) error {
	runs, err := s.s.moved.Runs(f)
	if err != nil {
		return err
	}
	portions := s.portionsIn(runs, f.Start, end)
	claims := claimsOf(portions, allKinds)
	givesUp := noKinds
	if s.mayGiveUp {
		givesUp = s.pressure().mayGiveUp(s.isExpiredBefore(f))
	}
	losesSome := slices.ContainsFunc(portions, func(p portion) bool { return givesUp.has(p.Kind) })
	isSmall := f.Size() < s.smallFileBytes()
	if !isSmall && !losesSome && areWhollyClaimed(runs, claims) {
		return s.flush()
	}

	entries, err := s.s.moved.Entries(f)
	if err != nil {
		return err
	}
	if losesSome {
		claims = claimsOf(portions, allKinds&^givesUp)
		if err := s.settle(); err != nil {
			return err
		}
		s.noteLost(f.Path, givesUp, portions, countIn(entries))
	}
	kept := owedEntries(entries, claims)
	if !isSmall && !losesSome && !isWorthRewriting(f.Size(), bytesOf(kept), s.pressure()) {
		return s.flush()
	}
	isTooLarge := bytesOf(s.kept)+bytesOf(kept) > 2*s.smallFileBytes() || len(s.kept)+len(kept) > moved.FileEntriesMax
	if isTooLarge || len(kept) == 0 {
		err = s.flush()
	}
	s.files = append(s.files, f)
	s.kept = append(s.kept, kept...)
	if losesSome || len(kept) == 0 {
		err = cmp.Or(err, s.flush()) // the next file is decided with the space that this frees
	}
	return err
}

// isWorthRewriting bounds the work of rewriting a file again and again while a group reads it.
func isWorthRewriting(fileBytes, keptBytes int64, p pressure) bool {
	return 2*keptBytes <= fileBytes || (p.needsSpace && 8*keptBytes <= 7*fileBytes) || (p.blocksConsumers && 32*keptBytes <= 31*fileBytes)
}

// smallFileBytes is the size below which files are joined, so that their number stays small.
func (s *sweeper) smallFileBytes() int64 { return min(s.s.set.SegmentBytes/8, smallMovedFileBytes) }

// portionsIn returns the parts of the backlogs that lie within the runs of a file, and that the
// tier lacks. The tier can have them by now, since a slave does not wait for its master's upload.
func (s *sweeper) portionsIn(runs []moved.Run, start, end message.PhyOffset) (portions []portion) {
	tier := s.s.tierWith(start, end)
	for _, r := range runs {
		for _, b := range s.backlogs[r.Name] {
			from := max(b.From, b.Queue.First(), r.First)
			isSafeInTier := tier != nil && tier.Holds(b.Queue, from)
			if from < r.End && !s.isPassedOnMaster(b, end) && !isSafeInTier {
				portions = append(portions, portion{b, from, r.End})
			}
		}
	}
	return portions
}

func areWhollyClaimed(runs []moved.Run, claims []*claim) bool {
	allFrom := map[moved.Name]message.QueueOffset{}
	for _, c := range claims {
		allFrom[c.name] = c.allFrom
	}
	return !slices.ContainsFunc(runs, func(r moved.Run) bool {
		from, isClaimed := allFrom[r.Name]
		return !isClaimed || from > r.First
	})
}

// owedEntries returns those of the entries of a file that are claimed.
func owedEntries(entries []moved.Entry, claims []*claim) (owed []moved.Entry) {
	byQueue := entriesByQueue(entries)
	for _, c := range claims {
		owed = append(owed, c.owedOf(byQueue[c.name])...)
	}
	return owed
}

func entriesByQueue(entries []moved.Entry) map[moved.Name][]moved.Entry {
	byQueue := map[moved.Name][]moved.Entry{}
	for len(entries) > 0 {
		n := 1
		for n < len(entries) && entries[n].Queue == entries[0].Queue {
			n++
		}
		byQueue[*entries[0].Queue] = entries[:n]
		entries = entries[n:]
	}
	return byQueue
}

// countIn returns a function that counts the owed messages of a portion among a file's entries.
func countIn(entries []moved.Entry) func(portion) int64 {
	byQueue := entriesByQueue(entries)
	return func(p portion) (n int64) {
		if p.Count != nil || p.Selects == nil {
			return p.count(p.from, p.to)
		}
		for _, e := range byQueue[p.Queue.Name()] {
			if e.Offset >= p.from && p.Selects(e.Offset, e.Unit) {
				n++
			}
		}
		return n
	}
}

// flush replaces the collected files, unless nothing would change.
func (s *sweeper) flush() error {
	files, kept := s.files, s.kept
	s.files = nil
	s.kept = nil
	isUnchanged := len(files) == 1 && int64(len(kept)) == files[0].Entries() && len(kept) > 0
	if len(files) == 0 || isUnchanged || bytesOf(kept) > s.disk().moveRoom {
		return nil
	}
	if err := s.settle(); err != nil {
		return err
	}
	s.hasChanged = true
	return s.s.moved.Rewrite(s.s.loops.Context(), files, kept)
}

// settle precedes each deletion. It makes durable what has ended the messages that go, such as the
// delivery of a delayed message, so that no crash brings back the need for them.
func (s *sweeper) settle() error {
	if !s.areServicesReady && s.retainedFrom() < s.s.MinPhy() {
		return errServiceIsRecovering
	}
	s.areServicesReady = true
	return s.s.syncSuccessors()
}

// isExpiredBefore reports whether all messages of a moved file are older than fileReservedTime.
func (c *cleaner) isExpiredBefore(f *moved.File) bool {
	return (c.s.log.Now() - f.Newest()).Duration() >= c.set().Keep
}

// canGiveUpMoved reports whether a sweep may free space by giving up moved messages.
func (c *cleaner) canGiveUpMoved(p pressure) bool {
	files := c.s.moved.Files()
	return !c.hasGivenUpAll && len(files) > 0 && p.mayGiveUp(c.isExpiredBefore(files[0])) != noKinds
}

func (c *cleaner) firstsOfMovedQueues() map[*Queue]message.QueueOffset {
	firsts := map[*Queue]message.QueueOffset{}
	for name := range c.s.moved.Extents() {
		if q := c.s.queues.Lookup([]byte(name.Topic), name.ID); q != nil && !name.IsLight {
			firsts[q] = q.First()
		}
	}
	return firsts
}

func (c *cleaner) reportTrimsSince(firsts map[*Queue]message.QueueOffset) {
	var trims []Trim
	for _, q := range slices.SortedFunc(maps.Keys(firsts), func(a, b *Queue) int { return a.Serial() - b.Serial() }) {
		if to := q.First(); to > firsts[q] && !q.Gone() {
			trims = append(trims, Trim{q, firsts[q], to})
		}
	}
	c.s.ReportTrims(trims)
}
