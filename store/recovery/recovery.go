package recovery

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/commitlog"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/index"
	"peregrine/store/internal/base"
)

// Report tells what Open found and did.
type Report struct {
	Clean   bool              // the last run ended cleanly
	Whole   bool              // all records were looked at: nobody knew how the directory came to be what it is
	From    message.PhyOffset // where the scan of the log began
	End     message.PhyOffset // the end of the log
	Checked int64             // records whose length, magic, position and CRC were checked
	// Cut is how many bytes behind End held something that is no record of this log; they are zero now. CutFiles are whole
	// files behind End that were deleted (empty ones) or moved to the folder "cut" (others).
	Cut      int64
	CutFiles int
	// RedispatchFrom is the smallest position from which a queue may lack units. Dispatch starts there; what is in the
	// queues already is skipped.
	RedispatchFrom message.PhyOffset
	// UnitsCut counts queue entries that named records at or behind End.
	UnitsCut int64
	// Rewritten is how many bytes were written once more, because the last run may have left them in a page
	// cache that lies about them.
	Rewritten int64
	// Damaged lists, in order, up to corruptRangesMax places where a record is damaged although valid ones follow.
	Damaged      []format.CorruptRange
	DamagedCount int64
	Queues       int
	// WithoutFolder are the topics that only the log names, when all of it was looked at and other topics have folders of queues.
	// Unless the broker knows such a topic it was deleted by another broker: DeleteTopic keeps it from coming back.
	WithoutFolder []string
	Warnings      []string
	Took          time.Duration
}

// Progress is what Options.Progress gets about once per second while Open works.
type Progress struct {
	From, At, End message.PhyOffset // the scan began at From, is at At and ends at End at the latest
	Checked       int64             // records so far
}

// recovery is one pass over a directory. It ends with a store that is consistent and ready to append.
type recovery struct {
	fsys     sysio.FS
	set      base.Settings
	dir      *datadir.Dir
	log      *commitlog.CommitLog
	queues   *consumequeue.Table
	segments format.Segments // the files of log
	lay      *datadir.Layout
	logger   *slog.Logger
	report   Report
	// at and checked are shared with the progress goroutine.
	at            atomic.Int64
	checked       atomic.Int64
	limit         message.PhyOffset
	from          atomic.Int64
	lastStoreTime message.Millis // store time of the newest valid record
	seen          map[*consumequeue.Queue]seenOffsets

	mode              mode
	saved             *datadir.State        // of the run that crashed, nil unless it is known
	knownCorrupt      []format.CorruptRange // what the state file says was stepped over, in order, also where nothing else of it is believed
	fullScanReason    string                // why all records are looked at
	probe             *format.Scanner       // for looks beside the scan
	windows           unitWindows
	tailsMu           sync.Mutex                                  // while queues are loaded
	tails             map[*consumequeue.Queue]message.QueueOffset // the end of the files of queues that may hold something behind their own end
	unordered         unorderedRefs
	keys              index.KeyHasher
	orphans           map[*consumequeue.Queue]orphanRun
	inferred          map[string]inferredTombstone // topics that another broker deleted, see saveTombstones
	tombstonesLowered bool                         // deletions, see lowerTombstones
	firstUndispatched message.PhyOffset            // fullScan and processCrash: the first record that lacks its unit
	corruptFound      int64                        // damaged places that this start met

	sequences    map[*consumequeue.Queue]*sequence // of one walk over the log
	walkFrom     message.PhyOffset                 // where it began
	pendingCount int                               // records in it that break the row

	extQueues []*consumequeue.Queue // cleanShutdown: those whose last unit names an ext unit

	// apache is where the original would begin; found out with the first damaged place.
	apache apacheScanStarts
	// durableTo is the position up to which log and queues are known to be durable.
	durableTo message.PhyOffset
}

// seenOffsets is what the scanned part of the log tells about a queue: the smallest offset in it and one more than the
// largest.
type seenOffsets struct{ first, next message.QueueOffset }

// Run loads log and queues, which must be new, from dir and makes them consistent. On success the log is ready to start and every queue has its final next offset; the caller must dispatch from Report.RedispatchFrom. progress may be nil.
func Run(env base.Env, dir *datadir.Dir, log *commitlog.CommitLog, queues *consumequeue.Table, progress func(Progress)) (Report, error) {
	r := &recovery{fsys: env.FS, set: env.Settings, logger: env.Logger, dir: dir, lay: dir.Layout, log: log, queues: queues}
	if err := r.run(progress); err != nil {
		return Report{}, fmt.Errorf("store: recovery: %w", err)
	}
	queues.SetRecoveredEnd(r.report.End)
	return r.report, nil
}

