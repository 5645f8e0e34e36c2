package commitlog

import (
	"errors"
	"fmt"
	"math"

	"peregrine/internal/message"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Unlimited is the confirm limit of a log that does not wait for other replicas.
const Unlimited message.PhyOffset = math.MaxInt64

// ConfirmLimit returns the bound that replication puts on Confirmed, or Unlimited.
//
// hot: one atomic load
func (l *CommitLog) ConfirmLimit() message.PhyOffset { return message.PhyOffset(l.confirmLimit.Load()) }

// HoldConfirmed stops Confirmed at the end of the log, unless it is limited already. It returns the
// limit: no record after it has been confirmed.
func (l *CommitLog) HoldConfirmed() message.PhyOffset {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.confirmLimit.CompareAndSwap(int64(Unlimited), l.wrote.Load())
	return l.ConfirmLimit()
}

// Confirm raises the confirm limit to upTo, which is Unlimited or at most Wrote, and reports
// whether it has moved. Calls must not overlap with each other or with HoldConfirmed.
func (l *CommitLog) Confirm(upTo message.PhyOffset) bool {
	if upTo <= l.ConfirmLimit() {
		return false
	}
	l.confirmLimit.Store(int64(upTo))
	return true
}

// ResumeConfirmed sets the confirm limit of a log that is not shared yet.
func (l *CommitLog) ResumeConfirmed(upTo message.PhyOffset) { l.confirmLimit.Store(int64(upTo)) }

// SetReplica selects who may append: only AppendRaw if replica is set, and only Append otherwise.
// No append of the other kind is in progress when it returns.
func (l *CommitLog) SetReplica(replica bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.replica.Store(replica)
}

// IsReplica returns the last argument of SetReplica. It does not wait for an append that hangs.
func (l *CommitLog) IsReplica() bool { return l.replica.Load() }

// Appending reports whether the append lock is held. If that stays so while Wrote stands still, an
// append is waiting for the disk.
func (l *CommitLog) Appending() bool {
	if !l.mu.TryLock() {
		return true
	}
	l.mu.Unlock()
	return false
}

// AppendRaw appends bytes of a master's log that begin at Wrote. It takes only whole, valid records
// and returns their length n; the caller passes the rest again with the bytes that follow. After an
// end-of-file mark, n can exceed len(p): the difference is padding for the caller to skip.
//
// An error that wraps ErrDiverged means that p[n:] is not a continuation of this log. The others
// are those of Append. Queue offsets advance only when the records are dispatched. Only one
// goroutine may call it.
func (l *CommitLog) AppendRaw(p []byte) (n int, err error) {
	for err == nil && n < len(p) {
		var span rawSpan
		span, err = l.validateRaw(p[n:], l.Wrote())
		if span.bytes == 0 {
			break
		}
		if err := l.appendSpan(p[n:n+span.bytes], span); err != nil {
			return n, err
		}
		n += span.bytes + span.padding
		l.rawSyncEnd = max(l.rawSyncEnd, span.mustSync)
	}
	return n, err
}

// RawSyncEnd returns the end of the last record with message.FlagSynced that AppendRaw has
// appended, or 0. Only the caller of AppendRaw may call it.
func (l *CommitLog) RawSyncEnd() message.PhyOffset { return l.rawSyncEnd }

// rawSpan describes valid records of one file, possibly followed by its end-of-file mark.
type rawSpan struct {
	bytes, padding int
	endsFile       bool
	hasMessages    bool              // and not only state records
	storeTime      message.Millis    // of the last record
	stepped        bool              // the first record is much older than the one before
	mustSync       message.PhyOffset // see RawSyncEnd; 0 if no record asks for it
}

// validateRaw returns the valid prefix of p, which belongs at offset at.
func (l *CommitLog) validateRaw(p []byte, at message.PhyOffset) (s rawSpan, err error) {
	diverged := func(problem string, args ...any) error {
		return fmt.Errorf("%w at offset %d: %s", base.ErrDiverged, at, fmt.Sprintf(problem, args...))
	}
	const otherFileSize = "mappedFileSizeCommitLog must be the same on master and slave, and is %d here"
	// gap counts the bytes of gaps since the last record. They join the span only together with the
	// record or end-of-file mark that follows them.
	v, gap := &l.rawView, 0
	for s.storeTime = l.LastStoreTime(); len(p) >= message.BlankBytes; p, at = p[v.Size:], at+message.PhyOffset(v.Size) {
		err = message.ParseView(p, v)
		switch size, rest := int64(v.Size), l.set.SegmentBytes-int64(at)%l.set.SegmentBytes; {
		case err == message.ErrGap && format.GapFits(v, at, at+message.PhyOffset(rest)) && gap <= message.GapBytesMax:
			gap += int(size)
			continue
		case errors.Is(err, message.ErrBlank) && size == rest:
			s.bytes = s.bytes + gap + message.BlankBytes
			s.padding = int(rest - message.BlankBytes)
			s.endsFile = true
			return s, nil
		case errors.Is(err, message.ErrBlank):
			return s, diverged("the master's file ends after %d bytes; "+otherFileSize, size, l.set.SegmentBytes)
		case err != nil && !errors.Is(err, message.ErrTornTail):
			return s, diverged("%v", err)
		case size+message.BlankBytes > rest:
			return s, diverged("a record of %d bytes does not fit in the file; "+otherFileSize, size, l.set.SegmentBytes)
		case size > max(rawRecordBytesMax, l.set.Current().RecordBytesMax):
			return s, diverged("a record claims %d bytes", size)
		case err != nil:
			return s, nil
		}
		if err = l.Validate(p, v, at); err != nil {
			return s, diverged("%v", err)
		} else if l.set.RequirePropertyCRC && v.LacksPropertyCRC() {
			return s, diverged("a record has no property CRC; set forceVerifyPropCRC=false on the slave")
		}
		if s.storeTime-v.StoreTimestamp > format.ClockStepMin {
			if s.bytes > 0 {
				// The master's clock was set back before this record. End the span here, because
				// appendSpan can record a clock step only at the start of a span.
				return s, nil
			}
			s.stepped = true
			s.storeTime = v.StoreTimestamp
		}
		isState := string(v.Topic) == message.StateLogTopic
		s.hasMessages = s.hasMessages || !isState
		if v.Flag == message.FlagSynced && isState {
			s.mustSync = at + message.PhyOffset(v.Size)
		}
		s.bytes = s.bytes + gap + int(v.Size)
		s.storeTime = max(s.storeTime, v.StoreTimestamp)
		gap = 0
	}
	return s, nil
}

func (l *CommitLog) appendSpan(p []byte, s rawSpan) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.appending.Begin()
	defer l.appending.End()
	if !l.replica.Load() {
		return base.ErrRole
	}
	records := int64(len(p))
	if s.endsFile {
		records -= message.BlankBytes
	}
	// The master writes past its disk limit while its consumers drain it. A slave with a disk of
	// the same size must be able to follow, or it would never learn of their progress.
	// Beyond that, the slave must still get the change with which an administrator frees the disk,
	// and the last messages before it.
	rank := draining
	if !s.hasMessages || l.hasSpace(records) {
		rank = urgent
	}
	if err := l.reserveFile(records, rank); err != nil {
		return err
	}
	if l.usesPwrite.Load() {
		if err := l.pwrite(p, l.pos); err != nil {
			_ = l.zeroFailedWrite(l.pos)
			return err
		}
	} else {
		// Copy the size field of the first record last. If the process is killed during the copy,
		// recovery finds a size of 0 there, and so sees no part of the span.
		dst := l.curData[l.pos-l.cur.start:]
		copy(dst[4:], p[4:])
		copy(dst, p[:4])
	}
	if s.stepped {
		l.stepBack(s.storeTime)
	}
	l.pos += message.PhyOffset(len(p) + s.padding)
	l.pendingAt = l.pos
	l.lastStore = s.storeTime
	if s.endsFile {
		l.cur = nil
		l.curData = nil
	}
	l.publish()
	return nil
}
