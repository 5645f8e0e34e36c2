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

// RecoveryReport tells what Open found and did.
type RecoveryReport struct {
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
	// Damaged lists, in order, up to damagedListMax places where a record is damaged although valid ones follow.
	Damaged      []format.DamagedRange
	DamagedCount int64
	Queues       int
	// WithoutFolder are the topics that only the log names, when all of it was looked at and other topics have folders of queues.
	// Unless the broker knows such a topic it was deleted by another broker: DeleteTopic keeps it from coming back.
	WithoutFolder []string
	Warnings      []string
	Took          time.Duration
}

// RecoveryProgress is what Options.Progress gets about once per second while Open works.
type RecoveryProgress struct {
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
	report   RecoveryReport
	// at and checked are shared with the progress goroutine.
	at      atomic.Int64
	checked atomic.Int64
	limit   message.PhyOffset
	from    atomic.Int64
	last    message.Millis // store time of the newest valid record
	seen    map[*consumequeue.Queue]seenOffsets

	trust   trust
	saved   *datadir.SavedState   // of the run that crashed, nil unless it is known
	known   []format.DamagedRange // what the state file says was stepped over, in order, also where nothing else of it is believed
	whyScan string                // why all records are looked at
	probe   *format.LogScanner    // for looks beside the scan
	windows unitWindows
	tailsMu sync.Mutex                                  // while queues are loaded
	tails   map[*consumequeue.Queue]message.QueueOffset // the end of the files of queues that may hold something behind their own end
	loose   looseNames
	keys    index.KeyHasher
	below   map[*consumequeue.Queue]belowFiles
	died    map[string]death  // topics that another broker deleted, see settleDeleted
	lowered bool              // deletions, see lowerDeleted
	missing message.PhyOffset // trustNothing and trustCache: the first record that lacks its unit
	told    int64             // damaged places that this start met

	order    map[*consumequeue.Queue]*queueOrder // of one walk over the log
	walkFrom message.PhyOffset                   // where it began
	heldBack int                                 // records in it that break the row

	extQueues []*consumequeue.Queue // trustAll: those whose last unit names an ext unit

	// original is where the original would begin; found out with the first damaged place.
	original originalStarts
	// durableTo is the position up to which log and queues are known to be durable.
	durableTo message.PhyOffset
}

// seenOffsets is what the scanned part of the log tells about a queue: the smallest offset in it and one more than the
// largest.
type seenOffsets struct{ first, next message.QueueOffset }

// Run loads log and queues, which must be new, from dir and makes them consistent. On success the log is ready to start and every queue has its final next offset; the caller must dispatch from Report.RedispatchFrom. progress may be nil.
func Run(env base.Env, dir *datadir.Dir, log *commitlog.CommitLog, queues *consumequeue.Table, progress func(RecoveryProgress)) (RecoveryReport, error) {
	r := &recovery{fsys: env.FS, set: env.Settings, logger: env.Logger, dir: dir, lay: dir.Layout, log: log, queues: queues}
	if err := r.run(progress); err != nil {
		return RecoveryReport{}, fmt.Errorf("store: recovery: %w", err)
	}
	queues.SetRecoveredEnd(r.report.End)
	return r.report, nil
}

