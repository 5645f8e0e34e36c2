package commitlog

import (
	"time"

	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// logSync is one sync of the log from an offset to another.
type logSync struct {
	from, to  message.PhyOffset
	storeTime int64 // of a record that ends at or before to
	began     time.Time
}

// Sync makes the log durable up to the offset to, an earlier result of Wrote, and returns the new
// flushed offset. Unless a sync of StartSync is enough for that, it covers all records appended
// before the call. Concurrent calls are serialized.
//
// A failure is permanent: the flushed offset stops advancing, and all later syncs and appends
// return ErrSyncFailed.
//
// hot: 0 allocs
func (l *CommitLog) Sync(to message.PhyOffset) (message.PhyOffset, error) {
	l.syncMu.Lock()
	defer l.syncMu.Unlock()
	isCovered := l.started.to != 0 && to <= l.started.to && l.clearedTo.Load() == 0
	l.finishStarted(true)
	if err := l.Err(); err != nil || isCovered {
		return l.Flushed(), err
	}
	s := l.beginSync()
	// Also sync the zeros that have erased a failed write, which can lie past the end of the log;
	// see zeroFailedWrite.
	span := max(s.to, message.PhyOffset(l.clearedTo.Swap(0)))
	if span <= s.from {
		return s.from, nil
	}
	err := l.endSync(s, l.syncSpan(s.from, span))
	if err == nil {
		l.splitLastFolio(s.from, s.to)
	}
	return l.Flushed(), err
}

// beginSync and endSync enclose a sync. The caller holds syncMu.
func (l *CommitLog) beginSync() logSync {
	// Load storeTime before wrote; see the comment on the field storeTime.
	storeTime := l.storeTime.Load()
	return logSync{from: l.Flushed(), to: l.Wrote(), storeTime: storeTime, began: time.Now()}
}

func (l *CommitLog) endSync(s logSync, err error) error {
	if err != nil {
		return l.failSync(s.to, err)
	}
	l.flushedTime.Store(s.storeTime)
	l.flushed.Store(int64(s.to))
	l.prewrite.noteBacklog(int64(l.Wrote() - s.from))
	if l.isSyncFlush() {
		l.pacer.NoteSync(s.began)
	} else {
		l.pacer.NoteAsyncSync()
	}
	return nil
}

// WriteBack passes the log to the device and waits for it, which leaves less for the next Sync. It
// makes nothing durable, but a failure is that of a sync.
//
// hot: 0 allocs
func (l *CommitLog) WriteBack() error {
	l.syncMu.Lock()
	defer l.syncMu.Unlock()
	l.finishStarted(true)
	end := l.Wrote()
	if err := l.writeBackTo(end); err != nil {
		return l.failSync(end, err)
	}
	return nil
}

// writeBackTo leaves out the folio at end, because the next append would fault and dirty that folio
// again. The caller holds syncMu.
//
// It gives the device only two steps at a time. While producers outrun the device, half a second of
// its work is waiting here. If all that were in the device's queue, the file system's journal would
// wait behind it, and so would each event loop; see internal/sysio/writeback.go.
func (l *CommitLog) writeBackTo(end message.PhyOffset) error {
	step := max(sysio.WriteBackBytes, int64(end-l.Flushed())/writeBackStepsMax)
	for from := max(l.writtenBack, l.Flushed()); from < end; from = l.writtenBack {
		v, _ := l.folioAt(from)
		if v == nil {
			return nil // a file that recovery has left unsynced, and unmapped
		}
		_, folioBytes := l.folioAt(end - 1)
		at, to := int64(from-v.of.start), min(int64(end-v.of.start)&^(folioBytes-1), v.of.size)
		if to <= at {
			return nil
		}
		v.forget(at, to-at)
		for ; at < to; at += step {
			if to-at > step {
				_ = sysio.StartWriteback(v.file, at, min(2*step, to-at)) // the wait reports a failure
			}
			if err := sysio.WriteBack(v.file, at, min(step, to-at)); err != nil {
				return err
			}
			l.steppedAt.Store(stagetime.Now())
		}
		l.writtenBack = v.of.start + message.PhyOffset(to)
	}
	return nil
}

// needsSteps reports whether a sync of that range is too large to give to the device at once. With
// SYNC_FLUSH the senders wait for the whole sync anyway, and steps serve only to show progress. The
// caller holds syncMu.
func (l *CommitLog) needsSteps(from, to message.PhyOffset) bool {
	bytes := to - max(from, l.writtenBack)
	return bytes > steppedSyncBytes || (bytes > 2*sysio.WriteBackBytes && !l.isSyncFlush())
}

// SinceLastStep returns how long ago the device has completed a step of a writeback. During a long
// sync, that tells a slow device from a device that hangs.
func (l *CommitLog) SinceLastStep() time.Duration {
	return time.Duration(stagetime.Now() - l.steppedAt.Load())
}

// failSync records that the log cannot be made durable up to target.
func (l *CommitLog) failSync(target message.PhyOffset, cause error) error {
	failure := &syncError{at: l.Flushed(), cause: cause}
	l.fail(failure)
	l.logger.Error("commitlog sync failed", "from", l.Flushed(), "to", target, "err", cause)
	return failure
}

// syncSpan makes [from, target) durable: directory entries first, then data.
func (l *CommitLog) syncSpan(from, target message.PhyOffset) error {
	if l.needsSteps(from, target) {
		if err := l.writeBackTo(min(target, l.Wrote())); err != nil {
			return err
		}
	}
	if int64(target) > l.syncedDir.Load() {
		last := l.files.Load().last()
		if err := l.syncEntries(); err != nil {
			return err
		}
		if last != nil {
			l.syncedDir.Store(int64(last.end()))
		}
	}
	table := l.files.Load()
	for from < target {
		f := table.at(from)
		if f == nil {
			return base.ErrOutOfRange
		}
		to := min(target, f.end())
		if err := f.syncRange(l.fsys, int64(from-f.start), int64(to-f.start), l.usesPwrite.Load()); err != nil {
			return err
		}
		from = to
	}
	return nil
}

// syncEntries makes the names of all files durable. In a split log they already are.
func (l *CommitLog) syncEntries() error {
	if l.set.SplitLog() {
		return nil
	}
	return l.fsys.SyncDir(l.set.LogDir)
}
