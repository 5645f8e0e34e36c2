package inspect

import (
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"

	"peregrine/internal/message"
	"peregrine/internal/nested"
	"peregrine/internal/plural"
	"peregrine/internal/terminal"
	"peregrine/store/format"
)

// queueState is the scan's position in a queue.
type queueState struct {
	dir   *Queue // nil: no directory
	topic string
	id    message.QueueID
	first message.QueueOffset // of the first scanned record
	next  message.QueueOffset // after the last one, or -1
	phy   message.PhyOffset   // of the last one
	run   run
	spans Spans

	shifted bool // a record is shifted; see format.IsShifted

	synced message.QueueOffset // after the last scanned record that the checkpoint covers
}

// run merges consecutive units with the same problem into one finding.
type run struct {
	Finding
	what    string // %s is replaced by a description of the units
	class   string
	last    message.QueueOffset
	lastPhy message.PhyOffset
}

// lateRecord is a record whose queue file a running broker may have created or deleted since the
// directory was listed.
type lateRecord struct {
	q    *queueState
	off  message.QueueOffset
	view message.View // without slices
	tags wantTags
}

func (v *verifier) addQueue(q *queueState) *queueState {
	nested.Set(v.queues, q.topic, q.id, q)
	v.listed = append(v.listed, q)
	return q
}

func (v *verifier) queue(topic []byte, id message.QueueID) *queueState {
	if q := v.queues[string(topic)][id]; q != nil {
		return q
	}
	q := &queueState{topic: string(topic), id: id, next: -1}
	isDirName := len(topic) > 0 && len(topic) <= 255 && filepath.Base(q.topic) == q.topic
	if isDirName && id >= 0 {
		q.dir = &Queue{Topic: q.topic, ID: id, Name: "consumequeue/" + q.topic + "/" + strconv.Itoa(int(id))}
	}
	return v.addQueue(q)
}

// claim checks that a record continues its queue's sequence and matches its unit.
func (v *verifier) claim(view *message.View, corrupt bool) error {
	// A deleted topic's record has no unit, and a new topic may use its offset again.
	if v.d.deleted(view) || v.d.rocksQueues {
		return nil
	}
	if !format.EntersQueue(view.SysFlag) {
		return v.checkUnqueued(view)
	}
	q := v.queue(view.Topic, view.QueueID)
	if err := v.undoShift(q, view); err != nil {
		return err
	}
	if !corrupt {
		v.addToSpans(&q.spans, view)
	}
	off := format.FirstOffset(view)
	implausible := off < 0
	switch {
	case implausible:
	case q.next < 0:
		q.first = off
	case off > q.next:
		u, err := v.unit(q, off)
		if err != nil {
			return err
		}
		if implausible = off-q.next > offsetJumpMax && u.Phy != view.PhyOffset; !implausible {
			if err := v.unclaimed(q, q.next, off); err != nil {
				return err
			}
		}
	case off < q.next:
		v.flush(q)
		f := v.d.locate(&Finding{Level: Fault, Kind: KindOffset}, view.PhyOffset)
		f.setMessage(q.topic, q.id, off)
		if off >= q.first {
			v.found(f.format("an earlier record of the queue has the same offset"))
		} else {
			v.found(f.format("the offset is smaller than those of earlier records of the queue"))
		}
		return nil
	}
	if implausible {
		f := v.d.locate(&Finding{Level: Fault, Kind: KindOffset}, view.PhyOffset)
		f.setMessage(q.topic, q.id, off)
		v.found(f.format("the offset is impossible: the queue is at %d", max(q.next, 0)))
		return nil
	}
	q.next = view.QueueOffset + 1
	q.phy = view.PhyOffset
	if !v.unsynced(int64(view.PhyOffset)) {
		q.synced = q.next
	}
	// Check the inner units of a batch record. A missing unit is not reported here, because compare
	// reports the missing unit of the record itself.
	for ; off < view.QueueOffset; off++ {
		if u, err := v.unit(q, off); err != nil {
			return err
		} else if u.Valid() && !leadsToBatch(u, off, view) {
			v.extend(q, KindUnit, Fault, off, view.PhyOffset, "inner", "%s does not lead to the record of its batch", "")
		}
	}
	return v.compare(q, view.QueueOffset, view, corrupt)
}

