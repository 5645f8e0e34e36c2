package commitlog

import (
	"fmt"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// The second append form, for writeWithoutMmap=true: records are encoded into a buffer and written with one pwrite per
// batch. Reads go through the same mapping as ever (one page cache). The caller of all functions here holds mu.

// scratchBytes is the capacity of the buffer between batches. What is pending always lies in one file.
func (l *CommitLog) scratchBytes() int64 { return min(pwriteBufferBytes, l.set.SegmentBytes) }

// reserveScratch makes room for a run of n bytes in the buffer: what is pending is written first when both do not fit.
func (l *CommitLog) reserveScratch(n int64) error {
	if len(l.scratch) > 0 && int64(len(l.scratch))+n > l.scratchBytes() {
		if err := l.flushScratch(); err != nil {
			return err
		}
	}
	if int64(cap(l.scratch)-len(l.scratch)) < n {
		l.scratch = make([]byte, 0, n) // the buffer is empty here; flushScratch gives the large one back
	}
	return nil
}

// encodeBuffered is encode for the direct form. reserveScratch has made the room.
func (l *CommitLog) encodeBuffered(run []Message) {
	if len(l.scratch) == 0 {
		l.pendingAt = l.pos
	}
	for i := range run {
		m := &run[i]
		at := len(l.scratch)
		l.assignOffsets(m)
		l.scratch = l.scratch[:at+m.bytes]
		if m.EncodeTo(l.scratch[at:]) != m.bytes {
			panic("BUG: store: a record changed its size while it was appended")
		}
		l.pos += message.PhyOffset(m.bytes)
	}
}

// flushScratch writes what is pending. After an error it is still pending, and writePending tries it again or takes it back.
func (l *CommitLog) flushScratch() error {
	if len(l.scratch) == 0 {
		return nil
	}
	if err := l.pwrite(l.scratch, l.pendingAt); err != nil {
		return err
	}
	l.scratch = l.scratch[:0]
	l.pendingAt = l.pos
	if n := l.scratchBytes(); int64(cap(l.scratch)) > n {
		l.scratch = make([]byte, 0, n)
	}
	return nil
}

// writeBlank is putBlank for the direct form.
func (l *CommitLog) writeBlank() error {
	if err := l.flushScratch(); err != nil {
		return err
	}
	mark := l.scratch[:message.BlankBytes] // the buffer is empty and larger than that
	l.encodeBlank(mark)
	return l.pwrite(mark, l.pos)
}

// pwrite writes p at phy, behind which nothing was published.
func (l *CommitLog) pwrite(p []byte, phy message.PhyOffset) error {
	if err := l.zeroFailedWrite(phy); err != nil {
		return err
	}
	l.failedWriteEnd = phy + message.PhyOffset(len(p))
	if err := l.writeAt(p, phy); err != nil {
		return err
	}
	l.failedWriteEnd = 0
	return nil
}

// zeroFailedWrite makes zeros of what a write that failed may have left behind phy, where the log ends: whole records perhaps. They would
// follow a later one that ends where one of them begins, and come back after a kill to a topic that was deleted meanwhile.
func (l *CommitLog) zeroFailedWrite(phy message.PhyOffset) error {
	if phy >= l.failedWriteEnd {
		return nil
	}
	if err := l.writeAt(make([]byte, l.failedWriteEnd-phy), phy); err != nil {
		return err
	}
	l.failedWriteEnd = 0
	l.cleared.Store(true)
	return nil
}

func (l *CommitLog) writeAt(p []byte, phy message.PhyOffset) error {
	v := l.cur.view.Load()
	if v == nil {
		return base.ErrNotReady
	}
	if _, err := v.file.WriteAt(p, int64(phy-l.cur.start)); err != nil {
		if sysio.IsNoSpace(err) {
			return base.DiskFull(l.fsys, l.cur.path, l.set.Current().WarnPct, err)
		}
		return fmt.Errorf("%w: %s: %w", base.ErrWriteFailed, l.cur.path, err)
	}
	return nil
}

// writePending ends a batch: everything of it that is still in the buffer is written, or taken back.
func (l *CommitLog) writePending(batch []Message) {
	if err := l.flushScratch(); err != nil {
		l.rollBack(batch, err)
	}
}

// rollBack undoes what number and encodeBuffered did for the records that were not written: positions and queue offsets are
// given out once more. What a failed write left behind in the file is cleared, now or before anything else is written there.
func (l *CommitLog) rollBack(batch []Message, err error) {
	for i := range batch {
		m := &batch[i]
		if m.Err != nil || m.PhyOffset < l.pendingAt {
			continue
		}
		m.Err = err
		if format.EntersQueue(m.SysFlag) {
			m.Queue.next.Add(-1)
		}
	}
	l.pos = l.pendingAt
	l.scratch = l.scratch[:0]
	_ = l.zeroFailedWrite(l.pos)
}
