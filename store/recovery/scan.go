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
	sc := &format.LogScanner{FS: r.fsys, Locate: r.segments.At, CheckCRC: r.set.CheckCRC}
	defer sc.Close()
	from, err := r.scanFrom()
	if err != nil {
		return 0, err
	}
	r.beginAt(from)
	r.missing = r.segments.Last().End
	r.seen = map[*consumequeue.Queue]seenOffsets{}
	end, err := r.walk(sc, from, r.segments.Last().End, false)
	if err != nil {
		return 0, err
	}
	if r.trust != trustNothing {
		if err := r.walkBackForHoles(sc, from); err != nil {
			return 0, err
		}
	}
	if !r.lay.Crashed {
		r.durableTo = end
	}
	switch r.trust {
	case trustCache:
		r.report.RedispatchFrom = r.missing
	case trustNothing:
		r.report.RedispatchFrom = min(r.missing, r.durableTo)
	}
	r.report.RedispatchFrom = min(r.report.RedispatchFrom, end)
	r.report.From = min(r.report.From, end)
	r.report.Checked = r.checked.Load()
	return end, nil
}

// scanFrom returns where the scan begins, and sets durableTo after a crash.
func (r *recovery) scanFrom() (message.PhyOffset, error) {
	first := r.segments[0].Start
	if r.trust == trustNothing && (len(r.lay.Queues) > 0 || len(r.segments) > 1) {
		r.logger.Info("the directory is not as peregrine left it: all records are looked at, once", "why", r.whyScan,
			"from", int64(first), "end", int64(r.segments.Last().End))
	}
	if !r.lay.Crashed {
		return first, nil
	}
	from, err := r.crashStart()
	if err != nil {
		return 0, err
	}
	if r.trust == trustCache && r.lay.Checkpoint.LogicsPhysicalOffset > from {
		// Every record before that one has its unit. The start of a file is only for those who cannot be sure of the rest.
		v, err := r.probe.Look(r.lay.Checkpoint.LogicsPhysicalOffset)
		if err != nil {
			return 0, err
		}
		if v == format.RecordGood {
			from = r.lay.Checkpoint.LogicsPhysicalOffset
		}
	}
	r.durableTo = from
	if r.trust == trustNothing {
		return first, nil
	}
	return from, nil
}

// crashStart returns where the scan after a crash begins: the newest file whose first record lies at or before the record
// up to which the queues are known to be durable (CommitLog.isMmapFileMatchedRecover, 5.5.0), by its store time when the
// checkpoint is older than that field. The original gives up after ten files and leaves holes; here it is the first file then.
func (r *recovery) crashStart() (message.PhyOffset, error) {
	sc, cp := r.probe, r.lay.Checkpoint
	for i := len(r.segments) - 1; i > 0; i-- {
		f := r.segments[i]
		v, err := sc.Look(f.Start)
		if err != nil {
			return 0, err
		}
		if v != format.RecordGood {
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
func (r *recovery) walk(sc *format.LogScanner, from, limit message.PhyOffset, followed bool) (message.PhyOffset, error) {
	r.order, r.walkFrom = map[*consumequeue.Queue]*queueOrder{}, from
	end, err := r.walkRecords(sc, from, limit, followed)
	if err != nil {
		return 0, err
	}
	return end, r.settleOdds()
}

func (r *recovery) walkRecords(sc *format.LogScanner, from, limit message.PhyOffset, followed bool) (message.PhyOffset, error) {
	end, pos := from, from
	var suspects []suspect // damage since end; kept if a good record follows, else it is the torn end
	good := func() error {
		for i := range suspects {
			if err := r.noteDamaged(&suspects[i]); err != nil {
				return err
			}
		}
		suspects = suspects[:0]
		return nil
	}
	for pos < limit {
		r.at.Store(int64(pos))
		v, err := sc.Look(pos)
		if err != nil {
			return 0, err
		}
		switch v {
		case format.RecordGood:
			if err := errors.Join(good(), r.noteRecord(&sc.View)); err != nil {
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
		case format.RecordDamaged:
			v := &sc.View
			suspects = append(suspects, suspect{
				DamagedRange: format.DamagedRange{Phy: pos, Bytes: int64(v.Size), Reason: sc.Reason}, isRecord: true, unseen: sc.Unseen,
				topic: string(v.Topic), queueID: v.QueueID, offset: v.QueueOffset, sysFlag: v.SysFlag, storeTime: v.StoreTimestamp,
			})
			r.checked.Add(1)
			pos += message.PhyOffset(sc.View.Size)
			continue
		}
		reason, unseen := sc.Reason, sc.Unseen
		next, err := r.nextGood(pos, limit)
		if err != nil {
			return 0, err
		}
		if next < 0 && !followed {
			return end, nil
		}
		if next < 0 {
			next = limit
		}
		suspects = append(suspects, suspect{DamagedRange: format.DamagedRange{Phy: pos, Bytes: int64(next - pos), Reason: reason}, unseen: unseen})
		pos = next
	}
	if followed {
		return limit, good()
	}
	return end, nil
}

// takeRecord takes what a good record tells about its queue: the next offset to give out is at least one more than its own.
func (r *recovery) takeRecord(v *message.View) error {
	q := r.noteQueue(v)
	if q == nil || (r.trust != trustNothing && r.trust != trustCache) {
		return nil
	}
	return r.verify(q, v)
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

// noteQueue is takeRecord without a look at the unit. It returns the queue, nil when the record is in none.
func (r *recovery) noteQueue(v *message.View) *consumequeue.Queue {
	r.last = max(r.last, v.StoreTimestamp)
	if v.QueueOffset < 0 {
		return nil
	}
	q := r.queueOf(v)
	if q == nil {
		return nil
	}
	if v.QueueOffset >= q.Max() {
		if earlier, err := r.ofEarlierLife(q, v); earlier && err == nil { // verify meets the error again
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
func (r *recovery) walkBackForHoles(sc *format.LogScanner, from message.PhyOffset) error {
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
