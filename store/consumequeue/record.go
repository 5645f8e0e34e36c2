package consumequeue

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/store/commitlog"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// corruptionReports holds what readers met that is damaged although the start took the directory as it was: a clean stop, or a kill on the
// same boot, promises that nobody but peregrine wrote, not that no disk forgot and nobody overwrote anything.
type corruptionReports struct {
	found atomic.Int64
	mu    sync.Mutex // leaf
	// seen bounds reports to one a place. Full, further places are read as well as before but not noted any more.
	seen map[unitRef]struct{}
}

// unitRef is where a queue cannot show what it should.
type unitRef struct {
	queue *Queue
	at    message.QueueOffset
}

// CorruptionCount returns how many damaged records and queue entries readers met since the start, at most corruptReportsMax. Any goroutine.
func (t *Table) CorruptionCount() int64 { return t.reports.found.Load() }

// reportCorrupt notes that what the queue has at offset cannot be shown: its entry u or the record that it names is damaged, or they do
// not belong together. It returns ErrNoRecord with why. From the first place on the state file says that the next start may trust
// nothing (also one after kill -9): it looks at every record, and mends what can be.
func (q *Queue) reportCorrupt(offset message.QueueOffset, u format.Unit, cause error) error {
	t := q.table
	if n := t.reports.add(unitRef{q, offset}); n > 0 {
		file := ""
		if f := t.log.Segments().At(u.Phy); f != nil {
			file = f.Path
		}
		at := int64(offset) * format.UnitBytes
		t.logger.Warn("a queue entry or its record is damaged and stepped over; dump --verify lists what else is, the next start looks at every record",
			"topic", q.topic, "queue", q.id, "offset", offset, "file", file, "position", int64(u.Phy), "bytes", u.Size,
			"entry", q.filePath(at-at%t.set.QueueFileBytes), "at", at%t.set.QueueFileBytes, "reason", cause.Error())
		if n == 1 {
			t.onCorrupt()
		}
	}
	return fmt.Errorf("%w: %w", base.ErrNoRecord, cause)
}

// add remembers a place and returns how many there are now, 0 when it was noted before.
func (d *corruptionReports) add(p unitRef) int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	if _, known := d.seen[p]; known || len(d.seen) >= corruptReportsMax {
		return 0
	}
	if d.seen == nil {
		d.seen = map[unitRef]struct{}{}
	}
	d.seen[p] = struct{}{}
	return d.found.Add(1)
}

// ReadRecord appends the record that unit u of the queue, at offset, names to dst and decodes it into v, which aliases the result.
// Whoever shows what an earlier run wrote reads it this way: a start that takes the directory as peregrine left it looks at no
// record. It takes that record only, whole and undamaged. Otherwise dst is returned as it was, with
//   - ErrOutOfRange: retention deleted it,
//   - ErrNoRecord: it, or its unit, is damaged, which is noted; the reader steps over it,
//   - or what reading failed with.
//
// Any goroutine; it may wait for the disk.
func (q *Queue) ReadRecord(dst []byte, offset message.QueueOffset, u format.Unit, v *message.View) ([]byte, error) {
	t := q.table
	if u.Valid() && u.Phy < t.log.MinPhy() {
		return dst, base.ErrOutOfRange
	}
	if end := t.log.Confirmed(); !u.Valid() || u.Phy >= end || int64(u.Size) > min(int64(end-u.Phy), t.set.SegmentBytes) {
		return dst, q.reportCorrupt(offset, u, errors.New("no record can be there"))
	}
	n := min(int(u.Size), commitlog.RecordFirstBytes)
	b, err := t.log.ReadAtMost(dst, u.Phy, n)
	if err == nil && n < int(u.Size) && format.HasPhyOffset(b[len(dst):], u.Phy) && binary.BigEndian.Uint32(b[len(dst):]) == uint32(u.Size) {
		b, err = t.log.ReadAtMost(dst, u.Phy, int(u.Size)) // a damaged length does not cost memory
	}
	if err != nil {
		return dst, err
	}
	if err = message.ParseView(b[len(dst):], v); err == nil {
		err = format.ValidateRecord(v, u.Phy)
	}
	switch {
	case errors.Is(err, message.ErrTornTail) && format.HasPhyOffset(b[len(dst):], u.Phy), err == nil && v.Size != u.Size:
		return dst, q.reportCorrupt(offset, u, errors.New("the record there has another length"))
	case err != nil:
		return dst, q.reportCorrupt(offset, u, err)
	case v.QueueOffset != offset || v.QueueID != q.id || string(v.Topic) != q.topic:
		return dst, q.reportCorrupt(offset, u, fmt.Errorf("the record there says that it is number %d of queue %d of topic %.127q", v.QueueOffset, v.QueueID, v.Topic))
	}
	return b, nil
}