// undoShift gives a shifted record (format.IsShifted) the queue offset of its unit.
func (v *verifier) undoShift(q *queueState, view *message.View) error {
	if q.dir == nil || format.FirstOffset(view) == q.next {
		return nil
	}
	u, err := v.unit(q, view.QueueOffset)
	if err != nil || u.Phy == view.PhyOffset {
		return err
	}
	end, endErr := v.units.end(q.dir)
	off, searchErr := v.units.lowerBound(q.dir, view.PhyOffset, end)
	u, err = v.unit(q, off)
	if u.Phy == view.PhyOffset && format.IsShifted(off, view.QueueOffset) {
		if !q.shifted {
			f := v.d.locateUnit(&Finding{Level: Note, Kind: KindOffset, Position: int64(u.Phy)}, q.dir, off)
			v.found(f.format(`the record claims offset %d; see "Shifted queues" in docs/reference/takeover.md`, view.QueueOffset))
		}
		q.shifted = true
		view.QueueOffset = off
	}
	return errors.Join(endErr, searchErr, err)
}

// leadsToBatch reports whether u, the unit at off, is an inner unit of a batch record.
func leadsToBatch(u Unit, off message.QueueOffset, batch *message.View) bool {
	return u.IsInner() && u.Phy == batch.PhyOffset && off+u.After() == batch.QueueOffset
}

// checkUnqueued checks a record whose sysFlag keeps it out of the queues. It must have queue offset
// 0 and no pre-blank unit.
func (v *verifier) checkUnqueued(view *message.View) error {
	q := v.queues[string(view.Topic)][view.QueueID]
	if view.QueueOffset == 0 {
		if q == nil || q.next >= 0 {
			return nil
		}
		if u, err := v.unit(q, 0); err != nil || !u.IsPreBlank() {
			return err
		}
	}
	if q != nil && view.QueueOffset == max(q.next, 0) {
		v.reportCorruptHeader(view, q, view.QueueOffset)
		return nil
	}
	f := v.d.locate(&Finding{Level: Fault, Kind: KindOffset}, view.PhyOffset)
	f.setMessage(string(view.Topic), view.QueueID, view.QueueOffset)
	v.found(f.format("the record has a queue offset, but sysFlag %#x excludes it from the queues", view.SysFlag))
	return nil
}

func (v *verifier) unit(q *queueState, off message.QueueOffset) (Unit, error) {
	if q.dir == nil {
		return Unit{}, nil
	}
	return v.units.at(q.dir, off)
}

// compare checks the unit of a record.
func (v *verifier) compare(q *queueState, off message.QueueOffset, view *message.View, corrupt bool) error {
	u, err := v.unit(q, off)
	if err != nil {
		return err
	}
	missing := v.d.Held && !u.Valid() && !corrupt
	// A running broker keeps the newest units only in memory, so a missing unit after the
	// checkpoint is no fault.
	if missing && v.afterCheckpoint(view) {
		v.flush(q)
		return nil
	}
	if missing && len(v.late) < lateMax {
		kept := *view
		kept.Topic = nil
		kept.Body = nil
		kept.Properties = nil
		v.late = append(v.late, lateRecord{q, off, kept, wantTagsOf(view)})
		return nil
	}
	return v.checkUnit(q, off, u, view, wantTagsOf(view), corrupt)
}

// checkUnit reports any mismatch between a record and its unit.
func (v *verifier) checkUnit(q *queueState, off message.QueueOffset, u Unit, view *message.View, tags wantTags, corrupt bool) error {
	phy := view.PhyOffset
	if !corrupt && u.Phy == phy && u.Size == view.Size {
		if wrong, err := v.checkExt(q, off, u, view, tags); wrong || err != nil {
			return err
		}
	}
	switch {
	case corrupt:
		// The corrupt record has been reported already, so any unit is acceptable for it.
		v.flush(q)
	case !u.Valid():
		v.noUnit(q, off, view)
	case u.IsPreBlank():
		v.extend(q, KindUnit, Fault, off, phy, "hidden", "%s: a placeholder hides a valid record, so consumers do not get the record", "")
	case u.Phy != phy:
		v.extend(q, KindUnit, Fault, off, phy, "position", fmt.Sprintf("%%s: the first entry points to position %d, the record is at %d",
			u.Phy, phy), "")
	case u.Size != view.Size:
		v.extend(q, KindUnit, Fault, off, phy, "size", fmt.Sprintf("%%s: the first entry has size %d, the record %d", u.Size, view.Size),
			"")
	case !tags.match(u.Tags, q.topic, view.StoreTimestamp):
		v.extend(q, KindUnit, Fault, off, phy, "tags", fmt.Sprintf("%%s: the first entry has tags code %d, the record %v", u.Tags, tags),
			tags.consequence())
	default:
		v.report.Units++
		v.flush(q)
	}
	return nil
}

