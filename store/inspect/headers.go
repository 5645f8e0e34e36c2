package inspect

import (
	"fmt"

	"peregrine/internal/message"
	"peregrine/internal/terminal"
	"peregrine/store/format"
)

// No CRC covers a record's header, so its corruption needs other evidence: an earlier recovery
// (VerifyOptions.Known), a sysFlag that contradicts the queue, or a unit elsewhere that points to
// the record while the unit it claims does not. In the last case a neighbouring unit must be
// correct, which rules out renamed queues and units shifted by Apache. Records without such a
// neighbour are left to recovery.

// provesCorruptHeader reports whether the unclaimed unit at off shows that its record, which is in
// v.peek, has a corrupt header.
func (v *verifier) provesCorruptHeader(q *queueState, off message.QueueOffset, u Unit) (bool, error) {
	view := &v.peek.View
	if view.Size != u.Size || view.IsFiller() {
		return false, nil
	}
	own := view.QueueID == q.id && string(view.Topic) == q.topic
	if !format.EntersQueue(view.SysFlag) || (own && view.QueueOffset == off) {
		return !format.EntersQueue(view.SysFlag), nil
	}
	if claimed := v.queues[string(view.Topic)][view.QueueID]; claimed != nil {
		there, err := v.unit(claimed, view.QueueOffset)
		if err != nil || (there.Phy == u.Phy && there.Size == u.Size) {
			return false, err
		}
	}
	return v.neighbourMatches(q, off)
}

// neighbourMatches reports whether the unit after off, or the one before if off is last, matches
// its record. It restores v.peek.
func (v *verifier) neighbourMatches(q *queueState, off message.QueueOffset) (bool, error) {
	phy := v.peek.View.PhyOffset
	at := off + 1
	u, err := v.unit(q, at)
	if err == nil && !u.Valid() {
		at = off - 1
		u, err = v.unit(q, at)
	}
	if err != nil {
		return false, err
	}
	if !u.Valid() || u.IsPreBlank() || u.Phy == phy {
		return false, nil
	}
	status, err := v.peek.read(u.Phy)
	view := &v.peek.View
	agrees := status == format.RecordValid && view.IsAt(q.topic, q.id, at)
	if err == nil {
		_, err = v.peek.read(phy)
	}
	return agrees, err
}

// reportCorruptHeader reports a record once. q and off are its true location; q is nil if that is
// unknown.
func (v *verifier) reportCorruptHeader(view *message.View, q *queueState, off message.QueueOffset) {
	if v.headers[view.PhyOffset] {
		return
	}
	v.headers[view.PhyOffset] = true
	v.report.Corrupt++
	claims := fmt.Sprintf("%s queue %d offset %d", terminal.Printable(string(view.Topic)), view.QueueID, view.QueueOffset)
	if !format.EntersQueue(view.SysFlag) {
		claims = fmt.Sprintf("sysFlag %#x, which excludes it from the queues", view.SysFlag)
	}
	f := v.d.locate(&Finding{Level: Fault, Kind: KindRecord, Count: int64(view.Size), Apache: "Apache RocketMQ does not detect this"},
		view.PhyOffset)
	d := Corruption{Phy: view.PhyOffset, Bytes: int64(view.Size), Reason: "corrupt header: claims " + claims, Header: true,
		StoreTime: view.StoreTimestamp, PropertyCRC: view.HasPropertyCRC()}
	if q != nil {
		f.setMessage(q.topic, q.id, off)
		d.Record = true
		d.Topic = q.topic
		d.Queue = q.id
		d.Offset = off
		d.SysFlag = view.SysFlag &^ message.SysFlagTransactionMask
	}
	v.found(f.format("%d bytes skipped: %s", d.Bytes, d.Reason))
	if v.o.Corrupt != nil {
		v.o.Corrupt(d)
	}
}
