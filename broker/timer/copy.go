package timer

import (
	"bytes"
	"errors"
	"sync/atomic"

	"peregrine/broker/delay"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
)

// copier is how far the timer queue is copied to the pendingSet. Service.mu guards it,
// but any goroutine may read the atomic fields.
type copier struct {
	queue *store.Queue // the one to which the offsets refer
	// renumberings is the value of queue.Renumberings for which the offsets are valid.
	renumberings int64
	// next is the queue offset of the next record to copy. Stats reads it.
	next atomic.Int64
	// savedNext is the value of next in the last checkpoint. Retention keeps the records from there
	// on.
	savedNext atomic.Int64
	// copied is the log offset of the end of the last record that was copied.
	copied     message.PhyOffset
	copiedTime message.Millis      // store time of the last record that was copied
	startEnd   message.QueueOffset // end of the queue at Recover or promotion, with any reserved offsets
	ready      bool                // the queue is copied up to startEnd
	units      [unitsPerRead]store.Unit
}

// position returns the offset of the next record to copy.
func (c *copier) position() message.QueueOffset { return message.QueueOffset(c.next.Load()) }

// resume fits the saved position to q, which may be nil, and reports whether that moved it back.
func (c *copier) resume(q *store.Queue) (movedBack bool) {
	saved := c.position()
	next := saved
	if q == nil {
		next = 0
	} else {
		c.startEnd = q.Next()

		// The unit before the position must be that of a copied record. If it is not, the queue has
		// lost units or was rebuilt with other offsets. Starting over copies nothing twice, because
		// copyBatch skips the records before copied.
		if next != q.Min() {
			if u, err := q.UnitAt(next - 1); err != nil || u.Phy >= c.copied {
				next = q.Min()
			}
		}
	}

	c.next.Store(int64(next))
	c.savedNext.Store(int64(next))
	return next < saved
}

// skipTo moves the copier to the offset next of the timer queue q, without reading the records
// before it. It does nothing if q has no unit just before next.
func (c *copier) skipTo(q *store.Queue, next message.QueueOffset) {
	if u, err := q.LogUnitAt(next - 1); err == nil && !u.Hidden() {
		c.next.Store(int64(next))
		c.copied = u.Phy + message.PhyOffset(u.Size)
	}
}

// attach makes the offsets refer to q. After a deletion of the timer topic that is a new queue,
// which starts at 0.
func (c *copier) attach(q *store.Queue) {
	if c.queue != nil && c.queue != q {
		c.startEnd = 0
		c.next.Store(0)
		c.savedNext.Store(0)
	}
	c.queue = q

	// After a slave has renumbered the queue, new records get offsets that the copier has passed.
	// So start over, as in resume.
	if n := q.Renumberings(); n != c.renumberings {
		c.renumberings = n
		c.next.Store(0)
	}
}

// firstRecordFrom returns the log offset of the first record of q at or after next, or
// statelog.Nothing. q may be nil.
func firstRecordFrom(q *store.Queue, next message.QueueOffset) message.PhyOffset {
	if q == nil {
		return statelog.Nothing
	}
	next = max(next, q.Min())
	if next >= q.Max() {
		return statelog.Nothing
	}
	u, err := q.UnitAt(next)
	if err != nil {
		return 0 // the record could be anywhere
	}
	return u.Phy
}

// horizon returns the time up to which timers may be delivered. A timer that is due later may have
// a recall in the timer queue that has not been copied to the pending set yet, and must wait for
// the copier. The result is never after now, so it can only postpone a timer.
func (c *copier) horizon(q *store.Queue, now message.Millis) message.Millis {
	// After a start, the records from before it may recall or replace any timer in the runs.
	next := c.position()
	if q == nil || next >= min(c.startEnd, q.Max()) {
		c.ready = true
	}
	if !c.ready {
		return -1
	}

	// A recall is accepted only before its timer is due. So once a record that was stored at time t
	// is copied, so are the recalls of the timers that are due by t. Next also counts the records
	// that are not dispatched yet.
	if q != nil && max(next, c.startEnd) < q.Next() {
		return min(now, c.copiedTime)
	}
	return now
}

// copyBatch copies a batch of records from the timer queue to the memtable, the part of the pending
// timers that is in memory. It reports whether more records are waiting.
func (s *Service) copyBatch() (more bool, err error) {
	q := s.queue()
	if q == nil {
		return false, nil
	}
	s.copier.attach(q)

	// The position is kept after an error too, so that the records before it are not read again.
	next := max(s.copier.position(), q.Min())
	defer func() { s.copier.next.Store(int64(next)) }()

	// A full memtable pauses the copier. That bounds the memory, and retention keeps the rest.
	c := q.Cursor(next, next+message.QueueOffset(batchMax), s.copier.units[:], store.Blocking)
	for !s.pending.full() && c.Next() && q.Renumberings() == s.copier.renumberings {
		// Skip the records before copier.copied, which are in the pending set already. The cursor
		// meets them again if resume has moved the position back.
		if u := c.Unit(); !u.Hidden() && u.Phy >= s.copier.copied {
			if err := s.copyRecord(q, next, u); err != nil {
				return false, err
			}
		}
		next++
		s.follower.Changed()
	}
	return next < q.Max(), c.Err()
}

func (s *Service) copyRecord(q *store.Queue, offset message.QueueOffset, u *store.Unit) (err error) {
	var v message.View
	s.buf.record, err = q.ReadRecord(s.buf.record[:0], offset, *u, &v)

	// A corrupt record would block all later timers. Any other error may pass, and is retried.
	if delay.IsLost(err) {
		s.skipped(u.Phy, err)
		return nil
	} else if err != nil {
		return err
	}

	s.copier.copied = u.Phy + message.PhyOffset(v.Size)
	s.copier.copiedTime = v.StoreTimestamp
	k, ok := appendKey(s.buf.text[:0], v.Properties, u.Phy, kindTimer)
	s.buf.text = k
	switch {
	case !ok:
		s.skipped(u.Phy, errors.New("the record has no valid TIMER_OUT_MS and REAL_TOPIC"))
	case bytes.HasPrefix(k.topic(), []byte(topics.RevivePrefix)):
		// This is a POP checkpoint or ack of Apache RocketMQ, which package pop takes over.
	case s.deliveredElsewhere(k):
		// Apache RocketMQ or the master is done with it.
	default:
		s.add(k, s.buf.record)
	}

	// A recall that a producer has sent applies to its whole second; see second.go. Check that
	// entry separately. Apache RocketMQ or the master may be past the recall's own time, but not
	// yet past a timer that is due later in the same second.
	if ok && isSentRecall(k, &v) {
		if wide := secondKey(secondOf(k.due()), k.name(), k.phy()); !s.deliveredElsewhere(wide) {
			s.add(wide, nil)
		}
	}
	return nil
}

// add puts an entry into the memtable, the part of the pending timers that is in memory. It copies
// k and record.
func (s *Service) add(k key, record []byte) {
	s.pending.push(newEntry(k, record))
	s.follower.Changed()
	if k.kind() == kindTimer {
		s.counters.enqueued.Add(1)
		s.published.count(k.topic(), 1)
	}
}
