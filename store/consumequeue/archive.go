package consumequeue

import (
	"peregrine/internal/message"
	"peregrine/store/format"
)

// Archive holds the older messages of a queue outside the log, so that they outlive it. Below its
// end it takes the place of the queue's units for Cursor, UnitAt, ReadRecord and searches by time.
// Its offsets may have gaps. Its methods are safe for concurrent use.
type Archive interface {
	// Bounds returns the offsets of the first message and after the last one, or zeros. Neither
	// decreases. It must not block.
	Bounds() (first, end message.QueueOffset)
	// Units fills dst with units that have consecutive offsets, starting with the first at or after
	// from, which is below the end. Their log offsets have a meaning only for ReadRecord.
	Units(dst []format.Unit, from message.QueueOffset) (first message.QueueOffset, n int, err error)
	// ReadRecord is like Queue.ReadRecord. u may be outdated or come from the queue itself.
	ReadRecord(dst []byte, offset message.QueueOffset, u format.Unit, v *message.View) ([]byte, error)
	// StoreTimeAt returns the store time and offset of the first message at or after from.
	StoreTimeAt(from message.QueueOffset) (message.Millis, message.QueueOffset, error)
}

// CompactedArchive is the Archive of a compaction topic. A missing offset, even before the first
// message, is a message that a later one has superseded, and so is no loss.
type CompactedArchive interface {
	Archive
	// Incomplete reports whether some missing offsets may instead be messages that only the master
	// has. It must not block.
	Incomplete() bool
}

// Compacted returns the queue's archive if that is compacted, and otherwise nil.
//
// hot: 0 allocs, no locks
func (q *Queue) Compacted() (c CompactedArchive) {
	if a := q.archive.Load(); a != nil {
		c, _ = (*a).(CompactedArchive)
	}
	return c
}

// SetArchive gives the queue an archive for the rest of its life.
func (q *Queue) SetArchive(a Archive) { q.archive.Store(&a) }

// HasArchive reports whether SetArchive was called.
//
// hot: 0 allocs, no locks
func (q *Queue) HasArchive() bool { return q.archive.Load() != nil }

// First is the first offset that consumers can read. Without an archive, a tier, moved
// records and Expire it equals Min.
//
// hot: 0 allocs, no locks
func (q *Queue) First() message.QueueOffset {
	floor := message.QueueOffset(q.floor.Load())
	if a := q.archive.Load(); a != nil {
		if first, end := (*a).Bounds(); end > 0 {
			return max(first, floor)
		}
	}
	return max(q.firstOutsideArchive(), floor)
}

// firstOutsideArchive returns the first offset that is in the log, in the tier or moved.
//
// hot: 0 allocs, no locks
func (q *Queue) firstOutsideArchive() message.QueueOffset {
	// Read the moved records last. A record is moved before Min passes it.
	first := q.Min()
	if t := q.Tier(); t != nil {
		first, _ = t.Bounds()
	}
	if x := q.Moved(); x.End > 0 {
		return min(first, x.First)
	}
	return first
}

// archiveOf returns what serves an offset in place of the log, or nil.
func (q *Queue) archiveOf(offset message.QueueOffset) Archive {
	if a := q.archive.Load(); a != nil {
		if _, end := (*a).Bounds(); offset < end {
			return *a
		}
	}
	if offset >= q.Min() {
		return nil
	}
	return q.beforeLog()
}

// beforeLog returns what serves the records that have left the log, or nil.
func (q *Queue) beforeLog() Archive {
	if q.Moved().End > 0 {
		return (*movedArchive)(q)
	}
	if t := q.Tier(); t != nil {
		return t
	}
	return nil
}

// fillWithArchive is the read of Cursor.fill for a queue that has records outside the log.
func (c *Cursor) fillWithArchive(dst []format.Unit) {
	for {
		// Read Min before archiveOf does. If Min passed the offset in between, the cursor would
		// skip records that have just left the log.
		first := max(c.first, c.q.Min())
		a := c.q.archiveOf(c.first)
		switch {
		case a == nil:
			c.n, c.err = c.q.readBatch(dst, first, c.mode)
		case c.mode == NonBlocking:
			c.err = ErrWouldBlock
		default:
			first, c.n, c.err = a.Units(dst, c.first)
		}
		if c.err != nil {
			return
		}
		hasOnlySkipped := a != nil && c.n == 0 && first > c.first
		c.end += first - c.first
		c.first = first
		if !hasOnlySkipped {
			return
		}
	}
}
