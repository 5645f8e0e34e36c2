package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/commitlog"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/index"
	"peregrine/store/internal/base"
)

// Report describes what recovery found and changed.
type Report struct {
	Clean    bool              // the previous run shut down cleanly
	FullScan bool              // every record was verified
	Takeover bool              // Apache RocketMQ ran last, and its queues were trusted instead
	From     message.PhyOffset // where the scan of the log began
	End      message.PhyOffset // the end of the log
	Checked  int64             // records validated
	// TruncatedBytes is the number of bytes of torn data that were zeroed after End. TruncatedFiles
	// counts the files after End, which were deleted if empty and moved to commitlog/cut otherwise.
	TruncatedBytes int64
	TruncatedFiles int
	// RedispatchFrom is the log offset of the first record that may lack a unit. Dispatch starts
	// there and skips existing units.
	RedispatchFrom message.PhyOffset
	// TruncatedUnits counts the units removed for pointing past End or not matching their record.
	TruncatedUnits int64
	// Rewritten is the number of log bytes rewritten because they may exist only in the page cache.
	Rewritten int64
	// Corrupt lists up to corruptRangesMax skipped ranges, in log order. CorruptCount counts all of
	// them.
	Corrupt      []format.CorruptRange
	CorruptCount int64
	Queues       int
	// TopicsWithoutDir lists the topics that a full scan found in the log but not in consumequeue.
	// If the broker does not know them either, another broker deleted them and it should call
	// DeleteTopic.
	TopicsWithoutDir []string
	Warnings         []string
	Took             time.Duration
}

// HistoryUnknown reports whether another program may have changed the directory since peregrine
// last ran on it.
func (r Report) HistoryUnknown() bool { return r.FullScan || r.Takeover }

// Progress is reported about once a second during recovery.
type Progress struct {
	From, At, End message.PhyOffset // start, current offset and upper bound of the scan
	Checked       int64             // records so far
}

// recovery is the working state of Run.
type recovery struct {
	fsys      sysio.FS
	set       base.Settings
	dir       *datadir.Dir
	log       *commitlog.CommitLog
	queues    *consumequeue.Table
	segments  format.Segments // the files of log
	lay       *datadir.Layout
	logger    *slog.Logger
	report    Report
	holesFrom message.PhyOffset // see endsAtHole
	exactEnds bool              // the state file has the final end of each damaged queue
	isRunning bool              // see PredictFullScan
	// Set by chooseMode.
	mode           mode
	fullScanReason string
	plan           takeoverPlan          // valid only for takeover
	saved          *datadir.State        // of the crashed run; nil if it is not trusted
	knownCorrupt   []format.CorruptRange // from the state file, trusted or not; sorted
	displaced      []format.CorruptRange // see confirmDisplaced
	extQueues      []*consumequeue.Queue // cleanShutdown: the queues that end in an ext address

	// Shared with the progress goroutine.
	from, at atomic.Int64
	checked  atomic.Int64
	limit    message.PhyOffset // end of the last log file

	// Results of the scan.
	durableTo         message.PhyOffset // log and queues are durable below it
	firstUndispatched message.PhyOffset // first record without a unit; unused for powerLoss
	lastStoreTime     message.Millis    // of the newest valid record
	lastPhy           message.PhyOffset // of that record
	highestTime       message.Millis    // of all scanned records
	steps             format.ClockSteps
	powerCut          bool // the page cache was lost, whichever mode applies
	seen              queueMap[seenOffsets]
	shiftedEnd        queueMap[message.QueueOffset] // after the last unit of a shifted record
	corruptFound      int64                         // ranges found by this scan
	lostFound         int                           // see logLost
	inferred          map[string]inferredTombstone  // by topic
	tombstonesLowered bool
	suspectStarts     []string // topics; see ignoreQueueStarts
	hadUnitsPastEnd   bool

	// State of the current walk; see sequence.go.
	walkFrom     message.PhyOffset
	walkTime     message.Millis // of the previous record
	sequences    queueMap[*sequence]
	pendingCount int

	tailsMu sync.Mutex                                  // guards tails while queues load in parallel
	tails   map[*consumequeue.Queue]message.QueueOffset // see addTail
	orphans map[*consumequeue.Queue]orphanRun

	// Readers and caches.
	probe     *format.Scanner // for single records, independent of the scan
	windows   unitWindows
	unordered unorderedRefs
	keys      index.KeyHasher
}

// seenOffsets is the range [first, next) of a queue's offsets found in the scanned part of the log.
type seenOffsets struct{ first, next message.QueueOffset }

