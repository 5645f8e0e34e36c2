package consumequeue

import (
	"peregrine/internal/message"
	"peregrine/store/format"
)

// The topic attribute reserve.time hides the start of a queue, up to its floor. Readers that go by
// queue offset see that in First. Those that come to a record in another way, through the index or
// a light queue, ask Table.Expired.

// Expire hides the messages before the first that was stored at or after t, provided that one of
// them is in the log or moved. If t is earlier than in the last call, messages can come back: the
// clock may have been ahead. It returns First before and after. It may wait for the disk, and calls
// must not overlap.
func (q *Queue) Expire(t message.Millis) (from, to message.QueueOffset) {
	from = q.First()
	floor := message.QueueOffset(q.floor.Load())
	if t < q.expiredAt {
		floor = 0
	}
	q.expiredAt = t

	low := max(floor, q.Min())
	if x := q.Moved(); x.End > 0 && max(floor, x.First) < low {
		// The moved records come first, and the clock steps among them are no longer known.
		if at, _ := q.searchTime(max(floor, x.First), min(x.End, low), t, false); at > max(floor, x.First) {
			floor = at
			q.table.raiseExpiredEnd(q.table.log.MinPhy())
		}
	}
	if at := q.firstUnexpired(low, t); at > low {
		floor = at
		if u, err := q.LogUnitAt(at - 1); err == nil && !u.IsPreBlank() {
			q.table.raiseExpiredEnd(u.Phy + 1)
		} else {
			q.table.raiseExpiredEnd(q.table.log.Wrote())
		}
	}
	q.floor.Store(int64(floor))
	return from, q.First()
}

// Unexpire undoes Expire.
func (q *Queue) Unexpire() { q.floor.Store(0) }

// firstUnexpired returns the offset of the first message from low on that is not older than t, or
// Max. It returns low if that cannot be determined.
//
// A message that was stored while the clock was behind looks older than it is. But it is newer than
// all before it in the log, so its age counts from the highest store time that had been reached.
func (q *Queue) firstUnexpired(low message.QueueOffset, t message.Millis) message.QueueOffset {
	log := q.table.log
	from, end := low, q.Max()
	if stored, _ := q.logStoreTimeAt(low); stored < 0 || stored >= t {
		return low
	}
	for _, step := range log.AllClockSteps() {
		// Ignore a clock step whose earlier records have all been deleted, and whose time is still
		// in the future. The clock was wrongly ahead then, and expiry must not be suspended until
		// it reaches that time.
		if step.Phy <= log.MinPhy() && step.Before > log.Now() {
			continue
		}
		at, err := q.Search(from, end, step.Phy)
		if err != nil {
			return low
		}
		if step.Before >= t {
			end = at
			break
		}
		from = at
	}

	// Store times are sorted between two steps.
	at, _ := q.searchTime(from, end, t, false)
	return q.BatchStart(at)
}

func (t *Table) raiseExpiredEnd(end message.PhyOffset) {
	t.expiredEnd.Store(max(t.expiredEnd.Load(), int64(end)))
}

// Expired reports whether Expire has hidden a record.
func (t *Table) Expired(v *message.View) bool {
	if t.expiredEnd.Load() == 0 {
		return false
	}
	q := t.Lookup(v.Topic, v.QueueID)
	return q != nil && int64(v.QueueOffset) < q.floor.Load()
}

// SharesExpiry reports whether q is a virtual queue whose messages may be missing because Expire
// has hidden them in their own topics. A virtual queue can have messages of any topic.
func (q *Queue) SharesExpiry() bool { return q.IsVirtual() && q.table.expiredEnd.Load() > 0 }

// mayHaveExpired reports whether the record of a virtual queue's unit must be read to know if it is
// still served. The unit does not tell which topic it belongs to.
//
// hot: 0 allocs, no locks
func (q *Queue) mayHaveExpired(u *format.Unit) bool {
	return q.source != nil && int64(u.Phy) < q.table.expiredEnd.Load()
}
