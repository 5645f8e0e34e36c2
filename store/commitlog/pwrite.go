package commitlog

import (
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// With CommitLog.usesPwrite, records are encoded into a buffer and written with one pwrite per
// batch. Reads still use the mapping, which shares the page cache. All functions in this file
// require mu.
//
// SYNC_FLUSH always appends this way. Each sync write-protects the last page, so a mapped append
// would fault again after every one, which costs more than the system call.

// scratchBytes is the normal capacity of the buffer. Its contents never span files.
func (l *CommitLog) scratchBytes() int64 { return min(pwriteBufferBytes, l.set.SegmentBytes) }

// reserveScratch ensures that the buffer can take n more bytes, flushing it if necessary.
func (l *CommitLog) reserveScratch(n int64) error {
	if len(l.scratch) > 0 && int64(len(l.scratch))+n > l.scratchBytes() {
		if err := l.flushScratch(); err != nil {
			return err
		}
	}
	if int64(cap(l.scratch)-len(l.scratch)) < n {
		// The run is larger than the buffer, which is empty at this point. Use a larger buffer
		// until flushScratch has written the run.
		l.scratch = make([]byte, 0, n)
	}
	return nil
}

// encodeBuffered encodes a run into the reserved buffer space.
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

// flushScratch writes the buffer. On error the contents stay, for writePending to retry or roll
// back.
func (l *CommitLog) flushScratch() error {
	if len(l.scratch) == 0 {
		return nil
	}
	if err := l.pwrite(l.paddedScratch(), l.pendingAt); err != nil {
		return err
	}
	l.scratch = l.scratch[:0]
	l.pendingAt = l.pos
	if n := l.scratchBytes(); int64(cap(l.scratch)) > n {
		l.scratch = make([]byte, 0, n)
	}
	return nil
}

// paddedScratch returns the buffer, with zeros up to the end of a prewritten page that it enters.
// If the kernel has evicted that page, a write to only a part of it would first read it from the
// disk, and the event loop would wait for that read.
func (l *CommitLog) paddedScratch() []byte {
	end := int64(l.pendingAt-l.cur.start) + int64(len(l.scratch))
	inLastPage := end % sysio.PageSize
	padded := int64(len(l.scratch)) + sysio.PageSize - inLastPage
	entersPage := 0 < inLastPage && inLastPage <= int64(len(l.scratch))
	isPrewritten := int64(l.pendingAt)+padded <= min(l.prewrite.written.Load(), int64(l.cur.end()))
	if !entersPage || !isPrewritten || padded > int64(cap(l.scratch)) {
		return l.scratch
	}
	clear(l.scratch[len(l.scratch):padded])
	return l.scratch[:padded]
}

// writeBlank writes the end-of-file mark.
func (l *CommitLog) writeBlank() error {
	if err := l.flushScratch(); err != nil {
		return err
	}
	// Borrow the buffer for the mark. It has just been flushed, and its capacity is larger than a
	// mark.
	mark := l.scratch[:message.BlankBytes]
	l.encodeBlank(mark)
	return l.pwrite(mark, l.pos)
}

// pwrite writes p at phy, which is at or past the published end.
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

// zeroFailedWrite erases what a failed write may have left after phy, the end of the log. That can
// include complete records, which recovery would resurrect if a later record ended where one of
// them begins.
func (l *CommitLog) zeroFailedWrite(phy message.PhyOffset) error {
	if phy >= l.failedWriteEnd {
		return nil
	}
	if err := l.writeAt(make([]byte, l.failedWriteEnd-phy), phy); err != nil {
		return err
	}
	l.clearedTo.Store(max(l.clearedTo.Load(), int64(l.failedWriteEnd)))
	l.failedWriteEnd = 0
	return nil
}

func (l *CommitLog) writeAt(p []byte, phy message.PhyOffset) error {
	v := l.cur.view.Load()
	if v == nil {
		return base.ErrNotReady
	}
	if _, err := v.file.WriteAt(p, int64(phy-l.cur.start)); err != nil {
		return base.WriteError(l.fsys, l.cur.path, l.set.Current().Reject, err)
	}
	return nil
}

// writePending ends a batch by writing the buffer or rolling it back.
func (l *CommitLog) writePending(batch []Message) {
	if err := l.flushScratch(); err != nil {
		l.rollBack(batch, err)
	}
}

// rollBack fails the unwritten records and releases their log and queue offsets. If zeroing the
// partial write fails too, the next write retries it.
func (l *CommitLog) rollBack(batch []Message, err error) {
	for i := len(batch) - 1; i >= 0; i-- {
		m := &batch[i]
		if m.Err != nil || m.PhyOffset < l.pendingAt {
			continue
		}
		m.Err = err
		if format.EntersQueue(m.SysFlag) {
			m.Queue.next.Add(-m.Offsets())
		}
		if m.Light != nil {
			m.Light.release()
		}
	}
	l.pos = l.pendingAt
	l.scratch = l.scratch[:0]
	_ = l.zeroFailedWrite(l.pos)
}