// wantTags is what a record requires of the tags code in its unit.
type wantTags struct {
	hash    message.TagsCode
	delayed bool // the unit must hold a delivery time instead of the hash
}

func wantTagsOf(v *message.View) wantTags { return wantTags{v.TagsCode(), format.IsDelayed(v)} }

// match reports whether got is acceptable. Ext addresses pass: the ext unit is checked separately.
func (w wantTags) match(got message.TagsCode, topic string, stored message.Millis) bool {
	switch {
	case got.IsExtAddress():
		return true
	case w.delayed:
		return got != w.hash && message.Millis(got) >= stored
	}
	mayBeZero := w.hash == message.TagsCodeFiller || w.hash == message.TagsCodeAny
	isDeliveryTime := topic == message.ScheduleTopic && message.Millis(got) > stored
	matchesHash := got == w.hash || (mayBeZero && got == 0)
	return matchesHash || isDeliveryTime
}

func (w wantTags) String() string {
	if w.delayed {
		return "needs a delivery time"
	}
	return strconv.FormatInt(int64(w.hash), 10)
}

// consequence describes the effect of a mismatch.
func (w wantTags) consequence() string {
	if w.delayed {
		return "the delayed message is delivered early"
	}
	return "consumers that filter by tag get the wrong messages"
}

// afterCheckpoint reports whether the checkpoint makes no promise about a record's unit. It has no
// log offset in a new store and in that of Apache RocketMQ 4.9.
func (v *verifier) afterCheckpoint(view *message.View) bool {
	cp := &v.d.Checkpoint
	if v.o.LastRun != nil {
		return v.unsynced(int64(view.PhyOffset))
	}
	if cp.LogicsPhysicalOffset > 0 {
		return view.PhyOffset > cp.LogicsPhysicalOffset
	}
	return view.StoreTimestamp >= cp.LogicsMsgTimestamp
}

// noUnit reports a record without a unit.
func (v *verifier) noUnit(q *queueState, off message.QueueOffset, view *message.View) {
	phy := view.PhyOffset
	isPastAllUnits := v.unitsEnd > 0 && phy >= v.unitsEnd
	switch {
	case phy < v.d.MinPhy():
		// A running broker has deleted both the record and its unit since the record was read.
		v.report.Expired++
		v.flush(q)
	case v.crashed() && v.afterCheckpoint(view):
		v.notYetWritten(q, off, phy)
	case v.d.Abort && phy < v.crash.from:
		v.extend(q, KindNoUnit, Fault, off, phy, "early", "%s is missing: consumers do not get the record",
			fmt.Sprintf("Apache RocketMQ recovers from %d and never rebuilds it", v.crash.from))
	case v.d.Abort && (isPastAllUnits || v.afterCheckpoint(view)):
		v.notYetWritten(q, off, phy)
	case v.d.Abort:
		v.extend(q, KindNoUnit, Fault, off, phy, "lost", "%s is missing: consumers do not get the record", "crash recovery rebuilds it")
	case phy < v.unitsEnd:
		v.extend(q, KindNoUnit, Fault, off, phy, "lost", "%s is missing: consumers do not get the record",
			"after a clean shutdown Apache RocketMQ does not rebuild it and reuses the queue offset")
	case phy == v.unitsEnd:
		v.extend(q, KindNoUnit, Fault, off, phy, "edge", "%s is missing: consumers do not get the record",
			"after a clean shutdown Apache RocketMQ skips it, and later entries of this queue shift by one")
	default:
		v.extend(q, KindNoUnit, Fault, off, phy, "trailing", "%s is missing: consumers do not get the record"+
			v.nextStart("rebuilds it"), "")
	}
}

func (v *verifier) notYetWritten(q *queueState, off message.QueueOffset, phy message.PhyOffset) {
	v.extend(q, KindNoUnit, Note, off, phy, "lag", "%s is missing: not yet written when the broker stopped"+v.nextStart("rebuilds it"), "")
}

// extend adds a unit to the queue's current run, or starts a new run if the class differs.
func (v *verifier) extend(
	q *queueState, kind string, level Level, off message.QueueOffset, phy message.PhyOffset, class, what, apache string,
) {
	r := &q.run
	if r.Count > 0 && r.class == kind+class && r.last+1 == off {
		r.Count++
		r.last = off
		r.lastPhy = phy
		return
	}
	v.flush(q)
	*r = run{Finding: Finding{Level: level, Kind: kind, Count: 1, Apache: apache, Position: int64(phy)}, what: what,
		class: kind + class, last: off, lastPhy: phy}
	if q.dir != nil {
		v.d.locateUnit(&r.Finding, q.dir, off)
	} else {
		id, o := int32(q.id), int64(off)
		r.Topic = q.topic
		r.Queue = &id
		r.Offset = &o
	}
}

