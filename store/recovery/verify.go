package recovery

import (
	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// unitWindows caches a few consecutive units per queue. The scan visits each queue's units in
// order, so most lookups hit.
type unitWindows struct {
	byQueue queueMap[*unitWindow]
	count   int
}

type unitWindow struct {
	from  message.QueueOffset
	count int
	units [unitWindowUnits]format.Unit
}

// at returns the unit at offset, which must be below Max, with its ext address resolved if
// possible.
func (w *unitWindows) at(q *consumequeue.Queue, offset message.QueueOffset) (format.Unit, error) {
	win := w.byQueue.get(q)
	if win == nil {
		w.count++
		if w.count > unitWindowsMax {
			clear(w.byQueue.entries)
			w.count = 1
		}
		win = &unitWindow{}
		w.byQueue.set(q, win)
	}
	if offset < win.from || offset >= win.from+message.QueueOffset(win.count) {
		n, err := q.ReadRaw(win.units[:], offset, q.Max())
		q.ResolveTags(win.units[:n])
		win.from = offset
		win.count = n
		if err != nil || n == 0 {
			return format.Unit{}, err
		}
	}
	return win.units[offset-win.from], nil
}

// invalidate must be called when the units of q change.
func (w *unitWindows) invalidate(q *consumequeue.Queue) {
	if win := w.byQueue.get(q); win != nil {
		win.count = 0
	}
}

// verifyUnit compares a valid record with its unit. If the unit is missing, dispatch will resume at
// this record. If it is wrong, the queue is rebuilt from there. A unit that points to another
// record of the same queue is kept: Apache shifted it and has served it that way.
func (r *recovery) verifyUnit(q *consumequeue.Queue, v *message.View) error {
	if v.QueueOffset >= q.Max() {
		r.firstUndispatched = min(r.firstUndispatched, v.PhyOffset)
		return nil
	}
	if v.QueueOffset < q.FirstStored() {
		return r.verifyBeforeFirstFile(q, v)
	}
	u, err := r.windows.at(q, v.QueueOffset)
	if err != nil {
		return err
	}
	// If a unit has the right position and size, a torn write can have damaged its tags code only
	// if the unit spans two sectors or is the queue's last. For other units the tags code is
	// trusted, which saves computing it.
	whole := !spansSectors(v.QueueOffset, r.set.QueueFileBytes) && v.QueueOffset+1 < q.Max()
	pointsToRecord := u.Phy == v.PhyOffset && u.Size == v.Size
	if pointsToRecord && (v.IsFiller() || v.IsBatch()) {
		if u.Tags == v.TagsCode() {
			return nil
		}
		// Fillers and batch records have special tags codes. The unit lacks that code because it
		// was written before the repair put the filler there, or by Apache RocketMQ, which does not
		// know these codes.
		return r.replaceUnit(q, v.QueueOffset, format.Unit{Phy: u.Phy, Size: u.Size, Tags: v.TagsCode()})
	}
	if pointsToRecord {
		trustsTags := whole && !r.queues.HasExt() && q.Topic() != message.ScheduleTopic
		if trustsTags || tagsMatch(q, u, v) {
			return nil
		}
	}
	// A record that is newer than the queue's last record claims an offset a second time. It lacks
	// its unit, and dispatch will make room for it by renumbering the queue.
	if last, ok := q.LastUnit(); ok && last.Phy < v.PhyOffset {
		if isIntact, err := r.isOnlyUnitOfOwnRecord(q, q.Max()-1, last); isIntact || err != nil {
			r.firstUndispatched = min(r.firstUndispatched, v.PhyOffset)
			return err
		}
	}
	if kept, err := r.keepsUnit(q, v, u); kept || err != nil {
		return err
	}
	if earlier, err := r.isSuperseded(q, v); earlier || err != nil {
		return err
	}
	r.logger.Warn("ConsumeQueue entry does not match its record; rebuilding the queue from there", "topic", q.Topic(), "queue",
		int32(q.ID()),
		"offset", int64(v.QueueOffset), "position", int64(v.PhyOffset))
	r.firstUndispatched = min(r.firstUndispatched, v.PhyOffset)
	keep := max(format.FirstOffset(v), q.FirstStored())
	r.report.TruncatedUnits += int64(q.Max() - keep)
	r.shortenQueue(q, keep)
	return nil
}

// keepsUnit reports whether u, which is in the place of v, belongs to another record of q. If that
// is a later one with the same offset, v is of an older generation.
func (r *recovery) keepsUnit(q *consumequeue.Queue, v *message.View, u format.Unit) (kept bool, err error) {
	offset := v.QueueOffset
	if u.IsInner() && offset+u.After() < q.Max() {
		// Only the last unit of a batch record has its size.
		offset += u.After()
		if u, err = r.windows.at(q, offset); err != nil {
			return false, err
		}
	}
	if !u.Valid() || u.IsPreBlank() || u.Phy == v.PhyOffset {
		return false, nil
	}
	kept, err = r.isOnlyUnitOfOwnRecord(q, offset, u)
	if !kept || err != nil {
		return false, err
	}
	other := &r.probe.View
	if offset > v.QueueOffset && format.FirstOffset(other) > v.QueueOffset {
		// The batch record begins after v's offset, so it does not displace v. A unit that was
		// imported from Apache's batch files also covers the offsets of lost records before its
		// own.
		return false, nil
	}
	if u.Phy > v.PhyOffset && other.QueueOffset == offset {
		return true, r.inferTombstone(q, v)
	}
	return true, nil
}

// isOnlyUnitOfOwnRecord reports whether u, the unit at offset, points to a record of q that has no
// other unit. Apache's shift moves a unit, while a flipped bit in a position can duplicate one. The
// record is left in r.probe.View.
func (r *recovery) isOnlyUnitOfOwnRecord(q *consumequeue.Queue, offset message.QueueOffset, u format.Unit) (bool, error) {
	owned, err := pointsToOwnRecord(r.probe, q, u)
	if !owned || err != nil {
		return false, err
	}
	claimed := r.probe.View.QueueOffset
	if claimed == offset {
		return true, nil
	}
	other, err := r.unitAt(q, claimed)
	return other.Phy != u.Phy || other.Size != u.Size, err
}

// orphanRun is a run of consecutive records whose queue file is missing: the queue offset of the
// latest and the log offset of the first.
type orphanRun struct {
	offset message.QueueOffset
	first  message.PhyOffset
}

// verifyBeforeFirstFile handles a record whose unit would precede the queue's oldest file.
// Retention deletes the log first, so the file was removed externally and the queue must be
// rebuilt. A single record could have a corrupt offset, so this takes two consecutive records or
// one adjacent to the oldest file.
func (r *recovery) verifyBeforeFirstFile(q *consumequeue.Queue, v *message.View) error {
	before, known := r.orphans[q]
	if !known || before.offset+1 != format.FirstOffset(v) {
		before.first = v.PhyOffset
	}
	joins := v.QueueOffset+1 == q.FirstStored()
	if (known && before.offset+1 == format.FirstOffset(v)) || joins {
		r.logger.Warn("queue files are missing; rebuilding the queue",
			"topic", q.Topic(), "queue", int32(q.ID()), "offset", int64(v.QueueOffset))
		r.firstUndispatched = min(r.firstUndispatched, before.first)
		delete(r.orphans, q)
		r.windows.invalidate(q)
		return r.resetQueue(q)
	}
	if r.orphans == nil {
		r.orphans = map[*consumequeue.Queue]orphanRun{}
	}
	r.orphans[q] = orphanRun{v.QueueOffset, before.first}
	return nil
}

// truncateDangling checks the units after the queue's last record and truncates at the first that
// points to none of its records. It requires a full scan.
func (r *recovery) truncateDangling(q *consumequeue.Queue) error {
	offset := r.seen.get(q).next
	if _, known := r.seen.lookup(q); !known {
		var err error
		if offset, err = q.Search(q.Min(), q.Max(), r.log.MinPhy()); err != nil {
			return err
		}
	}
	probe := r.newScanner(probeBlockBytes)
	defer probe.Close()
	var one [1]format.Unit
	for ; offset < q.Max(); offset++ {
		if _, err := q.ReadRaw(one[:], offset, q.Max()); err != nil {
			return err
		}
		// A pre-blank unit has no record by design: it keeps the offset of a lost record occupied.
		if one[0].IsPreBlank() {
			continue
		}
		if owned, err := pointsToOwnRecord(probe, q, one[0]); err != nil {
			return err
		} else if !owned {
			r.logger.Warn("truncating ConsumeQueue entries that point to no record of their queue", "topic", q.Topic(), "queue",
				int32(q.ID()),
				"offset", int64(offset), "units", int64(q.Max()-offset))
			return r.truncateQueue(q, offset)
		}
	}
	return nil
}

// spansSectors reports whether the unit at offset crosses a sector boundary and can therefore be
// torn.
func spansSectors(offset message.QueueOffset, fileBytes int64) bool {
	return int64(offset)*format.UnitBytes%fileBytes%sectorBytes+format.UnitBytes > sectorBytes
}

// tagsMatch reports whether u has the right tags code for v. A delayed message needs a delivery
// time: a tag hash there would release it at once. An unresolved ext address never matches, so the
// queue is rebuilt from that unit.
func tagsMatch(q *consumequeue.Queue, u format.Unit, v *message.View) bool {
	if format.IsDelayed(v) {
		return u.Tags != v.TagsCode() && message.Millis(u.Tags) >= v.StoreTimestamp
	}
	return u.Tags == v.TagsCode() || (q.Topic() == message.ScheduleTopic && !u.Tags.IsExtAddress())
}

// pointsToOwnRecord reports whether u points to a valid record of q, at any queue offset. The
// record is left in probe.View.
func pointsToOwnRecord(probe *format.Scanner, q *consumequeue.Queue, u format.Unit) (bool, error) {
	v, err := probe.Read(u.Phy)
	if err != nil || v != format.RecordValid || probe.At != u.Phy {
		return false, err
	}
	return probe.View.QueueID == q.ID() && probe.View.Size == u.Size && string(probe.View.Topic) == q.Topic(), nil
}