// run recovers. The abort file is written already, so that a crash in here leads to another crash start.
func (r *recovery) run(progress func(Progress)) error {
	began := time.Now()
	r.report.Clean = !r.lay.Crashed
	r.report.Warnings = r.lay.Warnings
	if err := r.openLogFiles(); err != nil {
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
	r.probe = &format.Scanner{FS: r.fsys, Locate: r.segments.At, CheckCRC: r.set.CheckCRC, BlockBytes: probeBlockBytes}
	defer r.probe.Close()
	if st := r.chooseMode(); r.mode != cleanShutdown {
		if err := r.validateCheckpoint(st); err != nil {
			return err
		}
		if err := r.loadAndScan(); err != nil {
			return err
		}
		if err := r.clearFutureTimes(); err != nil {
			return err
		}
	} else if err := r.purgeDeletedQueues(); err != nil {
		return err
	}
	if before := r.report.DamagedCount - r.corruptFound; before > 0 {
		r.logger.Warn("damaged places of the log that an earlier start met are stepped over; dump --verify lists them and says where the original would cut the log",
			"places", before)
	}
	end := r.report.End
	if err := r.truncateLog(end); err != nil {
		return err
	}
	if err := r.saveTombstones(end); err != nil {
		return err
	}
	if r.mode != cleanShutdown {
		if err := r.reconcileQueues(end); err != nil {
			return err
		}
		r.restoreNextOffsets()
	}
	if err := r.resumeLog(end); err != nil {
		return err
	}
	if r.mode != cleanShutdown {
		if err := errors.Join(r.dir.Checkpoint.ClampTo(end, r.report.From, r.lastStoreTime), r.correctMin()); err != nil {
			return err
		}
	}
	if err := r.warnLostExt(); err != nil {
		return err
	}
	r.report.Whole = r.mode == fullScan
	r.report.Queues = r.queues.Len()
	r.report.WithoutFolder = r.topicsWithoutDir()
	r.report.Took = time.Since(began)
	return nil
}

// loadAndScan finds the ends of queues and log.
func (r *recovery) loadAndScan() error {
	if r.mode == fullScan {
		if err := r.lowerTombstones(); err != nil {
			return err
		}
	}
	if err := r.loadQueues(); err != nil {
		return err
	}
	if err := r.purgeDeletedQueues(); err != nil {
		return err
	}
	r.escalateIfUnitsMissing()
	end, err := r.scanLog()
	r.report.End = end
	if r.saved != nil {
		r.carryOverCorrupt(r.saved)
	}
	slices.SortFunc(r.report.Damaged, func(a, b format.CorruptRange) int { return cmp.Compare(a.Phy, b.Phy) })
	return err
}

// reconcileQueues makes the queues agree with a log that ends at end.
func (r *recovery) reconcileQueues(end message.PhyOffset) error {
	r.saveCorruptRanges()
	if err := r.clearTails(); err != nil {
		return err
	}
	if err := r.truncateQueuesToLog(end); err != nil {
		return err
	}
	if r.mode == fullScan {
		if err := r.eachQueue(r.truncateDangling); err != nil {
			return err
		}
	}
	switch {
	case !r.lay.Crashed:
		return nil
	case r.mode == processCrash:
		return r.eachQueue(func(q *consumequeue.Queue) error { return q.RewriteUnits(r.durableTo) })
	}
	// What is cut here is dispatched anew. Until it is durable again no checkpoint may promise it: a start after kill -9 would
	// begin behind it.
	if err := r.dir.Checkpoint.LowerTo(r.report.RedispatchFrom); err != nil {
		return err
	}
	return r.truncateUnsynced()
}

// reportProgress calls progress now and then until the returned function is called.
func (r *recovery) reportProgress(progress func(Progress)) (stop func()) {
	if progress == nil {
		return func() {}
	}
	quit, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		tick := time.NewTicker(progressInterval)
		defer tick.Stop()
		for {
			select {
			case <-quit:
				return
			case <-tick.C:
				progress(Progress{From: message.PhyOffset(r.from.Load()), At: message.PhyOffset(r.at.Load()), End: r.limit, Checked: r.checked.Load()})
			}
		}
	}()
	return func() { close(quit); <-done }
}

// openLogFiles fills the file r.segments from the layout. Short files get their length back; what is behind the end of the log is
// sorted out later.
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
	r.report.Cut, r.report.CutFiles = removed.Bytes, removed.Files
	if removed.Bytes > 0 {
		r.logger.Warn("the end of the log was torn: no queue entry, no index item and no start of a file names a record behind it; cut",
			"file", r.segments.At(end).Path, "position", int64(end), "bytes", removed.Bytes)
	}
	return nil
}

// resumeLog positions the log at end. After a crash it first rewrites everything after the checkpoint, which may not be on disk. With SYNC_FLUSH that range is durable before readers can see it.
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
			flushed = from // the flusher syncs the rest
		}
	}
	r.log.Resume(commitlog.ResumePoint{
		End: end, Flushed: flushed, ResidentFrom: r.report.From,
		LastStoreTime: r.lastStoreTime, FlushedStoreTime: r.dir.Checkpoint.Written().PhysicMsgTimestamp,
	})
	return nil
}