// flush reports the queue's run.
func (v *verifier) flush(q *queueState) {
	r := &q.run
	if r.Count == 0 {
		return
	}
	units := fmt.Sprintf("the ConsumeQueue entry for log position %d", r.Position)
	if r.Count > 1 {
		units = fmt.Sprintf("each of %d ConsumeQueue entries, offsets %d to %d, log positions %d to %d,", r.Count, *r.Offset, r.last,
			r.Position, r.lastPhy)
	}
	f := r.Finding
	f.What = fmt.Sprintf(r.what, units)
	r.Count = 0
	v.found(&f)
}

// unclaimed checks the units of [from, to), a gap in the queue's sequence of records.
func (v *verifier) unclaimed(q *queueState, from, to message.QueueOffset) error {
	var limit message.QueueOffset
	if q.dir != nil {
		if err := v.listQueueAgain(q); err != nil {
			return err
		}
		first, end := q.dir.bounds(v.d)
		// The running broker has deleted the queue files before first together with their records,
		// so count those offsets as expired.
		if limit = end; v.d.Held && q.phy < v.d.MinPhy() && first > from {
			v.report.Expired += int64(min(first, to) - from)
			from = min(first, to)
		}
	}
	off := from
	for ; off < min(to, limit) && to-from <= offsetJumpMax; off++ {
		u, err := v.unit(q, off)
		if err != nil {
			return err
		}
		if err := v.strayUnit(q, off, u); err != nil {
			return err
		}
	}
	if off < to {
		v.flush(q)
		f := &Finding{Level: Fault, Kind: KindOffset, Position: -1, Count: int64(to - off), incomplete: true}
		f.setMessage(q.topic, q.id, off)
		v.found(f.format("the queue offsets from here to %d have neither a record nor a ConsumeQueue entry", to-1))
	}
	return nil
}

// strayUnit classifies a unit that no record has claimed.
func (v *verifier) strayUnit(q *queueState, off message.QueueOffset, u Unit) error {
	switch {
	case u.IsPreBlank():
		v.report.Kept++
		v.flush(q)
		return nil
	case !u.Valid():
		v.extend(q, KindHole, Fault, off, -1, "", "%s and its record are missing", "")
		return nil
	case v.d.Held && u.Phy >= v.unitsEnd:
		return nil
	case v.d.Held && u.Phy < v.d.MinPhy():
		// The running broker has deleted the record's file. Count the unit as expired, even if one
		// of our readers still has that file open.
		v.report.Expired++
		v.flush(q)
		return nil
	}
	status, err := v.peek.read(u.Phy)
	if err != nil {
		return err
	}
	view := &v.peek.View
	isOfOtherTopic := status == format.RecordValid && view.Size == u.Size && string(view.Topic) != q.topic
	if isOfOtherTopic && view.InLightQueue(q.topic, off) {
		// The unit belongs to one of Apache RocketMQ's light message queues, whose units point to
		// records of other topics.
		v.report.Units++
		v.flush(q)
		return nil
	}
	if status == format.RecordValid {
		if corrupt, err := v.provesCorruptHeader(q, off, u); err != nil || corrupt {
			if corrupt && err == nil {
				v.flush(q)
				v.reportCorruptHeader(view, q, off)
			}
			return err
		}
	}
	isExpired := status == format.NoFile && u.Phy < v.d.MinPhy() && q.next < 0
	isRecord := status == format.RecordValid || status == format.RecordCorrupt
	switch {
	case isExpired || (status == format.NoFile && v.d.Held):
		v.report.Expired++
		v.flush(q)
	case isRecord && view.IsAt(q.topic, q.id, off):
		v.extend(q, KindUnitOrder, Fault, off, u.Phy, "", "%s and its record are out of order", "")
	case status == format.RecordValid:
		v.extend(q, KindStrayUnit, Fault, off, u.Phy, "other", fmt.Sprintf("%%s: the record there is %s queue %d offset %d",
			terminal.Printable(string(view.Topic)), view.QueueID, view.QueueOffset), "")
	case status == format.RecordBlank:
		v.extend(q, KindStrayUnit, Fault, off, u.Phy, "blank",
			"%s points to the end-of-file mark of a CommitLog file, and not to a record", "")
	case v.inCorruptRange(u.Phy):
		v.extend(q, KindStrayUnit, Note, off, u.Phy, "corrupt", "%s points into a corrupt range", "")
	default:
		v.extend(q, KindStrayUnit, Fault, off, u.Phy, "bad", "%s: "+strings.ReplaceAll(v.peek.Reason, "%", "%%"), "")
	}
	return nil
}

