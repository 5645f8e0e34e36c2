package recovery

import (
	"cmp"
	"fmt"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// No CRC covers the head of a record: one whose QUEUEOFFSET, QUEUEID or topic is damaged looks good by itself, and would be served with a
// wrong offset, or take the place of others when its queue is made again. In the log the records of a queue have one offset after the other, so
// a record that breaks the row is held back until the next one of its queue tells:
//
//	expected 7, it says x, the next says x+1    a gap, an earlier life of the topic, or offsets that the original gave out again: it is right
//	expected 7, it says x, the next says 8      it is number 7: its queue offset is damaged
//	expected 7, it says 9, the next says 7      it does not belong to this queue
//	anything else, or no next one               damaged if the unit of 7 names it, or an earlier start found so; else right
//
// Records that no row knows to be missing, in front of the first one of a queue and behind its last one, are known by the queue's units, and so is a
// sysFlag that takes a message out of its queue.
//
// What the original has shifted stays in the row: there the units are wrong, not the records. One that says less than what is expected,
// alone, can be what a run of the original appended that had lost its queue entries.

// sequence is how far the scan has come in a queue.
type sequence struct {
	next    message.QueueOffset // that the next record should have
	pending *message.View       // held back: it does not have it. Its slices are its own
}

// checkSequence takes what a good record tells about its queue: the next offset to give out is at least one more than its own.
func (r *recovery) checkSequence(v *message.View) error {
	r.checked.Add(1)
	r.lastStoreTime = max(r.lastStoreTime, v.StoreTimestamp)
	if !format.EntersQueue(v.SysFlag) {
		return r.checkUnqueued(v)
	}
	q := r.queueOf(v)
	if q == nil {
		return nil
	}
	o := r.sequences[q]
	if o == nil {
		if err := r.findMisroutedAtEdge(q, 0, v.QueueOffset); err != nil {
			return err
		}
		if known, misrouted, err := r.stillMisrouted(q, v); misrouted || err != nil {
			if err != nil {
				return err
			}
			return r.hideAndConfirm(q, v, &suspect{CorruptRange: known, apacheIgnores: true})
		}
		offset, err := r.firstOffset(q, v)
		if err != nil {
			return err
		}
		if offset != v.QueueOffset {
			r.sequences[q] = &sequence{next: offset, pending: copyHeader(q, v)}
			r.pendingCount++
			return r.resolvePending(q, r.sequences[q], -1)
		}
		r.sequences[q] = &sequence{next: v.QueueOffset + 1}
		return r.acceptRecord(v)
	}
	if o.pending != nil {
		if err := r.resolvePending(q, o, v.QueueOffset); err != nil {
			return err
		}
	}
	if v.QueueOffset != o.next {
		return r.deferRecord(q, o, v)
	}
	o.next++
	return r.acceptRecord(v)
}

// checkUnqueued is checkSequence for one that enters no queue, by its sysFlag. These have queue offset 0: one that stands where the row of a queue
// goes on has a damaged sysFlag.
func (r *recovery) checkUnqueued(v *message.View) error {
	q := r.queues.Lookup(v.Topic, v.QueueID)
	if q == nil || v.PhyOffset < q.StartOffset() {
		return nil
	}
	if _, known := r.knownCorruptHeader(v); known {
		return r.confirmCorrupt(corruptHeader(q, v.QueueOffset, v))
	}
	o := r.sequences[q]
	if o == nil {
		return nil
	}
	if o.pending != nil && o.pending.QueueOffset+1 == v.QueueOffset {
		if err := r.resolvePending(q, o, v.QueueOffset); err != nil {
			return err
		}
	}
	if v.QueueOffset != o.next || o.pending != nil {
		return nil
	}
	return r.confirmCorrupt(corruptHeader(q, o.next, v))
}

// advancePastCorrupt goes on in the row of a queue behind a damaged record, if its head fits in there.
func (r *recovery) advancePastCorrupt(v *message.View) error {
	q := r.queueOf(v)
	if q == nil || r.sequences[q] == nil {
		return nil
	}
	o := r.sequences[q]
	if o.pending != nil {
		if err := r.resolvePending(q, o, v.QueueOffset); err != nil {
			return err
		}
	}
	if v.QueueOffset == o.next {
		o.next++
	}
	return nil
}

// deferRecord keeps a record that breaks the row of its queue.
func (r *recovery) deferRecord(q *consumequeue.Queue, o *sequence, v *message.View) error {
	o.pending = copyHeader(q, v)
	if r.pendingCount++; r.pendingCount > pendingMax {
		return r.resolvePending(q, o, -1)
	}
	return nil
}

func copyHeader(q *consumequeue.Queue, v *message.View) *message.View {
	held := *v
	held.Body, held.Topic = nil, []byte(q.Topic())
	held.Properties = append([]byte(nil), v.Properties...)
	return &held
}

// firstOffset returns the queue offset of the first record that is met of a queue: what it says, but where a unit of the queue has it elsewhere, and
// the unit behind that one agrees with its own record. The original shifts all units of a run.
func (r *recovery) firstOffset(q *consumequeue.Queue, v *message.View) (message.QueueOffset, error) {
	u, err := r.unitAt(q, v.QueueOffset)
	if err != nil || u.Phy == v.PhyOffset || v.IsFiller() {
		return v.QueueOffset, err
	}
	at, err := q.Search(q.Min(), q.Max(), v.PhyOffset)
	if err != nil {
		return 0, err
	}
	if u, err = r.unitAt(q, at); err != nil || u.Phy != v.PhyOffset || u.Size != v.Size {
		return v.QueueOffset, err
	}
	if u, err = r.unitAt(q, at+1); err != nil || !u.Valid() || u.IsPreBlank() {
		return v.QueueOffset, err
	}
	if owned, err := pointsToOwnRecord(r.probe, q, u); err != nil || !owned || r.probe.View.QueueOffset != at+1 {
		return v.QueueOffset, err
	}
	return at, nil
}

// resolvePending decides about the record that is held back. follows is the offset of the one behind it, -1 if there is none.
func (r *recovery) resolvePending(q *consumequeue.Queue, o *sequence, successor message.QueueOffset) error {
	v := o.pending
	o.pending = nil
	r.pendingCount--
	var misrouted, misnumbered bool
	switch {
	case v.IsFiller() || successor >= 0 && successor == v.QueueOffset+1: // fillers stand in for records of which only the units were known
	case successor >= 0 && successor == o.next+1:
		misnumbered = true
	case successor >= 0 && successor == o.next:
		_, known := r.knownCorruptHeader(v)
		misrouted = known || v.QueueOffset > o.next || v.QueueOffset < 0
	default:
		u, err := r.unitAt(q, o.next)
		if err != nil {
			return err
		}
		before, known := r.knownCorruptHeader(v)
		misnumbered = u.Phy == v.PhyOffset && u.Size == v.Size || known && successor < 0 && before.Kind == format.CorruptQueueOffset
		misrouted = known && !misnumbered
	}
	d := suspect{CorruptRange: format.CorruptRange{Phy: v.PhyOffset, Bytes: int64(v.Size)}, apacheIgnores: true, topic: q.Topic(), queueID: q.ID(), offset: o.next,
		sysFlag: v.SysFlag, storeTime: v.StoreTimestamp}
	switch {
	case misrouted:
		d.Kind = format.CorruptRouting
		d.Reason = fmt.Sprintf("the head is damaged: it says offset %d of a queue that has %d behind it", v.QueueOffset, o.next)
		return r.hideAndConfirm(q, v, &d)
	case misnumbered:
		d.isRecord = true
		d.Kind = format.CorruptQueueOffset
		d.Reason = fmt.Sprintf("the head is damaged: it says queue offset %d, it stands where %d belongs", v.QueueOffset, o.next)
		o.next++
		return r.hideAndConfirm(q, v, &d)
	}
	if successor < 0 {
		d, err := r.findOwner(q, v)
		if err != nil {
			return err
		}
		if d != nil {
			return r.confirmCorrupt(d)
		}
	}
	from := o.next
	o.next = v.QueueOffset + 1
	if err := r.findMisroutedInGap(q, from, v.QueueOffset); err != nil {
		return err
	}
	return r.acceptRecord(v)
}

// findOwner looks for the record, which is not the next one of the queue that it names, in the units of the topic's other queues. It describes
// the damage if one has it and its own queue does not.
func (r *recovery) findOwner(q *consumequeue.Queue, v *message.View) (*suspect, error) {
	if u, err := r.unitAt(q, v.QueueOffset); err != nil || u.Phy == v.PhyOffset {
		return nil, err
	}
	for _, other := range r.queues.OfTopic(q.Topic()) {
		if other == q {
			continue
		}
		at, err := other.Search(other.Min(), other.Max(), v.PhyOffset)
		if err != nil {
			return nil, err
		}
		if u, err := r.unitAt(other, at); err != nil || u.Phy != v.PhyOffset || u.Size != v.Size {
			if err != nil {
				return nil, err
			}
			continue
		}
		if agrees, err := r.neighbourMatches(other, at); err != nil || agrees {
			return corruptHeader(other, at, v), err
		}
	}
	return nil, nil
}

// hideAndConfirm is confirmCorrupt for a record whose own offset is not its place: a queue may have it there, too.
func (r *recovery) hideAndConfirm(q *consumequeue.Queue, v *message.View, d *suspect) error {
	if err := r.hideUnit(q, v.QueueOffset, v.PhyOffset); err != nil {
		return err
	}
	return r.confirmCorrupt(d)
}

// finishSequences decides about all records that are held back, and looks for records behind the last ones of the queues.
func (r *recovery) finishSequences() error {
	for q, o := range r.sequences {
		if o.pending != nil {
			if err := r.resolvePending(q, o, -1); err != nil {
				return err
			}
		}
	}
	var queues []*consumequeue.Queue
	r.queues.Each(func(q *consumequeue.Queue) bool { queues = append(queues, q); return true })
	for _, q := range queues {
		var next message.QueueOffset
		if o := r.sequences[q]; o != nil {
			next = o.next
		}
		if err := r.findMisroutedAtEdge(q, next, q.Max()); err != nil {
			return err
		}
	}
	return nil
}

// findMisroutedAtEdge is findMisroutedInGap for the units in front of the first record of a queue that the walk met, and behind the last one, where it looks for
// records that claim no place in this queue. About those that do the row has decided: the original may have shifted their units.
func (r *recovery) findMisroutedAtEdge(q *consumequeue.Queue, from, to message.QueueOffset) error {
	if to = min(to, q.Max()); from >= to {
		return nil
	}
	from = max(from, q.Min(), q.FirstStored())
	if from >= to {
		return nil
	}
	from, err := q.Search(from, to, max(r.walkFrom, q.StartOffset()))
	if err != nil {
		return err
	}
	return r.findMisrouted(q, from, to, true)
}

// findMisroutedInGap looks at the units of queue offsets [from, to) that no record of the log has: a unit that names a good record, which says that
// it belongs elsewhere, but that no unit names there, shows that the record's head is damaged, if a unit beside it is right.
func (r *recovery) findMisroutedInGap(q *consumequeue.Queue, from, to message.QueueOffset) error {
	return r.findMisrouted(q, from, to, false)
}

// findMisrouted does that for findMisroutedInGap and, with foreign, for findMisroutedAtEdge. It looks at unitWindowUnits at most.
func (r *recovery) findMisrouted(q *consumequeue.Queue, from, to message.QueueOffset, atEdge bool) error {
	for off := from; off < min(to, from+unitWindowUnits); off++ {
		u, err := r.unitAt(q, off)
		if err != nil {
			return err
		}
		if !u.Valid() || u.IsPreBlank() || u.Phy < q.StartOffset() || r.queues.IsCorrupt(u.Phy) {
			continue
		}
		v, err := r.probe.Read(u.Phy)
		if err != nil {
			return err
		}
		view := &r.probe.View
		if v != format.RecordValid || view.Size != u.Size || view.IsFiller() {
			continue
		}
		if format.EntersQueue(view.SysFlag) {
			here := view.QueueID == q.ID() && string(view.Topic) == q.Topic()
			if here && (atEdge || view.QueueOffset == off) {
				continue
			}
			if other := r.queues.Lookup(view.Topic, view.QueueID); other != nil {
				there, err := r.unitAt(other, view.QueueOffset)
				if err != nil {
					return err
				}
				if there.Phy == u.Phy {
					continue // the record is right
				}
			}
		}
		if view.QueueID != q.ID() || view.QueueOffset != off || string(view.Topic) != q.Topic() {
			if agrees, err := r.neighbourMatches(q, off); err != nil || !agrees {
				if err != nil {
					return err
				}
				continue
			}
			if _, err := r.probe.Read(u.Phy); err != nil {
				return err
			}
		}
		if err := r.confirmCorrupt(corruptHeader(q, off, view)); err != nil {
			return err
		}
	}
	return nil
}

// neighbourMatches tells whether the unit behind off, or the one in front of it, names the record that it should; those that only keep a place
// are passed over. In a queue whose folder was renamed or copied none does: there the units are wrong, not the records.
func (r *recovery) neighbourMatches(q *consumequeue.Queue, off message.QueueOffset) (bool, error) {
	for _, step := range []message.QueueOffset{1, -1} {
		for at := off + step; at >= q.Min() && at < q.Max() && at-off <= unitWindowUnits && off-at <= unitWindowUnits; at += step {
			u, err := r.unitAt(q, at)
			if err != nil {
				return false, err
			}
			if u.IsPreBlank() {
				continue
			}
			owned, err := pointsToOwnRecord(r.probe, q, u)
			if err != nil || owned && r.probe.View.QueueOffset == at {
				return err == nil, err
			}
			break
		}
	}
	return false, nil
}

// corruptHeader describes a record whose head is damaged, and whose place in a queue is known.
func corruptHeader(q *consumequeue.Queue, off message.QueueOffset, v *message.View) *suspect {
	claims := fmt.Sprintf("%s queue %d offset %d", v.Topic, v.QueueID, v.QueueOffset)
	if !format.EntersQueue(v.SysFlag) {
		claims = fmt.Sprintf("sysFlag %#x, of a message that enters no queue", v.SysFlag)
	}
	return &suspect{CorruptRange: format.CorruptRange{Phy: v.PhyOffset, Bytes: int64(v.Size), Kind: format.CorruptRouting, Reason: "the head is damaged: it says " + claims}, isRecord: true, apacheIgnores: true,
		topic: q.Topic(), queueID: q.ID(), offset: off, sysFlag: v.SysFlag &^ message.SysFlagTransactionMask, storeTime: v.StoreTimestamp}
}

// stillMisrouted tells whether the first record that is met of a queue was stepped over by an earlier start, and its own place in the queue
// knows nothing of it: that start found it by another queue's unit, which only keeps the place since.
func (r *recovery) stillMisrouted(q *consumequeue.Queue, v *message.View) (format.CorruptRange, bool, error) {
	known, was := r.knownCorruptHeader(v)
	if !was || v.IsFiller() {
		return known, false, nil
	}
	u, err := r.unitAt(q, v.QueueOffset)
	return known, u.Phy != v.PhyOffset && !u.IsPreBlank(), err
}

// knownCorruptHeader tells whether an earlier start stepped over this record: then its unit only keeps its place.
func (r *recovery) knownCorruptHeader(v *message.View) (format.CorruptRange, bool) {
	i, found := slices.BinarySearchFunc(r.knownCorrupt, v.PhyOffset, func(d format.CorruptRange, phy message.PhyOffset) int { return cmp.Compare(d.Phy, phy) })
	if !found || r.knownCorrupt[i].Bytes != int64(v.Size) || !r.knownCorrupt[i].Kind.InHeader() {
		return format.CorruptRange{}, false
	}
	return r.knownCorrupt[i], true
}

// unitAt returns the unit of a queue offset, one that names nothing where there is none.
func (r *recovery) unitAt(q *consumequeue.Queue, off message.QueueOffset) (format.Unit, error) {
	if off < q.Min() || off >= q.Max() || off < q.FirstStored() {
		return format.Unit{Phy: -1}, nil
	}
	return r.windows.at(q, off)
}
