package store

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store/commitlog"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// parseHours reads deleteWhen: hours 0 to 23, separated by semicolons.
func parseHours(text string) (hours [24]bool, err error) {
	for part := range strings.SplitSeq(text, ";") {
		if part = strings.TrimSpace(part); part == "" {
			continue
		}
		hour, err := strconv.Atoi(part)
		if err != nil || hour < 0 || hour > 23 {
			return hours, fmt.Errorf("store: deleteWhen=%s: %q is not an hour; use hours from 0 to 23 separated by semicolons, "+
				"such as 04 or 02;14", text, part)
		}
		hours[hour] = true
	}
	return hours, nil
}

// cleaner implements retention on its own goroutine. It deletes expired log files and, on a nearly
// full disk, the oldest ones. It moves their owed messages first, and decide says when a file
// stays for those instead.
//
// Deletion has three steps so that readers never see a partial file: the file leaves the file
// table, it is unlinked, and once it is unmapped its blocks are freed. The queues and the index are
// then trimmed to the new start of the log.
type cleaner struct {
	s    *Store
	wake loop.Signal

	manual        atomic.Int32 // passes left that ignore deleteWhen
	passRequested atomic.Bool  // the next wake-up runs a full pass
	began         atomic.Bool  // the initial delay is over; a filling disk may now trigger a pass

	intervals int // elapsed since Open; owned by run

	// deleting is the log file whose deletion has begun and is not synced yet, or nil.
	deleting atomic.Pointer[format.Segment]
	// pending counts the bytes of deleted files that are not yet freed.
	pending atomic.Int64
	counts  retentionCounts
	// See Store.SetTimerBytes.
	timerBytes atomic.Int64
	// deleteMu is held while messages are moved out of a log file and the file is deleted, and
	// during a sweep. It guards isStopped; see Store.StopDeletions.
	deleteMu  loop.Mutex
	isStopped bool
	// See Store.OnTrim.
	onTrim atomic.Pointer[func(message.PhyOffset, []Trim)]
	// See Store.DispatchedTo. It is nil until the broker has registered its services.
	lowWater atomic.Pointer[func() message.PhyOffset]
	// See Store.RetainFrom.
	retainFrom hooks[func() message.PhyOffset]
	// asking is held while the functions of retainFrom are called. passMu is not used for that,
	// because a snapshot would then have to wait for a whole pass.
	asking loop.Mutex
	// See Store.RetainBacklogs and Store.RetainUnread.
	backlogs, unread hooks[iter.Seq[Backlog]]

	owed           atomic.Pointer[owed]   // of the last survey; never nil
	passedOnMaster atomic.Pointer[passed] // see Store.SetOwedOnMaster
	// isHeld says that the last pass wanted to delete a file, and has kept it for owed messages,
	// or that only moved messages were left.
	// The next passes try again at any hour, so that a seek or a deletion frees the space soon.
	isHeld        atomic.Bool
	hasLostUnread atomic.Bool // see Store.HasGivenUpUnread

	passMu          loop.Mutex // serializes passes and guards the fields below
	pendingDeletion []*commitlog.DeletedFile
	trimmed         message.PhyOffset // log start at the last successful trim
	stuckAt         message.PhyOffset // end of the last file that warnIfStuck has named
	keptAt          message.PhyOffset // likewise for noteKept
	moveFailedAt    message.PhyOffset // likewise for a failed move
	surveyTook      time.Duration     // by the last call of surveyOwed
	leftovers       bool              // queue or index files may still need deleting
	removeFailed    bool              // suppresses repeated log lines
	syncFailed      bool              // likewise, for queue syncs
	sweepFailed     bool              // likewise, for sweeps
	sweptAt         time.Time         // the end of the last sweep
	sweepTook       time.Duration
	// hasGivenUpAll means that this pass has found no moved message that it may give up.
	hasGivenUpAll bool
	// unreadable has the records of the oldest file that a move has failed to read, and since when.
	unreadable map[message.PhyOffset]time.Time
}

func newCleaner(s *Store) *cleaner {
	c := &cleaner{s: s, wake: loop.NewSignal(), trimmed: s.log.MinPhy(), leftovers: true, unreadable: map[message.PhyOffset]time.Time{}}
	c.owed.Store(&owed{})
	return c
}

