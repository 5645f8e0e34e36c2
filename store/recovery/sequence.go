package recovery

import (
	"fmt"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// No CRC covers a record's header, so a record with a corrupt queue offset, queue id or topic looks
// valid by itself. It would be served at the wrong offset or displace other records in a rebuilt
// queue.
//
// The records of a queue have consecutive offsets in the log. A record that is out of sequence
// stays pending until its successor in the queue decides the case. If offset 7 is expected:
//
//	record  successor  conclusion
//	x       x+1        valid: a gap, a new topic generation, or offsets that Apache reused
//	x       8          it is record 7 with a corrupt queue offset
//	9       7          misrouted: it belongs to another queue
//	other, or none     corrupt if unit 7 points to it or an earlier recovery said so; else valid
//
// A batch record takes several offsets. Its first must be the expected one; the last has its unit.
//
// The sequence cannot reveal a record missing before the first or after the last one of a queue.
// Those are found through the queue's units, as is a corrupt sysFlag that takes a record out of its
// queue.
//
// Two effects of Apache RocketMQ are not corruption. A shifted record (format.IsShifted) counts
// with the offset of its unit. And Apache may reuse an offset after losing units, so a single
// record below the expected offset is accepted.
//
// Without their units, shifted records look like gaps, and a restart of Apache like a step back
// over those gaps. The second and third row do not apply if that explains both records, as it does
// for 9 and 8. Dispatch then gives the records their true offsets; see consumequeue/renumber.go.

// sequence is the scan's position in one queue.
type sequence struct {
	next    message.QueueOffset // expected offset of the next record
	skipped message.QueueOffset // offsets that gaps have left out, less those that were used again
	pending *message.View       // an out-of-sequence record awaiting its successor; owns its slices
}

// checkSequence handles a record that is valid by itself: it is accepted if it continues its
// queue's sequence and deferred otherwise.
func (r *recovery) checkSequence(v *message.View) error {
	r.checked.Add(1)
	r.trackTime(v)
	if !format.EntersQueue(v.SysFlag) {
		return r.checkUnqueued(v)
	}
	q := r.queueOf(v)
	if q == nil {
		return nil
	}
	if skipped, err := r.skipKnownCorrupt(q, v); skipped || err != nil {
		return err
	}
	seq := r.sequences.get(q)
	if seq == nil || format.FirstOffset(v) != seq.next {
		offset, found, err := q.FindUnit(v.PhyOffset, v.QueueOffset)
		if err != nil {
			return err
		}
		if found && offset != v.QueueOffset {
			v.QueueOffset = offset
			r.shiftedEnd.set(q, max(r.shiftedEnd.get(q), offset+1))
		}
	}
	if seq == nil {
		if err := r.findMisroutedAtEdge(q, 0, v.QueueOffset); err != nil {
			return err
		}
		offset, err := r.firstOffset(q, v)
		if err != nil {
			return err
		}
		if offset != v.QueueOffset {
			r.sequences.set(q, &sequence{next: offset - (v.Count() - 1), pending: copyHeader(q, v)})
			r.pendingCount++
			return r.resolvePending(q, r.sequences.get(q), -1)
		}
		r.sequences.set(q, &sequence{next: v.QueueOffset + 1})
		return r.acceptRecord(q, v)
	}
	first := format.FirstOffset(v)
	if seq.pending != nil {
		if err := r.resolvePending(q, seq, first); err != nil {
			return err
		}
	}
	if first != seq.next {
		return r.deferRecord(q, seq, v)
	}
	seq.next = v.QueueOffset + 1
	return r.acceptRecord(q, v)
}

// checkUnqueued handles a record whose sysFlag keeps it out of the queues. Such records have queue
// offset 0, so one that continues a sequence has a corrupt sysFlag.
func (r *recovery) checkUnqueued(v *message.View) error {
	q := r.queues.Lookup(v.Topic, v.QueueID)
	if q == nil || v.PhyOffset < q.StartOffset() {
		return nil
	}
	if _, known := format.CorruptHeaderOf(r.knownCorrupt, v); known {
		return r.confirmCorrupt(corruptHeader(q, v.QueueOffset, v))
	}
	seq := r.sequences.get(q)
	if seq == nil {
		return nil
	}
	if seq.pending != nil && seq.pending.QueueOffset+1 == v.QueueOffset {
		if err := r.resolvePending(q, seq, v.QueueOffset); err != nil {
			return err
		}
	}
	if v.QueueOffset != seq.next || seq.pending != nil {
		return nil
	}
	return r.confirmCorrupt(corruptHeader(q, seq.next, v))
}

// advancePastCorrupt advances the sequence over a corrupt record that has the expected offset.
func (r *recovery) advancePastCorrupt(v *message.View) error {
	q := r.queueOf(v)
	if q == nil || r.sequences.get(q) == nil {
		return nil
	}
	seq := r.sequences.get(q)
	if seq.pending != nil {
		if err := r.resolvePending(q, seq, v.QueueOffset); err != nil {
			return err
		}
	}
	if v.QueueOffset == seq.next {
		seq.next++
	}
	return nil
}

// deferRecord makes v the queue's pending record, or resolves it immediately if too many are
// pending.
func (r *recovery) deferRecord(q *consumequeue.Queue, seq *sequence, v *message.View) error {
	seq.pending = copyHeader(q, v)
	r.pendingCount++
	if r.pendingCount > pendingMax {
		return r.resolvePending(q, seq, -1)
	}
	return nil
}

func copyHeader(q *consumequeue.Queue, v *message.View) *message.View {
	held := *v
	held.Body = nil
	held.Topic = []byte(q.Topic())
	held.Properties = append([]byte(nil), v.Properties...)
	return &held
}

// firstOffset returns the true queue offset of the first scanned record of a queue, for which there
// is no expected value. The header is overruled only if a unit at another offset points to the
// record and the following unit matches its own record, which rules out units shifted by Apache.
func (r *recovery) firstOffset(q *consumequeue.Queue, v *message.View) (message.QueueOffset, error) {
	u, err := r.unitAt(q, v.QueueOffset)
	if err != nil || u.Phy == v.PhyOffset || v.IsFiller() {
		return v.QueueOffset, err
	}
	search := q.Search
	// After a crash, the record usually comes right after the end of its queue, because its unit
	// was still only in memory. A search near the end is then cheaper.
	if v.QueueOffset == q.Max() {
		search = q.SearchNearEnd
	}
	at, err := search(q.Min(), q.Max(), v.PhyOffset)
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

// resolvePending applies the table above to the pending record. successor is the queue offset of
// the next record, or -1 if there is none.
func (r *recovery) resolvePending(q *consumequeue.Queue, seq *sequence, successor message.QueueOffset) error {
	v := seq.pending
	seq.pending = nil
	r.pendingCount--
	// A batch record takes several offsets, and its unit is at the last of them.
	expected := seq.next + v.Count() - 1
	before, known := format.CorruptHeaderOf(r.knownCorrupt, v)
	withoutGaps := seq.next - seq.skipped
	mayBeShifted := !known && !v.IsBatch() && successor > withoutGaps && format.IsShifted(withoutGaps-1, v.QueueOffset)
	var misrouted, misnumbered bool
	switch {
	case v.IsFiller() || (successor >= 0 && successor == v.QueueOffset+1):
		// The record is valid. Either its successor continues from it, or it is a filler, whose
		// queue offset the repair has taken from a unit.
	case successor >= 0 && successor == expected+1 && !mayBeShifted:
		misnumbered = true
	case successor >= 0 && successor == seq.next && !mayBeShifted:
		misrouted = known || v.QueueOffset > seq.next || v.QueueOffset < 0
	default:
		u, err := r.unitAt(q, expected)
		if err != nil {
			return err
		}
		pointsAtRecord := u.Phy == v.PhyOffset && u.Size == v.Size
		knownMisnumbered := known && successor < 0 && before.Kind == format.CorruptQueueOffset
		misnumbered = pointsAtRecord || knownMisnumbered
		misrouted = known && !misnumbered
	}
	d := suspect{topic: q.Topic(), queueID: q.ID(), offset: expected, sysFlag: v.SysFlag, storeTime: v.StoreTimestamp}
	switch {
	case misrouted:
		reason := fmt.Sprintf("corrupt header: claims offset %d in a queue that continues at %d", v.QueueOffset, seq.next)
		d.CorruptRange = format.CorruptHeader(v, format.CorruptRouting, reason)
		return r.hideAndConfirm(q, v, &d)
	case misnumbered:
		d.isRecord = true
		reason := fmt.Sprintf("corrupt header: claims queue offset %d, expected %d", v.QueueOffset, expected)
		d.CorruptRange = format.CorruptHeader(v, format.CorruptQueueOffset, reason)
		seq.next = expected + 1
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
	from := seq.next
	seq.skipped = max(0, seq.skipped+format.FirstOffset(v)-from)
	seq.next = v.QueueOffset + 1
	if err := r.findMisroutedInGap(q, from, v.QueueOffset); err != nil {
		return err
	}
	return r.acceptRecord(q, v)
}

// findOwner searches the topic's other queues for a unit that points to the out-of-sequence record
// v. If there is one and q has none, the queue id is corrupt and it returns the description;
// otherwise nil.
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

// hideAndConfirm is confirmCorrupt for a record that may also have a unit at the offset it wrongly
// claims.
func (r *recovery) hideAndConfirm(q *consumequeue.Queue, v *message.View, d *suspect) error {
	if err := r.hideUnit(q, v.QueueOffset, v.PhyOffset); err != nil {
		return err
	}
	return r.confirmCorrupt(d)
}

// finishSequences resolves all pending records and checks the units after each queue's last record.
func (r *recovery) finishSequences() error {
	for q, seq := range r.sequences.all {
		if seq.pending != nil {
			if err := r.resolvePending(q, seq, -1); err != nil {
				return err
			}
		}
	}
	for _, q := range slices.Collect(r.queues.Each) {
		var next message.QueueOffset
		if seq := r.sequences.get(q); seq != nil {
			next = seq.next
		}
		if err := r.findMisroutedAtEdge(q, next, q.Max()); err != nil {
			return err
		}
	}
	return r.confirmDisplaced()
}

// findMisroutedAtEdge checks the units before the first or after the last scanned record of a
// queue. It ignores records that claim this queue: the sequence check covers them, and Apache may
// have shifted their units.
func (r *recovery) findMisroutedAtEdge(q *consumequeue.Queue, from, to message.QueueOffset) error {
	if to = min(to, q.Max()); from >= to {
		return nil
	}
	from = max(from, q.Min(), q.FirstStored())
	if from >= to {
		return nil
	}
	from, err := q.SearchNearEnd(from, to, max(r.walkFrom, q.StartOffset()))
	if err != nil {
		return err
	}
	return r.findMisrouted(q, from, to, true)
}

// findMisroutedInGap checks the units of [from, to), a gap in the queue's sequence.
func (r *recovery) findMisroutedInGap(q *consumequeue.Queue, from, to message.QueueOffset) error {
	return r.findMisrouted(q, from, to, false)
}

// findMisrouted examines up to unitWindowUnits units that no scanned record claims. If one points
// to a valid record that claims another location, no unit there points back, and other units
// support this one, then the record's header is corrupt.
func (r *recovery) findMisrouted(q *consumequeue.Queue, from, to message.QueueOffset, atEdge bool) error {
	for off := from; off < min(to, from+unitWindowUnits); off++ {
		u, err := r.unitAt(q, off)
		if err != nil {
			return err
		}
		hasNoRecord := !u.Valid() || u.IsPreBlank()
		if hasNoRecord || u.Phy < q.StartOffset() || r.queues.IsCorrupt(u.Phy) {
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
					// The queue and offset that the header claims have a unit that points to this
					// record too, so the header is right.
					continue
				}
			}
		}
		if view.QueueID != q.ID() || view.QueueOffset != off || string(view.Topic) != q.Topic() {
			if agrees, err := r.unitOutweighsHeader(q, off, view); err != nil || !agrees {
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

// unitOutweighsHeader reports whether other units support the one at off against the header v of
// its record. It overwrites r.probe.View, which v may point to.
func (r *recovery) unitOutweighsHeader(q *consumequeue.Queue, off message.QueueOffset, v *message.View) (bool, error) {
	claimed := r.queues.Lookup(v.Topic, v.QueueID)
	claimedOffset := v.QueueOffset
	if q.Max()-q.Min() > 1 || claimed == nil || claimed == q {
		return r.neighbourMatches(q, off)
	}

	// q has only this unit, so no neighbour can support it. Instead, the header is taken to be
	// wrong if the queue and offset that it claims belong to another record.
	u, err := r.unitAt(claimed, claimedOffset)
	if err != nil || !u.Valid() || u.IsPreBlank() {
		return false, err
	}
	owned, err := pointsToOwnRecord(r.probe, claimed, u)
	return owned && r.probe.View.QueueOffset == claimedOffset, err
}

// neighbourMatches reports whether the nearest non-blank unit on either side of off matches its
// record. In a renamed or copied queue directory none does; then the units are wrong, not the
// records.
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
			if err != nil || (owned && r.probe.View.QueueOffset == at) {
				return err == nil, err
			}
			break
		}
	}
	return false, nil
}

// corruptHeader describes a record with a corrupt header that really belongs at offset off of q.
func corruptHeader(q *consumequeue.Queue, off message.QueueOffset, v *message.View) *suspect {
	claims := fmt.Sprintf("%s queue %d offset %d", v.Topic, v.QueueID, v.QueueOffset)
	if !format.EntersQueue(v.SysFlag) {
		claims = fmt.Sprintf("sysFlag %#x, which excludes it from the queues", v.SysFlag)
	}
	record := format.CorruptHeader(v, format.CorruptRouting, "corrupt header: claims "+claims)
	return &suspect{CorruptRange: record, isRecord: true,
		topic: q.Topic(), queueID: q.ID(), offset: off, sysFlag: v.SysFlag &^ message.SysFlagTransactionMask, storeTime: v.StoreTimestamp}
}

// skipKnownCorrupt skips v if an earlier recovery found that it does not belong where it claims.
// The evidence, its real unit, has since been replaced by a pre-blank one, and v may fit the
// sequence of q by chance.
func (r *recovery) skipKnownCorrupt(q *consumequeue.Queue, v *message.View) (skipped bool, _ error) {
	known, found := format.CorruptHeaderOf(r.knownCorrupt, v)
	if !found {
		return false, nil
	}
	u, err := r.unitAt(q, v.QueueOffset)
	if err != nil {
		return false, err
	}
	if u.Phy == v.PhyOffset && !u.IsPreBlank() {
		// The unit at the claimed offset points to this record, so the record is in its right
		// place. Since the earlier recovery, another broker may have truncated the log and stored
		// it here.
		return false, nil
	}
	if known.Kind == format.CorruptQueueOffset && (r.sequences.get(q) != nil || u.IsPreBlank()) {
		// Leave a record with a corrupt queue offset to the sequence check. That check also finds
		// the record's true offset, which must stay reserved.
		return false, nil
	}
	return true, r.confirmMisrouted(known)
}

// confirmMisrouted is confirmCorrupt for a record whose real queue is unknown.
func (r *recovery) confirmMisrouted(record format.CorruptRange) error {
	r.queues.MarkCorrupt(record.Phy)
	return r.confirmCorrupt(&suspect{CorruptRange: record})
}

// unitAt returns the unit at off, or an invalid unit if off is out of range.
func (r *recovery) unitAt(q *consumequeue.Queue, off message.QueueOffset) (format.Unit, error) {
	if off < q.Min() || off >= q.Max() || off < q.FirstStored() {
		return format.Unit{Phy: -1}, nil
	}
	return r.windows.at(q, off)
}
