package recovery

import (
	"errors"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// newScanner returns a scanner that verifies the configured checksums.
func (r *recovery) newScanner(blockBytes int) *format.Scanner {
	return &format.Scanner{FS: r.fsys, Locate: r.segments.At, BlockBytes: blockBytes, CheckCRC: r.set.CheckCRC,
		CheckPropertyCRC: r.set.CheckCRC && r.set.PropertyCRC}
}

// scanLog validates the part of the log that the mode requires and returns the end of the log.
func (r *recovery) scanLog() (message.PhyOffset, error) {
	if len(r.segments) == 0 {
		return 0, nil
	}
	sc := r.newScanner(format.ScanBlockBytes)
	defer sc.Close()
	from, err := r.scanFrom()
	if err != nil {
		return 0, err
	}
	r.beginAt(from)
	r.firstUndispatched = r.segments.Last().End
	r.seen = queueMap[seenOffsets]{}
	end, err := r.walk(sc, from, r.segments.Last().End, false)
	if err != nil {
		return 0, err
	}
	if r.mode != fullScan {
		if err := r.walkBackForHoles(sc, from); err != nil {
			return 0, err
		}
	}
	if !r.lay.Crashed {
		r.durableTo = end
	}
	switch r.mode {
	case processCrash, takeover:
		r.report.RedispatchFrom = r.firstUndispatched
	case fullScan:
		r.report.RedispatchFrom = min(r.firstUndispatched, r.durableTo)
	}
	r.report.RedispatchFrom = min(r.report.RedispatchFrom, end)
	r.report.From = min(r.report.From, end)
	r.report.Checked = r.checked.Load()
	return end, nil
}

// scanFrom returns where the scan begins, and sets durableTo after a crash.
func (r *recovery) scanFrom() (message.PhyOffset, error) {
	first := r.segments[0].Start
	if r.mode == fullScan && (len(r.lay.Queues) > 0 || len(r.segments) > 1) {
		r.logger.Info("verifying the whole log", "reason", r.fullScanReason,
			"from", int64(first), "end", int64(r.segments.Last().End))
	}
	if r.mode == takeover {
		return r.plan.last, nil
	}
	if !r.lay.Crashed {
		return first, nil
	}
	from, err := r.checkpointSegment()
	if err != nil {
		return 0, err
	}
	if r.mode == processCrash && r.lay.Checkpoint.LogicsPhysicalOffset > from {
		// The page cache survived, so start at the checkpointed record itself rather than at its
		// file.
		v, err := r.probe.Read(r.lay.Checkpoint.LogicsPhysicalOffset)
		if err != nil {
			return 0, err
		}
		if v == format.RecordValid {
			from = r.lay.Checkpoint.LogicsPhysicalOffset
		}
	}
	r.durableTo = from
	if r.mode == fullScan {
		return first, nil
	}
	return from, nil
}

// checkpointSegment returns the start of the newest file that begins with a valid record at or
// before the checkpoint (CommitLog.isMmapFileMatchedRecover, 5.5.0). Checkpoints without an offset
// are compared by store time. Apache gives up after ten files and leaves holes; this search
// continues to the first file.
func (r *recovery) checkpointSegment() (message.PhyOffset, error) {
	sc, cp := r.probe, r.lay.Checkpoint
	for i := len(r.segments) - 1; i > 0; i-- {
		f := r.segments[i]
		v, err := sc.Read(f.Start)
		if err != nil {
			return 0, err
		}
		if v != format.RecordValid {
			continue
		}
		// Compare by log offset if the checkpoint has one. A checkpoint of peregrine always has it,
		// so there even 0 is a real offset.
		if cp.LogicsPhysicalOffset > 0 || r.saved != nil {
			if f.Start <= cp.LogicsPhysicalOffset {
				return f.Start, nil
			}
		} else if sc.View.StoreTimestamp < cp.LogicsMsgTimestamp {
			// The comparison is strict because records can share a millisecond. A file that begins
			// exactly at the checkpoint's time may begin after the checkpointed record.
			return f.Start, nil
		}
	}
	return r.segments[0].Start, nil
}

// walk validates the records in [from, limit) and returns the end of the last valid one. It skips a
// corrupt record by its length and unparsable bytes with resync. followed means that valid records
// are known to follow limit, so invalid data at the end is not a torn tail.
func (r *recovery) walk(sc *format.Scanner, from, limit message.PhyOffset, followed bool) (message.PhyOffset, error) {
	r.sequences = queueMap[*sequence]{}
	r.walkFrom = from
	r.walkTime = 0
	end, err := r.walkRecords(sc, from, limit, followed)
	if err != nil {
		return 0, err
	}
	return end, r.finishSequences()
}

func (r *recovery) walkRecords(sc *format.Scanner, from, limit message.PhyOffset, followed bool) (message.PhyOffset, error) {
	end, pos := from, from
	var suspects []suspect // invalid ranges since the last valid record
	confirmSuspects := func() error {
		for i := range suspects {
			if err := r.confirmCorrupt(&suspects[i]); err != nil {
				return err
			}
		}
		suspects = suspects[:0]
		return nil
	}
	for pos < limit {
		r.at.Store(int64(pos))
		v, err := sc.Read(pos)
		if err != nil {
			return 0, err
		}
		if pos = sc.At; pos >= limit {
			break
		}
		if v != format.RecordValid && v != format.RecordBlank && !followed && len(suspects) == 0 && r.endsAtHole(pos) {
			return end, nil
		}
		switch v {
		case format.RecordValid:
			if err := errors.Join(confirmSuspects(), r.checkSequence(&sc.View)); err != nil {
				return 0, err
			}
			pos += message.PhyOffset(sc.View.Size)
			end = pos
			continue
		case format.RecordBlank:
			pos = r.segments.At(pos).End
			if len(suspects) == 0 { // suspects before the mark may still be the torn tail
				end = pos
			}
			continue
		case format.RecordCorrupt:
			v := &sc.View
			suspects = append(suspects, suspect{
				CorruptRange: format.CorruptRange{Phy: pos, Bytes: int64(v.Size), Reason: sc.Reason}, isRecord: true,
				topic: string(v.Topic), queueID: v.QueueID, offset: v.QueueOffset, sysFlag: v.SysFlag, storeTime: v.StoreTimestamp,
			})
			r.checked.Add(1)
			pos += message.PhyOffset(sc.View.Size)
			continue
		}
		reason := sc.Reason
		next, err := r.resync(pos, limit)
		if err != nil {
			return 0, err
		}
		// No valid record can be found after pos, so this and the suspects are the torn tail.
		if next < 0 && !followed {
			return end, nil
		}
		if next < 0 {
			next = limit
		}
		suspects = append(suspects, suspect{CorruptRange: format.CorruptRange{Phy: pos, Bytes: int64(next - pos), Reason: reason}})
		pos = next
	}
	if followed {
		return limit, confirmSuspects()
	}
	return end, nil
}

// acceptRecord handles a record that passed all checks. Its unit is verified unless it will be
// truncated and redispatched anyway.
func (r *recovery) acceptRecord(q *consumequeue.Queue, v *message.View) error {
	if !r.trackOffset(q, v) || r.mode == powerLoss {
		return nil
	}
	return r.verifyUnit(q, v)
}

// queueOf returns the queue in v's header, or nil if v belongs in no queue.
func (r *recovery) queueOf(v *message.View) *consumequeue.Queue {
	if !format.EntersQueue(v.SysFlag) {
		return nil
	}
	q := r.queues.Lookup(v.Topic, v.QueueID)
	if q == nil {
		// Do not create a queue for a record of a deleted topic. The empty queue would stay in
		// memory, because nothing deletes that topic again.
		if v.PhyOffset < r.dir.Tombstones.StartOffset(string(v.Topic)) {
			return nil
		}
		q = r.queues.Queue(string(v.Topic), v.QueueID)
	}
	if v.PhyOffset < q.StartOffset() {
		// The record belongs to a deleted topic of the same name.
		return nil
	}
	return q
}

// trackTime notes the store time of each valid record of a walk.
func (r *recovery) trackTime(v *message.View) {
	if r.walkTime-v.StoreTimestamp > format.ClockStepMin {
		r.steps = r.steps.With(format.ClockStep{Phy: v.PhyOffset, Before: r.walkTime})
	}
	r.walkTime = v.StoreTimestamp
	r.highestTime = max(r.highestTime, v.StoreTimestamp)
	// Keep the time of the record that is furthest in the log, and not of the record visited last:
	// walkBackForHoles visits older records after the newest.
	if v.PhyOffset >= r.lastPhy {
		r.lastPhy = v.PhyOffset
		r.lastStoreTime = v.StoreTimestamp
	}
}

// trackOffset raises the next offset of q, which is queueOf(v), past v. It reports whether v
// belongs in a queue.
func (r *recovery) trackOffset(q *consumequeue.Queue, v *message.View) bool {
	r.highestTime = max(r.highestTime, v.StoreTimestamp)
	if q == nil || v.QueueOffset < 0 || v.PhyOffset < q.StartOffset() {
		return false
	}
	if v.QueueOffset >= q.Max() {
		// An I/O error is ignored here, because later reads of the same data will meet it again.
		if earlier, err := r.isSuperseded(q, v); earlier && err == nil {
			return false
		}
	}
	next := q.Next()
	seen, known := r.seen.lookup(q)
	// No CRC covers the record's header. A queue offset that is far ahead is probably corrupt, and
	// must not advance the queue.
	if v.QueueOffset-next > consumequeue.PreBlankUnitsMax && (known || next > 0) {
		r.logger.Warn("ignoring record with implausible queue offset",
			"position", int64(v.PhyOffset), "topic", q.Topic(), "queue", int32(q.ID()),
			"offset", int64(v.QueueOffset), "expected", int64(next))
		return false
	}
	if first := format.FirstOffset(v); !known || first < seen.first {
		seen.first = first
	}
	seen.next = max(seen.next, v.QueueOffset+1)
	r.seen.set(q, seen)
	q.RaiseNext(v.QueueOffset + 1)
	return true
}

// walkBackForHoles extends the scan backwards, file by file, while a queue ends before its first
// scanned record. That happens when units before the checkpoint are lost, for example with a
// deleted queue directory.
func (r *recovery) walkBackForHoles(sc *format.Scanner, from message.PhyOffset) error {
	first, checkpoint := r.segments[0].Start, from
	for from > first && r.anyHole() {
		f := r.segments.At(from - 1)
		r.logger.Warn("ConsumeQueue entries are missing before the checkpoint; scanning further back", "from", int64(f.Start))
		if _, err := r.walk(sc, f.Start, from, true); err != nil {
			return err
		}
		from = f.Start
		r.beginAt(from)
	}
	if from == checkpoint {
		return nil
	}
	// Dispatch will write the units from this offset on again, so lower the checkpoint to it.
	// Otherwise a start after kill -9 would assume that those units are durable.
	return r.dir.Checkpoint.LowerTo(from)
}

func (r *recovery) beginAt(from message.PhyOffset) {
	r.report.From = from
	r.report.RedispatchFrom = from
	r.from.Store(int64(from))
}

func (r *recovery) anyHole() bool {
	for q, seen := range r.seen.all {
		if seen.first > q.Max() {
			return true
		}
	}
	return false
}