// retentionCounts are read by Store.Retention.
type retentionCounts struct {
	passes, files, forced, bytes, queueFiles, movedBytes atomic.Int64
	lost                                                 lossCounts
}

// set returns the current retention settings.
func (c *cleaner) set() *base.Retention { return &c.s.set.Current().Retention }

// requestPass triggers a pass without waiting for the interval.
func (c *cleaner) requestPass() {
	c.passRequested.Store(true)
	c.wake.Notify()
}

// makeSpace triggers a pass for the disk limit. By default that ends the delay after a start, since
// a broker on a small disk would otherwise reject sends after each restart.
func (c *cleaner) makeSpace() {
	if c.s.isServing.Load() && c.set().Forcing == base.ForceUnlessOwed {
		c.began.Store(true)
	}
	if c.began.Load() {
		c.requestPass()
	}
}

func (c *cleaner) run(ctx context.Context) {
	timer := time.NewTimer(c.set().Interval)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			c.closeDeleted()
			return
		case <-c.wake:
			if c.passRequested.Swap(false) {
				c.pass()
			} else {
				c.freeDeleted()
			}
		case <-timer.C:
			c.onInterval()
			timer.Reset(c.set().Interval)
		}
	}
}

// onInterval runs the periodic pass. The first one is delayed to keep start-up fast and to give an
// operator time to stop a misconfigured broker, unless a full disk is blocking sends.
func (c *cleaner) onInterval() {
	c.s.ExpireTopics()
	c.intervals++
	if c.intervals >= firstPassIntervals || errors.Is(c.s.Health(), ErrDiskFull) {
		c.began.Store(true)
	}
	if !c.began.Load() {
		c.passMu.Lock()
		defer c.passMu.Unlock()
		c.refreshOwed()
		return
	}
	c.pass()
	if err := c.s.dropObsoleteTombstones(); err != nil {
		c.s.logger.Warn("dropping tombstones failed; will retry", "err", err)
	}
}

// pass applies the retention rules once (CleanCommitLogService.run).
func (c *cleaner) pass() {
	c.passMu.Lock()
	defer c.passMu.Unlock()
	c.counts.passes.Add(1)
	c.freeUnmapped()
	c.hasGivenUpAll = false
	c.hasLostUnread.Store(false)
	c.sweepIfDue()
	now := time.UnixMilli(int64(c.s.log.Now()))
	due := c.set().Hours[now.Hour()] || c.s.shortOfSpace.Load() || c.isHeld.Load()
	if c.manual.Load() > 0 {
		c.manual.Add(-1)
		due = true
	}
	disk := c.disk()
	if due || !disk.known || disk.pct > c.set().UsedPct || disk.needsPass() {
		// Give moved messages up only when the log has nothing else to give.
		if isStuck := c.deleteExpired(now); isStuck && c.canGiveUpMoved(c.pressure()) {
			c.hasGivenUpAll = !c.sweep(true)
			c.deleteExpired(now)
		}
	}
	c.trim()
	c.refreshOwed()
}

// refreshOwed calls surveyOwed, unless that would take too much of the broker's time.
func (c *cleaner) refreshOwed() {
	if time.Since(c.owed.Load().at) >= c.surveyTook*surveyRestFactor-tickInterval {
		c.surveyOwed()
	}
}