// Run loads log and queues, which must be new, from dir and makes them consistent. On success the
// log is ready to start and every queue has its final next offset; the caller must dispatch from
// Report.RedispatchFrom. progress may be nil.
func Run(env base.Env, dir *datadir.Dir, log *commitlog.CommitLog, queues *consumequeue.Table, progress func(Progress)) (Report, error) {
	r := &recovery{fsys: env.FS, set: env.Settings, logger: env.Logger, dir: dir, lay: dir.Layout, log: log, queues: queues}
	if err := r.run(progress); err != nil {
		return Report{}, fmt.Errorf("store: recovery: %w", err)
	}
	queues.SetRecoveredEnd(r.report.End)
	return r.report, nil
}

// run performs the steps listed in the package comment. The abort file already exists, so an
// interruption leads to another recovery.
func (r *recovery) run(progress func(Progress)) error {
	began := time.Now()
	r.report.Clean = !r.lay.Crashed
	r.report.Warnings = r.lay.Warnings
	if err := r.openLogFiles(); err != nil {
		return err
	}
	if end := r.lay.Reset; end != nil {
		if err := r.resetLog(*end); err != nil {
			return err
		}
		r.report.Clean = false
	}
	if err := r.resizeDamagedFiles(); err != nil {
		return err
	}
	if err := r.extendShortExtFiles(); err != nil {
		return err
	}
	if last := r.segments.Last(); last != nil {
		r.limit = last.End
	}
	stopProgress := r.reportProgress(progress)
	defer stopProgress()
	r.probe = r.newScanner(probeBlockBytes)
	defer r.probe.Close()
	st, err := datadir.ReadState(r.fsys, r.set.Root)
	r.chooseMode(st, err)
	if r.mode == cleanShutdown {
		err = r.resumeClean(st)
	} else {
		err = r.recoverUnclean(st)
	}
	if err != nil {
		return err
	}
	r.syncTruncation()
	if err := errors.Join(r.removeFilesBeforeGaps(), r.removeDamagedIndexFiles()); err != nil {
		return err
	}
	if err := r.warnLostExt(); err != nil {
		return err
	}
	r.report.FullScan = r.mode == fullScan
	r.report.Takeover = r.mode == takeover
	r.report.Queues = r.queues.Len()
	r.report.TopicsWithoutDir = r.topicsWithoutDir()
	r.report.Took = time.Since(began)
	return nil
}

// resumeClean continues after a clean shutdown, without reading any record.
func (r *recovery) resumeClean(st *datadir.State) error {
	if err := r.restore(st); err != nil {
		return err
	}
	if err := r.purgeDeletedQueues(); err != nil {
		return err
	}
	if err := r.applyLogEnd(); err != nil {
		return err
	}
	return r.resumeLog(r.report.End)
}

// recoverUnclean handles all other modes. st may be nil.
func (r *recovery) recoverUnclean(st *datadir.State) error {
	if err := r.validateCheckpoint(st); err != nil {
		return err
	}
	r.holesFrom = r.limit
	// After a crash, a replica's log ends at the first hole after the checkpoint. Skipping the hole
	// would leave a slave without records that its master has, and a master with a log that no
	// slave can copy; see endsAtHole.
	isOurCrash := r.lay.Crashed && st != nil && st.Running
	if (r.set.StartsAsSlave || r.lay.HasForks) && isOurCrash {
		r.holesFrom = max(r.lay.Checkpoint.LogicsPhysicalOffset, st.Checkpoint.LogicsPhysicalOffset)
	}
	if err := r.loadAndScan(st); err != nil {
		return err
	}
	if err := r.clearFutureTimes(); err != nil {
		return err
	}
	if err := r.applyLogEnd(); err != nil {
		return err
	}
	end := r.report.End
	if err := r.reconcileQueues(end); err != nil {
		return err
	}
	r.restoreNextOffsets()
	if err := r.reserveClaimedOffsets(); err != nil {
		return err
	}
	if err := r.resumeLog(end); err != nil {
		return err
	}
	return errors.Join(r.dir.Checkpoint.ClampTo(end, r.report.From, r.highestTime), r.correctMin())
}

// applyLogEnd makes the log and the tombstones agree with the end that was found.
func (r *recovery) applyLogEnd() error {
	if before := r.report.CorruptCount - r.corruptFound; before > 0 {
		r.logger.Warn("skipping previously found corrupt log ranges", "ranges", before,
			"hint", "peregrine dump --verify lists them and shows where Apache RocketMQ would truncate")
	}
	if err := r.truncateLog(r.report.End); err != nil {
		return err
	}
	return r.saveTombstones(r.report.End)
}

// loadAndScan finds the end of every queue and of the log.
func (r *recovery) loadAndScan(st *datadir.State) error {
	if r.mode == fullScan {
		r.ignoreQueueStarts(st)
		if err := r.lowerTombstones(); err != nil {
			return err
		}
	}
	if err := r.loadQueues(); err != nil {
		return err
	}
	if err := errors.Join(r.queues.PurgeHalfRenumbered(r.purgeHalfRenumbered), r.purgeDeletedQueues()); err != nil {
		return err
	}
	r.escalateIfUnitsMissing()
	ends, err := r.formerEnds(st)
	if err != nil {
		return err
	}
	end, err := r.scanLog()
	if err == nil {
		err = r.padExpired(ends)
	}
	r.report.End = end
	if r.saved != nil {
		r.carryOverCorrupt(r.saved)
	}
	slices.SortFunc(r.report.Corrupt, func(a, b format.CorruptRange) int { return cmp.Compare(a.Phy, b.Phy) })
	return err
}