// run recovers. The abort file is written already, so that a crash in here leads to another crash start.
func (r *recovery) run(progress func(RecoveryProgress)) error {
	began := time.Now()
	r.report.Clean = !r.lay.Crashed
	r.report.Warnings = r.lay.Warnings
	if err := r.openLogFiles(); err != nil {
		return err
	}
	if err := r.mendExt(); err != nil {
		return err
	}
	if last := r.segments.Last(); last != nil {
		r.limit = last.End
	}
	stopProgress := r.reportProgress(progress)
	defer stopProgress()
	r.probe = &format.LogScanner{FS: r.fsys, Locate: r.segments.At, CheckCRC: r.set.CheckCRC, Block: probeBlockBytes}
	defer r.probe.Close()
	if st := r.chooseTrust(); r.trust != trustAll {
		if err := r.judgeCheckpoint(st); err != nil {
			return err
		}
		if err := r.rebuild(); err != nil {
			return err
		}
		if err := r.judgeTimes(); err != nil {
			return err
		}
	} else if err := r.dropDeleted(); err != nil {
		return err
	}
	if before := r.report.DamagedCount - r.told; before > 0 {
		r.logger.Warn("damaged places of the log that an earlier start met are stepped over; dump --verify lists them and says where the original would cut the log",
			"places", before)
	}
	end := r.report.End
	if err := r.cutLog(end); err != nil {
		return err
	}
	if err := r.settleDeleted(end); err != nil {
		return err
	}
	if r.trust != trustAll {
		if err := r.settleQueues(end); err != nil {
			return err
		}
		r.keepNext()
	}
	if err := r.settlePositions(end); err != nil {
		return err
	}
	if r.trust != trustAll {
		if err := errors.Join(r.dir.Checkpoint.CutTo(end, r.report.From, r.last), r.correctMin()); err != nil {
			return err
		}
	}
	if err := r.warnLostExt(); err != nil {
		return err
	}
	r.report.Whole = r.trust == trustNothing
	r.report.Queues = r.queues.Len()
	r.report.WithoutFolder = r.withoutFolder()
	r.report.Took = time.Since(began)
	return nil
}

// rebuild finds the ends of queues and log.
func (r *recovery) rebuild() error {
	if r.trust == trustNothing {
		if err := r.lowerDeleted(); err != nil {
			return err
		}
	}
	if err := r.loadQueues(); err != nil {
		return err
	}
	if err := r.dropDeleted(); err != nil {
		return err
	}
	r.missingUnits()
	end, err := r.scanLog()
	r.report.End = end
	if r.saved != nil {
		r.keepDamaged(r.saved)
	}
	slices.SortFunc(r.report.Damaged, func(a, b format.DamagedRange) int { return cmp.Compare(a.Phy, b.Phy) })
	return err
}

// settleQueues makes the queues agree with a log that ends at end.
func (r *recovery) settleQueues(end message.PhyOffset) error {
	r.saveDamaged()
	if err := r.clearTails(); err != nil {
		return err
	}
	if err := r.cutQueues(end); err != nil {
		return err
	}
	if r.trust == trustNothing {
		if err := r.eachQueue(r.cutForeign); err != nil {
			return err
		}
	}
	switch {
	case !r.lay.Crashed:
		return nil
	case r.trust == trustCache:
		return r.eachQueue(func(q *consumequeue.Queue) error { return q.RewriteUnits(r.durableTo) })
	}
	// What is cut here is dispatched anew. Until it is durable again no checkpoint may promise it: a start after kill -9 would
	// begin behind it.
	if err := r.dir.Checkpoint.LowerTo(r.report.RedispatchFrom); err != nil {
		return err
	}
	return r.cutUntrusted()
}

// reportProgress calls progress now and then until the returned function is called.
func (r *recovery) reportProgress(progress func(RecoveryProgress)) (stop func()) {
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
				progress(RecoveryProgress{From: message.PhyOffset(r.from.Load()), At: message.PhyOffset(r.at.Load()), End: r.limit, Checked: r.checked.Load()})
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

// cutLog discards everything after the last valid record.
func (r *recovery) cutLog(end message.PhyOffset) error {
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

// settlePositions positions the log at end. After a crash it first rewrites everything after the checkpoint, which may not be on disk. With SYNC_FLUSH that range is durable before readers can see it.
func (r *recovery) settlePositions(end message.PhyOffset) error {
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
		LastStoreTime: r.last, FlushedStoreTime: r.dir.Checkpoint.Now().PhysicMsgTimestamp,
	})
	return nil
}
