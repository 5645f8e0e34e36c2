package recovery

import (
	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// unitWindows keeps a few units of each queue in memory, for looks in the order of the log: within a queue that is the order of
// its units, so most looks find what an earlier read brought.
type unitWindows struct {
	byQueue map[*consumequeue.Queue]*unitWindow
}

type unitWindow struct {
	from  message.QueueOffset
	count int
	units [unitWindowUnits]format.Unit
}

// at returns the unit at an offset below the queue's maximum, with the tags code of its ext unit if that can be read.
func (w *unitWindows) at(q *consumequeue.Queue, offset message.QueueOffset) (format.Unit, error) {
	win := w.byQueue[q]
	if win == nil {
		if w.byQueue == nil || len(w.byQueue) >= unitWindowsMax {
			w.byQueue = map[*consumequeue.Queue]*unitWindow{}
		}
		win = &unitWindow{}
		w.byQueue[q] = win
	}
	if offset < win.from || offset >= win.from+message.QueueOffset(win.count) {
		n, err := q.ReadRaw(win.units[:], offset, q.Max())
		q.ResolveTags(win.units[:n])
		win.from, win.count = offset, n
		if err != nil || n == 0 {
			return format.Unit{}, err
		}
	}
	return win.units[offset-win.from], nil
}

// invalidate is for queues whose units change.
func (w *unitWindows) invalidate(q *consumequeue.Queue) { delete(w.byQueue, q) }

// verifyUnit compares a good record with its unit. A record without a unit is dispatched anew, and everything behind it is looked
// at by dispatch. A unit that is none, or names no record of its queue, ends the queue there; one that names another record of its
// queue stays: the original has shifted it, and it serves it so.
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
	// Only a unit in two sectors, or the last one, of which a write may have brought a part, can be right but for its tags code.
	whole := !spansSectors(v.QueueOffset, r.set.QueueFileBytes) && v.QueueOffset+1 < q.Max()
	if u.Phy == v.PhyOffset && u.Size == v.Size && v.IsFiller() {
		if u.Tags == message.TagsCodeFiller {
			return nil
		}
		// The unit of the damaged record, or what the original made: readers would not step over it.
		return r.replaceUnit(q, v.QueueOffset, format.Unit{Phy: u.Phy, Size: u.Size, Tags: message.TagsCodeFiller})
	}
	if u.Phy == v.PhyOffset && u.Size == v.Size && (whole && !r.queues.HasExt() && q.Topic() != message.ScheduleTopic || tagsMatch(q, u, v)) {
		return nil
	}
	if u.Valid() && !u.IsPreBlank() && u.Phy != v.PhyOffset {
		owned, err := pointsToOwnRecord(r.probe, q, u)
		if owned || err != nil {
			if owned && u.Phy > v.PhyOffset && r.probe.View.QueueOffset == v.QueueOffset {
				r.inferTombstone(q, v)
			}
			return err
		}
	}
	if earlier, err := r.isSuperseded(q, v); earlier || err != nil {
		return err
	}
	r.logger.Warn("a queue entry does not name its record; the queue is filled again from there", "topic", q.Topic(), "queue", int32(q.ID()),
		"offset", int64(v.QueueOffset), "position", int64(v.PhyOffset))
	r.firstUndispatched = min(r.firstUndispatched, v.PhyOffset)
	r.report.UnitsCut += int64(q.Max() - v.QueueOffset)
	r.shortenQueue(q, v.QueueOffset)
	return nil
}

// orphanRun is the newest record of a queue that was met although the file of its unit is gone, and the first one of its run.
type orphanRun struct {
	offset message.QueueOffset
	first  message.PhyOffset
}

// verifyBeforeFirstFile is verify for a record that belongs into a file in front of the queue's oldest. Retention deletes the log first, so
// somebody took the file away: the queue is made again from the log. One record alone may have a damaged offset; two in a
// row, or one that joins the queue, have not.
func (r *recovery) verifyBeforeFirstFile(q *consumequeue.Queue, v *message.View) error {
	before, known := r.orphans[q]
	if !known || before.offset+1 != v.QueueOffset {
		before.first = v.PhyOffset
	}
	joins := v.QueueOffset+1 == q.FirstStored()
	if (known && before.offset+1 == v.QueueOffset) || joins {
		r.logger.Warn("the oldest files of a queue are missing; it is filled again", "topic", q.Topic(), "queue", int32(q.ID()), "offset", int64(v.QueueOffset))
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

// truncateDangling takes away what a queue holds beyond its records in the log: units that name nothing of it. All of the log was
// looked at.
func (r *recovery) truncateDangling(q *consumequeue.Queue) error {
	offset := r.seen[q].next
	if _, known := r.seen[q]; !known {
		var err error
		if offset, err = q.Search(q.Min(), q.Max(), r.log.MinPhy()); err != nil {
			return err
		}
	}
	probe := &format.Scanner{FS: r.fsys, Locate: r.segments.At, CheckCRC: r.probe.CheckCRC, BlockBytes: probeBlockBytes}
	defer probe.Close()
	var one [1]format.Unit
	for ; offset < q.Max(); offset++ {
		if _, err := q.ReadRaw(one[:], offset, q.Max()); err != nil {
			return err
		}
		if one[0].IsPreBlank() {
			continue
		}
		if owned, err := pointsToOwnRecord(probe, q, one[0]); err != nil {
			return err
		} else if !owned {
			r.logger.Warn("a queue has entries that name none of its records; they are cut", "topic", q.Topic(), "queue", int32(q.ID()),
				"offset", int64(offset), "entries", int64(q.Max()-offset))
			return r.truncateQueue(q, offset)
		}
	}
	return nil
}

// spansSectors tells whether the unit at an offset lies in two sectors, of which one may be older than the other.
func spansSectors(offset message.QueueOffset, fileBytes int64) bool {
	return int64(offset)*format.UnitBytes%fileBytes%sectorBytes+format.UnitBytes > sectorBytes
}

// tagsMatch reports whether u has the right tags code for v. A delayed message needs a delivery time: a tag hash there would release it
// at once. An unresolved ext address never matches, so the queue is rebuilt from that unit.
func tagsMatch(q *consumequeue.Queue, u format.Unit, v *message.View) bool {
	if format.IsDelayed(v) {
		return u.Tags != v.TagsCode() && message.Millis(u.Tags) >= v.StoreTimestamp
	}
	return u.Tags == v.TagsCode() || q.Topic() == message.ScheduleTopic && !u.Tags.IsExtAddress()
}

// pointsToOwnRecord tells whether a unit names a good record of its queue.
func pointsToOwnRecord(probe *format.Scanner, q *consumequeue.Queue, u format.Unit) (bool, error) {
	v, err := probe.Read(u.Phy)
	if err != nil || v != format.RecordValid {
		return false, err
	}
	return probe.View.QueueID == q.ID() && probe.View.Size == u.Size && string(probe.View.Topic) == q.Topic(), nil
}
