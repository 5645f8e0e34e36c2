package store

import (
	"errors"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// This file gathers the facts about the oldest log file, and carries out the verdict of decide.

func (c *cleaner) pressure() pressure { return c.pressureOf(c.disk()) }

func (c *cleaner) pressureOf(disk diskUse) pressure {
	set := c.set()
	return pressure{forcing: set.Forcing, needsSpace: disk.forceRoom < 0, fillsSoon: disk.fillsSoon,
		blocksConsumers:  disk.known && disk.past.Retries < base.AllocationEnd(1, c.s.set.SegmentBytes),
		exceedsOwedRatio: set.IsUsedPctSet && disk.pct > set.UsedPct}
}

// factsOfAge returns the facts about f that are cheap to know, and enough for facts.mayGo.
func (c *cleaner) factsOfAge(f *format.Segment, now time.Time) (facts, error) {
	info, err := c.s.fsys.Stat(f.Path)
	// A file that was deleted from outside must still be dropped from the log's file table.
	isGone := errors.Is(err, fs.ErrNotExist)
	if err != nil && !isGone {
		return facts{}, err
	}
	disk := c.disk()
	known := facts{pressure: c.pressureOf(disk), isGone: isGone, fileBytes: int64(f.End - f.Start), moveRoom: disk.moveRoom}
	known.isExpired = isGone || c.age(info.ModTime, now) >= c.set().Keep
	known.canGiveUpMoved = c.canGiveUpMoved(known.pressure)
	return known, nil
}

// addOwed completes the facts about f, and returns the parts of the backlogs that are in f.
func (c *cleaner) addOwed(f *format.Segment, known *facts) ([]portion, error) {
	backlogs := slices.DeleteFunc(c.s.listOwed(), func(b Backlog) bool { return c.isPassedOnMaster(b, f.End) })
	portions, err := c.s.portionsInLog(backlogs, f.Start, f.End)
	if err != nil {
		return nil, err
	}
	known.owedBytes = estimateBytes(claimsOf(portions, allKinds), verdictSamples)
	known.pendingBytes = estimateBytes(claimsOf(portions, allKinds&^unreadKinds), verdictSamples)
	if 2*known.owedBytes <= known.fileBytes {
		return portions, nil // the rest of the log does not matter
	}
	known.logBytes = int64(c.s.newestFileStart() - f.Start)
	inLog, err := c.s.portionsInLog(backlogs, f.Start, c.s.newestFileStart())
	known.owedInLogBytes = estimateBytes(claimsOf(inLog, allKinds), verdictSamples)
	return portions, err
}

func (s *Store) newestFileStart() message.PhyOffset {
	return s.Wrote() - s.Wrote()%message.PhyOffset(s.set.SegmentBytes)
}

func (c *cleaner) staysForOwed(f *format.Segment, known facts) bool {
	_, err := c.addOwed(f, &known)
	return err == nil && !decide(known).deletes
}

// deleteUnlessOwed deletes f, the oldest log file, if decide allows that, and reports whether it
// did.
func (c *cleaner) deleteUnlessOwed(f *format.Segment, known facts) bool {
	c.deleteMu.Lock()
	defer c.deleteMu.Unlock()
	if c.isStopped {
		return false
	}
	defer c.s.moved.BeginMove()()
	portions, err := c.addOwed(f, &known)
	if err != nil {
		c.s.logger.Warn("cannot tell whether a commitlog file has owed messages", "file", f.Path, "err", err)
		known.owedBytes = known.fileBytes
		known.pendingBytes = known.fileBytes
		known.moveRoom = 0
	}
	v := decide(known)
	var claims []*claim
	if v.deletes {
		claims = claimsOf(portions, allKinds&^v.givesUp)
		if c.s.syncSuccessors() != nil {
			return false
		}
	}
	if v.deletes && !c.moveAndReport(f, claims) {
		known.moveRoom = 0
		v = decide(known)
		// Without room, decide deletes only what it need not move. But the failure may be brief, so
		// messages are given up only once sends are rejected.
		v.deletes = v.deletes && known.owedBytes > 0 && errors.Is(c.s.AppendError(), ErrDiskFull) && !c.s.loops.Stopping()
	}
	if !v.deletes {
		c.noteKept(f, portions)
		return false
	}
	c.noteLost(f.Path, v.givesUp, portions, func(p portion) int64 { return p.count(p.from, p.to) })
	clear(c.unreadable)
	return c.deleteLogFile(f, known.isGone)
}

// moveAndReport reports whether the claims were moved, and logs a failure once for each file.
func (c *cleaner) moveAndReport(f *format.Segment, claims []*claim) bool {
	err := c.move(f, claims)
	if err != nil && c.moveFailedAt != f.End && !c.s.loops.Stopping() {
		c.moveFailedAt = f.End
		c.s.logger.Warn("moving the owed messages out of the oldest commitlog file failed; will retry", "file", f.Path, "err", err)
	}
	return err == nil
}

// countByKind counts the owed messages of some kinds.
func countByKind(portions []portion, kinds kindSet, count func(portion) int64) (counts [backlogKinds]int64, groups []string) {
	byGroup := map[string]bool{}
	for _, p := range portions {
		if !kinds.has(p.Kind) {
			continue
		}
		n := count(p)
		counts[p.Kind] += n
		if n > 0 && p.Group != "" {
			byGroup[p.Group] = true
		}
	}
	groups = slices.Sorted(maps.Keys(byGroup))
	return counts, groups[:min(len(groups), holdsMax)]
}

// noteKept explains, once for each file, why it stays for pending messages although it has expired
// or its space is needed.
func (c *cleaner) noteKept(f *format.Segment, portions []portion) {
	if c.keptAt == f.End {
		return
	}
	pending, _ := countByKind(portions, allKinds&^unreadKinds, func(p portion) int64 { return p.count(p.from, p.to) })
	if pending == [backlogKinds]int64{} {
		return
	}
	c.keptAt = f.End
	c.s.logger.Warn("the oldest commitlog file is kept for its pending messages", "file", f.Path,
		"delayed", pending[BacklogDelayed], "half", pending[BacklogHalf], "popped", pending[BacklogPopped],
		"hint", "if this lasts, look for delay levels that are no longer configured and for POP groups that have stopped")
}

// noteLost lists the owed messages of some kinds in a file that is about to go. It saves the list,
// because a crash right after the deletion would leave no trace of them.
func (c *cleaner) noteLost(path string, kinds kindSet, portions []portion, count func(portion) int64) {
	lost, groups := countByKind(portions, kinds, count)
	if c.s.log.IsReplica() {
		// Popped messages that a slave deletes are not lost: the master has them, or has reported
		// their loss. If this slave is elected without them, package pop reports them.
		lost[BacklogPopped] = 0
	}
	for kind, n := range lost {
		c.counts.lost[kind].Add(n)
		switch kind := BacklogKind(kind); {
		case n == 0:
		case kind == BacklogUnconsumed:
			c.hasLostUnread.Store(true)
			c.s.Losses().Report(true, c.s.logger.Error, "expired messages were deleted before an active group had consumed them",
				"groups", strings.Join(groups, ","), "messages", n, "file", path,
				"hint", "the disk is nearly full, or above diskMaxUsedSpaceRatio; add space, and see peregrine group why")
		case kind == BacklogDeadLetters:
			c.s.Losses().Report(true, c.s.logger.Error, "expired dead letters were deleted before they were handled",
				"messages", n, "file", path, "hint", "add space, or handle dead letters earlier with peregrine dlq")
		default:
			c.s.Losses().Report(true, c.s.logger.Error, "the disk limit has deleted pending messages",
				"kind", kind.String(), "messages", n, "file", path,
				"hint", "add space or set peregrine.tier; unless cleanFileForciblyEnable is true, only expired files go")
		}
	}
	c.s.Losses().Save()
}
