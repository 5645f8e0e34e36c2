package recovery

import (
	"cmp"
	"path/filepath"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
)

// suspect is a damaged part of the log with nothing good behind it so far.
type suspect struct {
	format.CorruptRange
	isRecord      bool // lengths, magic and position are right: it has a place in its queue
	apacheIgnores bool // by the original
	topic         string
	queueID       message.QueueID
	offset        message.QueueOffset
	sysFlag       int32
	storeTime     message.Millis
}

// confirmCorrupt keeps what turned out to be damage in the middle of the log. A damaged record is never shown: its queue offset
// is kept by a pre-blank unit, which AppendUnits writes for it, or which takes the place of its unit here.
func (r *recovery) confirmCorrupt(d *suspect) error {
	r.report.DamagedCount++
	if len(r.report.Damaged) < corruptRangesMax {
		r.report.Damaged = append(r.report.Damaged, d.CorruptRange)
	}
	if r.corruptFound++; r.corruptFound <= corruptLogLinesMax {
		r.logCorrupt(d)
	}
	if !d.isRecord {
		return r.hideRange(d.CorruptRange)
	}
	r.queues.MarkCorrupt(d.Phy)
	r.revertTombstone(d.Phy)
	v := &message.View{Topic: []byte(d.topic), QueueID: d.queueID, QueueOffset: d.offset, SysFlag: d.sysFlag, StoreTimestamp: d.storeTime, PhyOffset: d.Phy}
	if err := r.advancePastCorrupt(v); err != nil {
		return err
	}
	q := r.trackOffset(v)
	if q == nil {
		return nil
	}
	if d.offset >= q.Max() {
		r.firstUndispatched = min(r.firstUndispatched, d.Phy)
	}
	r.windows.invalidate(q)
	return r.hideUnit(q, d.offset, d.Phy)
}

// logCorrupt is the line of the log about damage: what dump --verify says of it.
func (r *recovery) logCorrupt(d *suspect) {
	line := []any{"position", int64(d.Phy), "bytes", d.Bytes, "reason", d.Reason}
	if f := r.segments.At(d.Phy); f != nil {
		line = append(line, "file", filepath.Base(f.Path), "at", int64(d.Phy-f.Start))
	}
	if d.isRecord {
		line = append(line, "topic", d.topic, "queue", int32(d.queueID), "offset", int64(d.offset))
	}
	if text := r.apacheOutcome(d); text != "" {
		line = append(line, "original", text)
	}
	r.logger.Warn("damaged part of the log stepped over", line...)
}

// hideUnit puts a pre-blank unit in the place of the one that names a damaged record.
func (r *recovery) hideUnit(q *consumequeue.Queue, offset message.QueueOffset, phy message.PhyOffset) error {
	if offset < q.Min() || offset >= q.Max() {
		return nil
	}
	var one [1]format.Unit
	if n, err := q.ReadRaw(one[:], offset, q.Max()); err != nil || n == 0 || one[0].Phy != phy || one[0].IsPreBlank() {
		return err
	}
	return r.replaceUnit(q, offset, format.Unit{Size: format.PreBlankSize})
}

// hideRange puts pre-blank units in the place of those that name something in a damaged part of the log, and keeps their offsets
// from being given out again.
func (r *recovery) hideRange(d format.CorruptRange) error {
	end := d.Phy + message.PhyOffset(d.Bytes)
	var failed error
	r.queues.Each(func(q *consumequeue.Queue) bool {
		var offset message.QueueOffset
		for offset, failed = q.Search(q.Min(), q.Max(), d.Phy); failed == nil && offset < q.Max(); offset++ {
			var u format.Unit
			if u, failed = r.windows.at(q, offset); failed != nil || (!u.IsPreBlank() && u.Phy >= end) {
				break
			}
			if !u.IsPreBlank() {
				failed = r.hideUnit(q, offset, u.Phy)
				r.reserveOffset(q, offset)
			}
		}
		r.windows.invalidate(q)
		return failed == nil
	})
	return failed
}

