package consumequeue

import (
	"encoding/binary"
	"errors"
	"fmt"
	"strings"

	"peregrine/internal/message"
	"peregrine/store/commitlog"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// corruptText begins the lines that reportCorrupt adds to the store's losses.
const corruptText = "skipping corrupt ConsumeQueue entry or record"

// CorruptionCount returns the number of corrupt records and units that this run and earlier runs
// have reported, and that the operator has not cleared from the store's losses.
func (t *Table) CorruptionCount() int64 {
	return int64(strings.Count(strings.Join(t.losses.List(), "\n"), corruptText))
}

// reportCorrupt reports that the unit at offset or its record is corrupt and returns ErrNoRecord
// wrapping cause.
func (q *Queue) reportCorrupt(offset message.QueueOffset, u format.Unit, cause error) error {
	t := q.table
	file := ""
	if f := t.log.Segments().At(u.Phy); f != nil {
		file = f.Path
	}
	at := int64(offset) * format.UnitBytes
	t.losses.Report(true, t.logger.Warn, corruptText,
		"hint", "peregrine dump --verify lists all corruption; see docs/runbooks/corrupt-records.md",
		"topic", q.topic, "queue", q.id, "offset", offset, "file", file, "position", int64(u.Phy), "bytes", u.Size,
		"queueFile", q.filePath(at-at%t.set.QueueFileBytes), "at", at%t.set.QueueFileBytes, "reason", cause.Error())
	return fmt.Errorf("%w: %w", base.ErrNoRecord, cause)
}

// ReadRecord appends the record of u, the unit at offset, to dst and decodes it into v, which
// aliases the result. It verifies the record and that it belongs to the unit. Records of earlier
// runs must be read this way, because recovery may not have checked them. It may wait for the disk.
// The copy of a shifted record (format.IsShifted) gets the queue offset of its unit.
//
// On error it returns dst unchanged: ErrOutOfRange if the record has expired, ErrNoRecord if record
// or unit is corrupt and should be skipped, or an I/O error.
func (q *Queue) ReadRecord(dst []byte, offset message.QueueOffset, u format.Unit, v *message.View) ([]byte, error) {
	if a := q.archiveOf(offset); a != nil {
		return a.ReadRecord(dst, offset, u, v)
	}
	b, err := q.readFromLog(dst, offset, u, v)
	// The log file may be deleted although offset is not below Min yet, because Min follows the log
	// with a delay. The record may then be moved, or in the tier.
	if errors.Is(err, base.ErrOutOfRange) {
		if a := q.beforeLog(); a != nil {
			return a.ReadRecord(dst, offset, u, v)
		}
	}
	return b, err
}

func (q *Queue) readFromLog(dst []byte, offset message.QueueOffset, u format.Unit, v *message.View) ([]byte, error) {
	t := q.table
	if u.Valid() && u.Phy < t.log.MinPhy() {
		return dst, base.ErrOutOfRange
	}
	// A hidden unit is no new corruption. It may stand for a record that a power cut has taken.
	if u.Hidden() {
		return dst, base.ErrNoRecord
	}
	if end := t.log.Confirmed(); !u.Valid() || u.Phy >= end || int64(u.Size) > min(int64(end-u.Phy), t.set.SegmentBytes) {
		return dst, q.reportCorrupt(offset, u, errors.New("the ConsumeQueue entry is invalid or points outside the log"))
	}
	n := min(int(u.Size), max(commitlog.RecordFirstBytes, cap(dst)-len(dst)))
	b, err := t.log.ReadAtMost(dst, u.Phy, n)
	isPartial := err == nil && n < int(u.Size)
	if isPartial && format.HasPhyOffset(b[len(dst):], u.Phy) && binary.BigEndian.Uint32(b[len(dst):]) == uint32(u.Size) {
		// The record's own header confirms the size in the unit, so read the whole record. The
		// first read was kept short because a corrupt unit can have a huge size.
		b, err = t.log.ReadAtMost(dst, u.Phy, int(u.Size))
	}
	if err != nil {
		return dst, err
	}
	if err = message.ParseView(b[len(dst):], v); err == nil {
		err = t.log.Validate(b[len(dst):], v, u.Phy)
	}
	_, isInHole := format.CorruptRangeAt(t.holes, u.Phy)
	switch {
	case err != nil && isInHole, q.source != nil && (t.corrupt[u.Phy] || (err == nil && v.IsFiller())):
		// Recovery hides holes, corrupt records and fillers only in ordinary queues. A light queue
		// can still have a unit that points there, which is skipped here without a new report.
		return dst, base.ErrNoRecord
	case errors.Is(err, message.ErrTornTail) && format.HasPhyOffset(b[len(dst):], u.Phy), err == nil && v.Size != u.Size:
		return dst, q.reportCorrupt(offset, u, errors.New("the record's size differs from the size in its ConsumeQueue entry"))
	case err != nil:
		return dst, q.reportCorrupt(offset, u, err)
	case q.ownsShifted(offset, v):
		// Clients commit the offset in the record, so the claimed offset would make them skip
		// messages. A half message keeps that offset, because producers and op messages name it so.
		if q.topic != message.HalfTopic {
			v.SetQueueOffset(b[len(dst):], offset)
		}
	case !q.owns(offset, v):
		return dst, q.reportCorrupt(offset, u, fmt.Errorf("the ConsumeQueue entry points to a record that belongs to "+
			"offset %d of queue %d of topic %.127q", v.QueueOffset, v.QueueID, v.Topic))
	case q.source != nil && t.Expired(v):
		return dst, base.ErrOutOfRange
	}
	return b, nil
}

// ownsShifted reports whether v, to which the unit at offset points, is a shifted record of q. If v
// also has the unit that it claims, the unit at offset is corrupt instead.
func (q *Queue) ownsShifted(offset message.QueueOffset, v *message.View) bool {
	if !format.IsShifted(offset, v.QueueOffset) || !v.IsAt(q.topic, q.id, v.QueueOffset) {
		return false
	}
	claimed, err := q.LogUnitAt(v.QueueOffset)
	return v.PhyOffset >= q.startOffset && (err != nil || claimed.Phy != v.PhyOffset)
}

// FindUnit returns the offset of the unit that points to the record at phy. That is claimed, the
// last queue offset that the record's header names, unless the record is shifted
// (format.IsShifted). found is false if [Min, Max) has no such unit. It may wait for the disk.
func (q *Queue) FindUnit(phy message.PhyOffset, claimed message.QueueOffset) (offset message.QueueOffset, found bool, err error) {
	offset = claimed
	u, err := q.LogUnitAt(offset)
	if end := min(claimed, q.Max()); (u.Phy != phy || !u.Valid()) && end > q.Min() {
		if offset, err = q.SearchNearEnd(q.Min(), end, phy); err == nil {
			u, err = q.LogUnitAt(offset)
		}
	}
	if errors.Is(err, base.ErrOutOfRange) {
		return 0, false, nil
	}
	pointsToRecord := u.Valid() && !u.IsPreBlank() && u.Phy == phy
	return offset, pointsToRecord && (offset == claimed || format.IsShifted(offset, claimed)), err
}
