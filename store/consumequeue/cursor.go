package consumequeue

import (
	"errors"
	"iter"

	"peregrine/internal/message"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// ReadMode selects whether a Cursor may wait for the disk.
type ReadMode uint8

const (
	// NonBlocking reads the queue's ring and the page cache only, so it is safe on an event loop.
	// It yields only units written by this process; the records of older units have not been
	// validated (see Queue.ReadRecord).
	NonBlocking ReadMode = iota
	// Blocking reads the files when the ring does not have the units.
	Blocking
)

// ErrWouldBlock stops a NonBlocking cursor at a unit that is not in memory.
var ErrWouldBlock = errors.New("store: the ConsumeQueue entry is not in memory")

// Cursor iterates over the units of a queue in offset order, hidden units included:
//
//	c := q.Cursor(from, q.Max(), buf, Blocking)
//	for c.Next() {
//		use(c.Offset(), c.Unit())
//	}
//	resumeAt, err := c.Offset(), c.Err()
//
// A Cursor is not safe for concurrent use.
type Cursor struct {
	q     *Queue
	buf   []format.Unit
	first message.QueueOffset // offset of buf[0]
	end   message.QueueOffset
	i, n  int                 // buf[i] is the current unit; buf[:n] is filled
	batch int                 // size of the next read
	skip  message.QueueOffset // offsets to omit after buf[:n]; see Collapse
	mode  ReadMode
	err   error

	consumer *Consumer // see ReadFor
}

// Cursor returns a cursor over the offsets [from, end); it also stops at Max. The cursor reads into
// buf, which must not be empty. buf escapes to the heap, so hot paths should reuse one. The
// gaps of an Archive are skipped, and move end by as much.
//
// hot: 0 allocs
func (q *Queue) Cursor(from, end message.QueueOffset, buf []format.Unit, mode ReadMode) Cursor {
	return Cursor{q: q, buf: buf, first: from, end: end, batch: len(buf), mode: mode}
}

// ReadFor makes a Blocking cursor read for a Consumer, so that Err may be a *PendingError.
func (c *Cursor) ReadFor(consumer *Consumer) {
	if c.mode == Blocking {
		c.consumer = consumer
	}
}

// Expect limits the next read to n units, for callers that will probably stop there. Each later
// read is four times as large, up to the whole buffer. So a filter that skips few units causes
// little needless reading, and a filter that skips most units causes few system calls.
func (c *Cursor) Expect(n int) { c.batch = max(1, min(n, len(c.buf))) }

// Next advances to the next unit. It returns false at the end of the range or on an error.
//
// hot: 0 allocs, inlined
func (c *Cursor) Next() bool {
	c.i++
	return c.i < c.n || c.fill()
}

// Unit returns the current unit. It is valid until the next call to Next.
func (c *Cursor) Unit() *format.Unit { return &c.buf[c.i] }

// Offset returns the offset of the current unit or, once Next has returned false, the first offset
// that was not yielded.
func (c *Cursor) Offset() message.QueueOffset { return c.first + message.QueueOffset(c.i) }

// Err returns why Next returned false: nil at the end of the range, ErrWouldBlock in NonBlocking
// mode, and ErrOutOfRange (below Min) or an I/O error in Blocking mode.
func (c *Cursor) Err() error { return c.err }

func (c *Cursor) fill() bool {
	c.first += message.QueueOffset(c.n) + c.skip
	c.i = 0
	c.n = 0
	c.skip = 0
	if c.first >= c.end || c.err != nil {
		return false
	}
	dst := c.buf[:min(uint64(c.batch), uint64(c.end-c.first))]
	c.Expect(4 * c.batch)
	if c.consumer != nil {
		var readable int
		readable, c.err = c.consumer.beforeUnits(c.q, c.first, len(dst))
		if c.err != nil {
			return false
		}
		dst = dst[:readable]
	}
	if c.q.HasArchive() || c.q.Tier() != nil || c.q.hasMoved() {
		c.fillWithArchive(dst)
	} else {
		c.n, c.err = c.q.readBatch(dst, c.first, c.mode)
	}
	// Retention may have taken the offset out of the log during the read.
	if c.err != nil && c.mode == Blocking && c.first < c.q.Min() && c.q.hasMoved() && errors.Is(c.err, base.ErrOutOfRange) {
		c.fillWithArchive(dst)
	}
	return c.n > 0
}

// UnitAt returns the unit at offset, or ErrOutOfRange outside [First, Max) and in a gap. It may
// wait for the disk.
func (q *Queue) UnitAt(offset message.QueueOffset) (format.Unit, error) {
	a := q.archiveOf(offset)
	if a == nil {
		u, err := q.LogUnitAt(offset)
		// Check again. If Min has passed the offset during the read, the unit must come from the
		// archive or the tier instead.
		if a = q.archiveOf(offset); a == nil {
			return u, err
		}
	}
	var one [1]format.Unit
	first, n, err := a.Units(one[:], offset)
	if err == nil && (first != offset || n == 0) {
		err = base.ErrOutOfRange
	}
	return one[0], err
}

// LogUnitAt is UnitAt without regard to an Archive, so the unit points into the log.
func (q *Queue) LogUnitAt(offset message.QueueOffset) (format.Unit, error) {
	var one [1]format.Unit
	n, err := q.readBatch(one[:], offset, Blocking)
	if n == 0 && err == nil {
		err = base.ErrOutOfRange
	}
	return one[0], err
}

// FirstUnit is LogUnitAt(0), which decides where a new group starts. AppendUnits and CorrectMin
// keep that unit, so it rarely needs the disk.
func (q *Queue) FirstUnit() (format.Unit, error) {
	if u := q.firstUnit.Load(); u != nil && q.Min() == 0 && q.Max() > 0 {
		return *u, nil
	}
	return q.LogUnitAt(0)
}

// LogUnits iterates over the units from an offset on that point to a record in the log, whatever an
// Archive, a Tier or Expire show to consumers. It skips units that cannot be read, and may wait for
// the disk.
func (q *Queue) LogUnits(from message.QueueOffset) iter.Seq[format.Unit] {
	return func(yield func(format.Unit) bool) {
		var units [64]format.Unit
		for at, end := from, q.Max(); at < end; {
			at = max(at, q.Min())
			n, _ := q.readBatch(units[:], at, Blocking)
			for _, u := range units[:n] {
				if !u.Hidden() && !yield(u) {
					return
				}
			}
			at += message.QueueOffset(max(n, 1))
		}
	}
}

// readBatch reads units from the cheapest source that has them. It returns an error only if it read
// none.
func (q *Queue) readBatch(dst []format.Unit, from message.QueueOffset, mode ReadMode) (n int, err error) {
	n, inRing := q.Units(dst, from)
	switch {
	case inRing:
	case mode == Blocking:
		n, err = q.ReadUnits(dst, from)
	default:
		n, err = q.CachedUnits(dst, from), ErrWouldBlock
	}
	if n > 0 && mode == NonBlocking && q.mayHaveExpired(&dst[0]) {
		return 0, ErrWouldBlock
	}
	if n > 0 {
		return n, nil
	}
	return 0, err
}

// WarmNext has a record that follows shortly brought into the processor's cache, if it will be
// validated. The records of a queue lie far apart, so each would otherwise wait for the memory. A
// replay of 1 KiB messages ran at 0.65 of its rate without this.
//
// hot: 0 allocs, no locks; does not block
func (c *Cursor) WarmNext() {
	const distance = 2 // a short record is validated in less time than the memory takes
	if next := c.i + distance; next < c.n && c.q.needsValidation(c.buf[next]) {
		c.q.table.log.WarmRecord(c.buf[next])
	}
}