// reserveOffset notes that a queue offset was given out, though no record shows it.
func (r *recovery) reserveOffset(q *consumequeue.Queue, offset message.QueueOffset) {
	seen, known := r.seen[q]
	if !known {
		seen.first = offset
	}
	seen.first, seen.next = min(seen.first, offset), max(seen.next, offset+1)
	r.seen[q] = seen
	q.RaiseNext(offset + 1)
}

// inCorruptRange tells whether a position lies in a part of the log that was stepped over.
func (r *recovery) inCorruptRange(phy message.PhyOffset) bool {
	i, found := slices.BinarySearchFunc(r.report.Damaged, phy, func(d format.CorruptRange, phy message.PhyOffset) int { return cmp.Compare(d.Phy, phy) })
	if found {
		return true
	}
	return i > 0 && phy < r.report.Damaged[i-1].Phy+message.PhyOffset(r.report.Damaged[i-1].Bytes)
}

// carryOverCorrupt takes over what an earlier start found in the part of the log that this one does not look at.
func (r *recovery) carryOverCorrupt(st *datadir.State) {
	r.report.DamagedCount += st.CorruptCount - int64(len(st.Corrupt))
	for _, d := range st.Corrupt {
		if d.Phy < r.report.From && d.Phy >= r.log.MinPhy() && len(r.report.Damaged) < corruptRangesMax {
			r.report.DamagedCount++
			r.report.Damaged = append(r.report.Damaged, d)
			r.queues.MarkCorrupt(d.Phy)
		}
	}
}

// saveCorruptRanges writes down what was stepped over before anything is cut that led there: if the machine goes down in the middle of
// this, the next start knows. The rest of the file stays as it is; without one that speaks for this directory, the new one speaks for
// no run at all.
func (r *recovery) saveCorruptRanges() {
	if slices.Equal(r.report.Damaged, r.knownCorrupt) && !r.lay.TombstonesLost {
		return
	}
	st := &datadir.State{Running: true}
	if r.saved != nil {
		copied := *r.saved
		copied.Queues = r.withNextOffsets(copied.Queues)
		st = &copied
	}
	st.CorruptCount, st.Corrupt = r.report.DamagedCount, r.report.Damaged
	path := filepath.Join(r.set.Root, datadir.StateName)
	if err := datadir.WriteState(r.fsys, r.set.Root, st); err != nil {
		r.logger.Warn("the state file cannot be written; should this start not come to its end, the next one may find less", "file", path, "error", err)
	}
}

// withNextOffsets returns what the state file says of queues with the next offsets that the walk has found: once their units are cut nobody knows those
// of damaged heads, see restoreNextOffsets.
func (r *recovery) withNextOffsets(saved []datadir.QueueState) []datadir.QueueState {
	all := slices.Clone(saved)
	there := make(map[*consumequeue.Queue]bool, len(all))
	for i := range all {
		if q := r.queues.Lookup([]byte(all[i].Topic), all[i].ID); q != nil {
			all[i].Next = max(all[i].Next, q.Next())
			there[q] = true
		}
	}
	r.queues.Each(func(q *consumequeue.Queue) bool {
		if !there[q] {
			all = append(all, datadir.QueueState{Topic: q.Topic(), ID: q.ID(), FirstFile: -1, Next: q.Next()})
		}
		return true
	})
	return all
}

// restoreNextOffsets keeps queue offsets of damaged records from being given out again: the entries that named them were cut with the
// untrusted ones, and what was dispatched anew does not bring them back. After a power cut the file may know offsets of records that are lost:
// not to use these either costs blank entries, so only a damaged head is worth it.
func (r *recovery) restoreNextOffsets() {
	inHeader := func(d format.CorruptRange) bool { return d.Kind.InHeader() }
	if r.saved == nil || !(r.mode == processCrash && len(r.knownCorrupt) > 0) && !slices.ContainsFunc(r.knownCorrupt, inHeader) {
		return
	}
	for i := range r.saved.Queues {
		saved := &r.saved.Queues[i]
		if tombstone, deleted := r.lay.Tombstones[saved.Topic]; deleted && tombstone.At >= r.saved.End {
			continue // since the state file was written
		}
		if q := r.queues.Lookup([]byte(saved.Topic), saved.ID); q != nil {
			q.RaiseNext(saved.Next)
		}
	}
}
