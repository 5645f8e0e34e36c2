package consumequeue

import (
	"errors"

	"peregrine/internal/message"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/moved"
)

// Name identifies the queue among the moved records.
func (q *Queue) Name() moved.Name {
	return moved.Name{Topic: q.topic, ID: q.id, IsLight: q.IsVirtual()}
}

// Moved describes the records of the queue that retention has moved out of the log.
//
// hot: 0 allocs, no locks
func (q *Queue) Moved() moved.Extent {
	if q.table == nil || q.Gone() {
		return moved.Extent{}
	}
	return q.table.moved.ExtentOf(q.Name())
}

// hasMoved reports whether some offsets before Min have moved records.
//
// hot: 0 allocs, no locks
func (q *Queue) hasMoved() bool {
	x := q.Moved()
	return x.End > 0 && x.First < q.Min()
}

// movedArchive is the Archive of the offsets before Min, for a queue that has moved records. If the
// queue has a tier too, the tier has some or all of the offsets that were not moved.
type movedArchive Queue

func (a *movedArchive) queue() *Queue { return (*Queue)(a) }

// Bounds implements Archive.
func (a *movedArchive) Bounds() (first, end message.QueueOffset) {
	q := a.queue()
	return q.firstOutsideArchive(), q.Min()
}

// next returns up to n entries from the first moved offset at or after from, and that offset. If
// there is none, the offset is Min.
func (a *movedArchive) next(from message.QueueOffset, n int) ([]moved.Entry, message.QueueOffset, error) {
	q := a.queue()
	// Read Min first. A record is moved before Min passes it, so in the other order this could
	// skip the records of a move that has happened in between.
	end := q.Min()
	entries, err := q.table.moved.Find(q.Name(), from, n)
	if len(entries) == 0 || entries[0].Offset >= end {
		return nil, max(from, end), err
	}
	return entries, entries[0].Offset, err
}

// Units implements Archive. If only a gap is left before Min, it returns Min and no unit.
func (a *movedArchive) Units(dst []format.Unit, from message.QueueOffset) (first message.QueueOffset, n int, err error) {
	entries, first, err := a.next(from, len(dst))
	if tier := a.queue().Tier(); err == nil && tier != nil && first > from {
		gap := dst[:min(int64(len(dst)), int64(first-from))]
		inTier, n, err := tier.Units(gap, from)
		if !errors.Is(err, base.ErrOutOfRange) && (err != nil || (n > 0 && inTier < first)) {
			return inTier, min(n, int(first-inTier)), err
		}
	}
	for i := range entries {
		dst[i] = entries[i].Unit
	}
	return first, len(entries), err
}

// ReadRecord implements Archive.
func (a *movedArchive) ReadRecord(dst []byte, offset message.QueueOffset, u format.Unit, v *message.View) ([]byte, error) {
	q := a.queue()
	b, err := q.table.moved.ReadRecord(dst, q.Name(), offset, v)
	if tier := q.Tier(); tier != nil && errors.Is(err, base.ErrOutOfRange) {
		return tier.ReadRecord(dst, offset, u, v)
	}
	if err == nil && q.source != nil && q.table.Expired(v) {
		return dst, base.ErrOutOfRange
	}
	return b, err
}

// StoreTimeAt implements Archive.
func (a *movedArchive) StoreTimeAt(from message.QueueOffset) (message.Millis, message.QueueOffset, error) {
	entries, first, err := a.next(from, 1)
	if tier := a.queue().Tier(); err == nil && tier != nil && first > from {
		if stored, at, err := tier.StoreTimeAt(from); err == nil && at < first {
			return stored, at, nil
		}
	}
	if err == nil && len(entries) == 0 {
		err = base.ErrOutOfRange
	}
	if err != nil {
		return -1, from, err
	}
	return entries[0].Stored, first, nil
}

// AfterLastGap returns the offset at which a reader at next continues: Min if no message is stored
// from next up to Min, and otherwise next. If no message follows such a gap, the queue would
// otherwise seem to have work for ever, and a held pop would search without end.
//
// hot: 0 allocs, no locks
func (q *Queue) AfterLastGap(next message.QueueOffset) message.QueueOffset {
	// Read Min before the ends of the copies. In the other order, a copy and then retention could
	// advance between the reads, and messages that have just been copied would be skipped.
	first := q.Min()
	movedEnd := q.Moved().End
	hasGaps := movedEnd > 0 || q.Compacted() != nil
	if next >= first || !hasGaps || q.Tier() != nil || next < movedEnd {
		return next
	}
	if a := q.archive.Load(); a != nil {
		if _, end := (*a).Bounds(); next < end {
			return next
		}
	}
	return first
}
