package commitlog

import (
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// Sync makes all records appended before the call durable and returns the new flushed offset, which
// covers to. Concurrent calls are serialized.
//
// A failure is permanent: the flushed offset stops advancing, and all later syncs and appends
// return ErrSyncFailed.
//
// hot: 0 allocs
func (l *CommitLog) Sync(to message.PhyOffset) (message.PhyOffset, error) {
	l.syncMu.Lock()
	defer l.syncMu.Unlock()
	from := l.Flushed()
	if err := l.Err(); err != nil {
		return from, err
	}
	// Load storeTime before wrote; see the comment on the field storeTime.
	storeTime := l.storeTime.Load()
	target := l.Wrote()
	// Also sync the zeros that have erased a failed write, which can lie past the end of the log;
	// see zeroFailedWrite.
	span := max(target, message.PhyOffset(l.clearedTo.Swap(0)))
	if span <= from {
		return from, nil
	}
	began := time.Now()
	if err := l.syncSpan(from, span); err != nil {
		return from, l.failSync(target, err)
	}
	l.flushedTime.Store(storeTime)
	l.flushed.Store(int64(target))
	l.prewrite.noteBacklog(int64(l.Wrote() - from))
	l.splitLastFolio(from, target)
	if l.isSyncFlush() {
		l.pacer.NoteSync(began)
	} else {
		l.pacer.NoteAsyncSync()
	}
	return target, nil
}

// WriteBack passes the log to the device and waits for it, which leaves less for the next Sync. It
// makes nothing durable, but a failure is that of a sync.
//
// hot: 0 allocs
func (l *CommitLog) WriteBack() error {
	l.syncMu.Lock()
	defer l.syncMu.Unlock()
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
		}
		l.writtenBack = v.of.start + message.PhyOffset(to)
	}
	return nil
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
	if !l.isSyncFlush() && target-max(from, l.writtenBack) > 2*sysio.WriteBackBytes {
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