// deleteExpired deletes up to Batch files, oldest first: those last modified more than Keep ago,
// and newer ones while usage exceeds diskSpaceCleanForciblyRatio. The newest file with records is
// always kept, and so is one that a service needs; see needs.go. isStuck means that no further file
// can go, and that waiting for a service or for the next pass would not change that.
//
// There are two differences from Apache RocketMQ. Usage is rechecked before each unexpired file, so
// no more is deleted than necessary. And a file is kept until the units of all its records are
// durable; otherwise their queue offsets could be reused after a crash.
func (c *cleaner) deleteExpired(now time.Time) (isStuck bool) {
	deleted, forced := 0, 0
	isHeld := false
	defer func() {
		c.isHeld.Store(isHeld)
		c.noteDeleted(deleted, forced)
	}()
	durableEnd := message.PhyOffset(-1) // computed on first use
	for deleted < c.set().Batch {
		f := c.s.log.OldestDeletable()
		if f == nil {
			isHeld = c.s.moved.Bytes() > 0 && c.pressure().isUrgent()
			return true
		}
		known, err := c.factsOfAge(f, now)
		if err != nil {
			c.s.logger.Warn("cannot stat commitlog file; skipping retention", "file", f.Path, "err", err)
			return false
		}
		if !known.mayGo() || c.s.awaitsUpload(f.End, known.isUrgent()) {
			return !known.mayGo()
		}
		// A group can hold the file for days, so do not sync the queues for each new look at it.
		if isHeld = deleted == 0 && c.isHeld.Load() && c.staysForOwed(f, known); isHeld {
			return true
		}
		if durableEnd < 0 {
			// Only after this are all queues and tables known to reflect the log before durableEnd.
			durableEnd = c.syncQueues()
			durableEnd = min(durableEnd, c.retainedFrom())
		}
		if f.End > durableEnd {
			c.warnIfStuck(f)
			return false
		}
		if deleted > 0 && !known.fillsSoon && !c.pause(c.set().FilePause) {
			return false
		}
		if isHeld = !c.deleteUnlessOwed(f, known); isHeld {
			return true
		}
		deleted++
		if !known.isExpired {
			forced++
		}
	}
	return false
}

func (c *cleaner) noteDeleted(deleted, forced int) {
	if deleted == 0 {
		return
	}
	c.counts.forced.Add(int64(forced))
	line, disk := c.s.logger.Info, c.disk()
	if forced > 0 && c.set().Forcing == base.ForceAlways {
		line = c.s.logger.Warn
	}
	line("commitlog files deleted", "files", deleted, "youngerThanFileReservedTime", forced, "logBegin", int64(c.s.MinPhy()),
		"usedPercent", disk.pct, "path", disk.path)
}

// warnIfStuck explains, once for each file, why sends stay rejected although the disk limit may
// delete unexpired files.
func (c *cleaner) warnIfStuck(f *format.Segment) {
	if c.stuckAt == f.End || !c.pressure().isUrgent() || !errors.Is(c.s.AppendError(), ErrDiskFull) {
		return
	}
	c.stuckAt = f.End
	c.s.logger.Warn("the disk limit waits for a service that has not saved the records of the oldest file", "file", f.Path,
		"hint", "if this lasts, see the errors of compaction, the tier, timers, delays and transactions, or free some space")
}

// age returns the age of the oldest log file, given its modification time. If the clock was ahead
// then, the next file with a plausible time stands in, or this one would hold back all others.
func (c *cleaner) age(modified, now time.Time) time.Duration {
	if !modified.After(now) {
		return now.Sub(modified)
	}
	for _, f := range c.s.log.Segments() {
		if info, err := c.s.fsys.Stat(f.Path); err == nil && f.Start < c.s.Flushed() && !info.ModTime.After(now) {
			return now.Sub(info.ModTime)
		}
	}
	return 0
}

// syncQueues syncs the queues and returns the log offset below which every record has a durable
// unit, or 0 on failure.
func (c *cleaner) syncQueues() message.PhyOffset {
	upTo := c.dispatched()
	err := c.s.FlushQueues(0)
	if unwritten, ok := errors.AsType[*UnwrittenError](err); ok {
		// Some units could not be written, typically because the disk is full. Still allow the
		// files before their records to be deleted, since that makes room for these units.
		upTo, err = min(upTo, unwritten.From), nil
	}
	if err == nil && c.s.queues.SyncFailed() {
		// An earlier sync has failed, and the kernel may have dropped its pages. The success of
		// this sync does not make those units durable.
		err = ErrSyncFailed
	}
	if err == nil {
		return upTo
	}
	if !c.syncFailed {
		c.syncFailed = true
		c.s.logger.Error("consume queue sync failed; retention is disabled until restart", "err", err)
	}
	return 0
}

func (c *cleaner) dispatched() message.PhyOffset {
	if low := c.lowWater.Load(); low != nil {
		return (*low)()
	}
	return 0
}