// finishQueue checks the units before the queue's first record and after its last.
func (v *verifier) finishQueue(q *queueState) error {
	v.flush(q)
	if q.dir == nil || len(q.dir.Files) == 0 {
		if q.next >= 0 {
			v.report.Queues++
		}
		return nil
	}
	v.report.Queues++
	first, limit := q.dir.bounds(v.d)
	end := first
	if q.next >= 0 {
		end = max(q.next, first)
		if err := v.checkLeading(q, first, min(q.first, limit)); err != nil {
			return err
		}
	}
	return v.checkTrailing(q, end, limit)
}

// checkLeading checks the units of expired records.
func (v *verifier) checkLeading(q *queueState, from, to message.QueueOffset) error {
	newest := message.PhyOffset(-1)
	err := v.d.eachUnit(q.dir, from, to, false, func(off message.QueueOffset, u Unit) error {
		switch {
		case u.IsPreBlank():
			v.report.Kept++
			v.flush(q)
		case u.Valid() && u.Phy < v.d.MinPhy() && u.Phy > newest:
			newest = u.Phy
			v.report.Expired++
			v.flush(q)
		case u.Size == 1 && u.Phy == newest:
			// Two placeholders with the same log offset are no fault. A queue whose files were lost
			// gets one from the tier, and another if its compacted copy reaches further.
			v.report.Kept++
			v.flush(q)
		case u.Valid() && u.Phy < v.d.MinPhy():
			v.extend(q, KindUnitOrder, Fault, off, u.Phy, "", "%s does not point to a later record than the entry before it", "")
		default:
			return v.strayUnit(q, off, u)
		}
		return nil
	})
	v.flush(q)
	return err
}

// checkTrailing checks the space after the last record's unit, which is normally empty.
func (v *verifier) checkTrailing(q *queueState, from, limit message.QueueOffset) error {
	hole := message.QueueOffset(-1)
	newest := message.PhyOffset(-1)
	err := v.d.eachUnit(q.dir, from, limit, true, func(off message.QueueOffset, u Unit) error {
		if !u.Valid() {
			v.flush(q)
			if hole < 0 {
				hole = off
			}
			return nil
		}
		if v.d.Held && u.Phy >= v.unitsEnd {
			hole = -1
			return nil
		}
		if hole >= 0 {
			f := v.d.locateUnit(&Finding{Level: Fault, Kind: KindHole, Position: -1, Count: int64(off - hole)}, q.dir, hole)
			v.found(f.format("%s followed by written entries", plural.Phrase(int64(off-hole), "an empty ConsumeQueue entry",
				"empty ConsumeQueue entries")))
			hole = -1
		}
		switch {
		case u.IsPreBlank():
			v.report.Kept++
		case u.Phy < v.d.MinPhy() && q.next < 0 && u.Phy > newest:
			// The queue has no record in the log, because all its records have expired.
			newest = u.Phy
			v.report.Expired++
		case u.Phy >= v.end:
			v.extend(q, KindQueueAhead, Fault, off, u.Phy, "", fmt.Sprintf("%%s points past the end of the log at %d", v.end),
				"recovery removes the entry and the queue offset is reused")
		default:
			return v.strayUnit(q, off, u)
		}
		return nil
	})
	v.flush(q)
	return err
}

// listQueueAgain picks up the files that a running broker has created or deleted.
func (v *verifier) listQueueAgain(q *queueState) (err error) {
	if v.d.Held {
		q.dir.Files, err = v.d.listAgain(&v.d.QueueFileBytes, KindQueueFile, filepath.Join(v.d.Root, filepath.FromSlash(q.dir.Name)))
	}
	return err
}

// recheckLate checks the late records against the present files.
func (v *verifier) recheckLate() error {
	if len(v.late) == 0 {
		return nil
	}
	if err := v.d.refreshLog(); err != nil {
		return err
	}
	for _, l := range v.late {
		if l.q.dir != nil {
			v.units.invalidate(l.q.dir, l.off)
			if err := v.listQueueAgain(l.q); err != nil {
				return err
			}
		}
		u, err := v.unit(l.q, l.off)
		if err == nil {
			err = v.checkUnit(l.q, l.off, u, &l.view, l.tags, false)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
