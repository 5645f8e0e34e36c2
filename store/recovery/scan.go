package recovery

import (
	"errors"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// scanLog chooses where to begin, walks to the end of the log and returns it.
func (r *recovery) scanLog() (message.PhyOffset, error) {
	if len(r.segments) == 0 {
		return 0, nil
	}
	sc := &format.Scanner{FS: r.fsys, Locate: r.segments.At, CheckCRC: r.set.CheckCRC}
	defer sc.Close()
	from, err := r.scanFrom()
	if err != nil {
		return 0, err
	}
	r.beginAt(from)
	r.firstUndispatched = r.segments.Last().End
	r.seen = map[*consumequeue.Queue]seenOffsets{}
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
	case processCrash:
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
		r.logger.Info("the directory is not as peregrine left it: all records are looked at, once", "why", r.fullScanReason,
			"from", int64(first), "end", int64(r.segments.Last().End))
	}
	if !r.lay.Crashed {
		return first, nil
	}
	from, err := r.checkpointSegment()
	if err != nil {
		return 0, err
	}
	if r.mode == processCrash && r.lay.Checkpoint.LogicsPhysicalOffset > from {
		// Every record before that one has its unit. The start of a file is only for those who cannot be sure of the rest.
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

// checkpointSegment returns where the scan after a crash begins: the newest file whose first record lies at or before the record
// up to which the queues are known to be durable (CommitLog.isMmapFileMatchedRecover, 5.5.0), by its store time when the
// checkpoint is older than that field. The original gives up after ten files and leaves holes; here it is the first file then.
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
		if cp.LogicsPhysicalOffset > 0 {
			if f.Start <= cp.LogicsPhysicalOffset {
				return f.Start, nil
			}
		} else if sc.View.StoreTimestamp < cp.LogicsMsgTimestamp { // a record of the same millisecond may lie behind it
			return f.Start, nil
		}
	}
	return r.segments[0].Start, nil
}

// walk checks records from from on and returns the end of the last good one, at most limit. Damaged records with good ones
// behind them are stepped over: by their own length when the header is sound, else to where somebody names the next. followed says that
// the log goes on at limit.
func (r *recovery) walk(sc *format.Scanner, from, limit message.PhyOffset, followed bool) (message.PhyOffset, error) {
	r.sequences, r.walkFrom = map[*consumequeue.Queue]*sequence{}, from
	end, err := r.walkRecords(sc, from, limit, followed)
	if err != nil {
		return 0, err
	}
	return end, r.finishSequences()
}

func (r *recovery) walkRecords(sc *format.Scanner, from, limit message.PhyOffset, followed bool) (message.PhyOffset, error) {
	end, pos := from, from
	var suspects []suspect // damage since end; kept if a good record follows, else it is the torn end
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
			if len(suspects) == 0 {
				end = pos
			}
			continue
		case format.RecordCorrupt:
			v := &sc.View
			suspects = append(suspects, suspect{
				CorruptRange: format.CorruptRange{Phy: pos, Bytes: int64(v.Size), Reason: sc.Reason}, isRecord: true, apacheIgnores: sc.ApacheIgnores,
				topic: string(v.Topic), queueID: v.QueueID, offset: v.QueueOffset, sysFlag: v.SysFlag, storeTime: v.StoreTimestamp,
			})
			r.checked.Add(1)
			pos += message.PhyOffset(sc.View.Size)
			continue
		}
		reason, apacheIgnores := sc.Reason, sc.ApacheIgnores
		next, err := r.resync(pos, limit)
		if err != nil {
			return 0, err
		}
		if next < 0 && !followed {
			return end, nil
		}
		if next < 0 {
			next = limit
		}
		suspects = append(suspects, suspect{CorruptRange: format.CorruptRange{Phy: pos, Bytes: int64(next - pos), Reason: reason}, apacheIgnores: apacheIgnores})
		pos = next
	}
	if followed {
		return limit, confirmSuspects()
	}
	return end, nil
}

// acceptRecord takes what a good record tells about its queue: the next offset to give out is at least one more than its own.
func (r *recovery) acceptRecord(v *message.View) error {
	q := r.trackOffset(v)
	if q == nil || (r.mode != fullScan && r.mode != processCrash) {
		return nil
	}
	return r.verifyUnit(q, v)
}

// queueOf returns the queue that a record says it is in, nil when it is in none.
func (r *recovery) queueOf(v *message.View) *consumequeue.Queue {
	if !format.EntersQueue(v.SysFlag) {
		return nil
	}
	q := r.queues.Lookup(v.Topic, v.QueueID)
	if q == nil {
		q = r.queues.Queue(string(v.Topic), v.QueueID)
	}
	if v.PhyOffset < q.StartOffset() {
		return nil // the topic was deleted since
	}
	return q
}

// trackOffset is acceptRecord without a look at the unit. It returns the queue, nil when the record is in none.
func (r *recovery) trackOffset(v *message.View) *consumequeue.Queue {
	r.lastStoreTime = max(r.lastStoreTime, v.StoreTimestamp)
	if v.QueueOffset < 0 {
		return nil
	}
	q := r.queueOf(v)
	if q == nil {
		return nil
	}
	if v.QueueOffset >= q.Max() {
		if earlier, err := r.isSuperseded(q, v); earlier && err == nil { // verify meets the error again
			return nil
		}
	}
	next := q.Next()
	seen, known := r.seen[q]
	// The header is not covered by the CRC: an offset far off must not take the queue with it.
	if v.QueueOffset-next > consumequeue.PreBlankUnitsMax && (known || next > 0) {
		r.logger.Warn("queue offset of a record jumps; ignored", "position", int64(v.PhyOffset), "topic", q.Topic(), "queue", int32(q.ID()),
			"offset", int64(v.QueueOffset), "expected", int64(next))
		return nil
	}
	if !known || v.QueueOffset < seen.first {
		seen.first = v.QueueOffset
	}
	seen.next = max(seen.next, v.QueueOffset+1)
	r.seen[q] = seen
	q.RaiseNext(v.QueueOffset + 1)
	return q
}

// walkBackForHoles looks at older files as long as a queue lacks units in front of the first one that the scan met: then the
// checkpoint promised more than the queue holds (its folder was deleted, say).
func (r *recovery) walkBackForHoles(sc *format.Scanner, from message.PhyOffset) error {
	first, checkpoint := r.segments[0].Start, from
	for from > first && r.anyHole() {
		f := r.segments.At(from - 1)
		r.logger.Warn("a queue lacks entries before the checkpoint; looking further back", "from", int64(f.Start))
		if _, err := r.walk(sc, f.Start, from, true); err != nil {
			return err
		}
		from = f.Start
		r.beginAt(from)
	}
	if from == checkpoint {
		return nil
	}
	// Entries from here on are made anew. Were the process killed before they are durable, the next start would take them for
	// durable because they are there.
	return r.dir.Checkpoint.LowerTo(from)
}

func (r *recovery) beginAt(from message.PhyOffset) {
	r.report.From, r.report.RedispatchFrom = from, from
	r.from.Store(int64(from))
}

func (r *recovery) anyHole() bool {
	for q, seen := range r.seen {
		if seen.first > q.Max() {
			return true
		}
	}
	return false
}