// DispatchedTo registers a function that returns the log offset below which every record has been
// dispatched. Retention deletes nothing past it, and nothing at all before this call, when the
// services may not have declared their needs yet. It is called on the cleaner's goroutine.
func (s *Store) DispatchedTo(lowWater func() message.PhyOffset) { s.cleaner.lowWater.Store(&lowWater) }

// hooks is a list of callbacks that is safe for concurrent use.
type hooks[F any] struct {
	mu   sync.Mutex // leaf
	list []F
}

func (h *hooks[F]) add(f F) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.list = append(h.list, f)
}

func (h *hooks[F]) all() []F {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.list
}

// pause sleeps for d. It returns false if the store is closing.
func (c *cleaner) pause(d time.Duration) bool {
	return loop.Sleep(c.s.loops.Context(), d)
}

// disk returns the disk usage, counting deleted files as already freed.
func (c *cleaner) disk() diskUse {
	worst, _ := c.s.measureDisk(c.pending.Load())
	return worst
}

// RetentionStats counts the work of retention since Open.
type RetentionStats struct {
	Passes          int64
	Files           int64 `metric:"retention_log_files_total" help:"log files deleted"`
	Forced          int64 `metric:"retention_forced_files_total" help:"log files deleted before fileReservedTime because the disk was nearly full"`
	Bytes           int64 // freed
	PendingBytes    int64 `metric:"retention_pending_bytes" help:"bytes deleted from the log but not yet freed because readers may still map them"`
	MovedBytes      int64 `metric:"retention_moved_bytes" help:"size of the files with owed messages that were moved out of the log"`
	MovedBytesTotal int64 `metric:"retention_moved_bytes_total" help:"bytes of owed messages that were moved out of the log"`
	QueueFiles      int64 `metric:"retention_queue_files_total" help:"queue files deleted"`
	UsedPercent     int   // of the fuller partition; -1 if unknown
	// Holds are the owed messages outside the newest file, as of the last pass: largest first and
	// at most holdsMax. The slice is shared.
	Holds []Hold

	LostDelayed int64 `metric:"retention_lost_delayed_total" help:"pending delayed messages and consumer retries that the disk limit deleted"`
	LostHalf    int64 `metric:"retention_lost_half_total" help:"half messages of open transactions that the disk limit deleted"`
	LostPopped  int64 `metric:"retention_lost_popped_total" help:"popped, unacknowledged messages that retention deleted"`
}

// Retention returns the retention counters.
func (s *Store) Retention() RetentionStats {
	n := &s.cleaner.counts
	return RetentionStats{Passes: n.passes.Load(), Files: n.files.Load(), Forced: n.forced.Load(), Bytes: n.bytes.Load(),
		PendingBytes: s.cleaner.pending.Load(), QueueFiles: n.queueFiles.Load(), UsedPercent: int(s.usedPct.Load()),
		MovedBytes: s.moved.Bytes(), MovedBytesTotal: n.movedBytes.Load(),
		Holds:       s.cleaner.owed.Load().holds,
		LostDelayed: n.lost[BacklogDelayed].Load(), LostHalf: n.lost[BacklogHalf].Load(), LostPopped: n.lost[BacklogPopped].Load()}
}

// GivesUpExpired reports whether the disk was so full at the last pass that retention may delete
// expired messages which a group has not consumed.
func (s *Store) GivesUpExpired() bool { return s.cleaner.owed.Load().givesUpExpired }

// HasGivenUpUnread reports whether the present pass of retention has deleted messages that a group
// was owed. It is for the function of OnTrim.
func (s *Store) HasGivenUpUnread() bool { return s.cleaner.hasLostUnread.Load() }

// ResumeRetention starts a pass now. A Tier calls it after an upload that UploadNow has asked for.
func (s *Store) ResumeRetention() { s.cleaner.requestPass() }

// DeleteExpiredLog starts a pass now and makes the next passes ignore deleteWhen (request code
// 329).
func (s *Store) DeleteExpiredLog() {
	s.cleaner.manual.Store(manualPasses)
	s.cleaner.requestPass()
}