// reconcileQueues removes or rewrites the units that cannot be trusted, given a log that ends at
// end.
func (r *recovery) reconcileQueues(end message.PhyOffset) error {
	r.saveCorruptRanges()
	if err := r.clearTails(); err != nil {
		return err
	}
	if err := r.truncateQueuesToLog(end); err != nil {
		return err
	}
	// The scan has checked the unit of each record, but has not seen units that have no record at
	// all. Remove those here.
	if r.mode == fullScan {
		if err := r.eachQueue(r.truncateDangling); err != nil {
			return err
		}
	}
	// After a crash of only the process, the scan has verified the units after the checkpoint, but
	// they may exist only in the page cache. Write them again, so that the next flush makes them
	// durable.
	if r.mode == processCrash {
		return r.eachQueue(func(q *consumequeue.Queue) error { return q.RewriteUnits(r.durableTo) })
	}

	// Apache RocketMQ before 5.4 leaves no log offset in the checkpoint, so set it now. Otherwise a
	// recovery after a crash could start too early, and meet records of deleted topics. Those
	// topics have no tombstone until a master finishes the takeover.
	if r.mode == takeover {
		r.dir.Checkpoint.SetLogics(r.plan.lastTime, r.plan.last)
	}

	// Lower the checkpoint to where dispatch will resume. If this run crashes before the new units
	// are synced, the next scan must cover their records again. That is needed after a clean
	// shutdown too, if queue files were lost since.
	if err := r.dir.Checkpoint.LowerTo(r.report.RedispatchFrom); err != nil || !r.lay.Crashed {
		return err
	}
	return r.eachQueue(r.truncateUnsyncedUnits)
}

// reportProgress calls progress periodically until stop is called.
func (r *recovery) reportProgress(progress func(Progress)) (stop func()) {
	if progress == nil {
		return func() {}
	}
	reporter := loop.NewGroup(context.Background())
	reporter.Go(func(ctx context.Context) {
		tick := time.NewTicker(progressInterval)
		defer tick.Stop()
		for loop.Wait(ctx, tick.C) {
			progress(Progress{From: message.PhyOffset(r.from.Load()), At: message.PhyOffset(r.at.Load()), End: r.limit,
				Checked: r.checked.Load()})
		}
	})
	return reporter.Stop
}

// openLogFiles extends short log files to their full length and loads all files into the log.
func (r *recovery) openLogFiles() error {
	for _, d := range r.lay.Log {
		if d.Size < r.set.SegmentBytes {
			if err := base.SetLength(r.fsys, d.Path, r.set.SegmentBytes); err != nil {
				return err
			}
		}
		r.segments = append(r.segments, d.Segment(r.set.SegmentBytes))
	}
	r.log.Load(r.segments)
	return nil
}

// truncateLog discards everything after the last valid record.
func (r *recovery) truncateLog(end message.PhyOffset) error {
	removed, err := r.log.TruncateTo(end, r.lay.Crashed)
	if err != nil {
		return err
	}
	r.segments = r.log.Segments()
	r.report.TruncatedBytes = removed.Bytes
	r.report.TruncatedFiles = removed.Files
	if removed.Bytes > 0 {
		r.logger.Warn("truncated the partly written end of the log",
			"file", r.segments.At(end).Path, "position", int64(end), "bytes", removed.Bytes)
	}
	return nil
}

// resumeLog positions the log at end. After a crash it first rewrites everything after the
// checkpoint, which may not be on disk. With SYNC_FLUSH that range is durable before readers can
// see it.
func (r *recovery) resumeLog(end message.PhyOffset) error {
	flushed := end
	if r.lay.Crashed {
		from := min(max(r.lay.Checkpoint.LogicsPhysicalOffset, r.log.MinPhy()), end)
		if len(r.segments) == 0 {
			from = end
		}
		if err := r.log.Rewrite(from, end); err != nil {
			return err
		}
		r.report.Rewritten = int64(end - from)
		if !r.set.SyncFlush {
			// With ASYNC_FLUSH, count the rewritten range as not flushed, so that the flusher syncs
			// it in the background.
			flushed = from
		}
	}
	r.log.Resume(commitlog.ResumePoint{
		End: end, Flushed: flushed, ResidentFrom: r.report.From, ClockSteps: r.steps.Within(0, end),
		LastStoreTime: r.lastStoreTime, FlushedStoreTime: r.dir.Checkpoint.Written().PhysicMsgTimestamp,
	})
	return nil
}
