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

// damageNotes holds what readers met that is damaged although the start took the directory as it was: a clean stop, or a kill on the
// same boot, promises that nobody but peregrine wrote, not that no disk forgot and nobody overwrote anything.
type damageNotes struct {
	found atomic.Int64
	mu    sync.Mutex // leaf
	// noted bounds reports to one a place. Full, further places are read as well as before but not noted any more.
	noted map[damagedPlace]struct{}
}

// damagedPlace is where a queue cannot show what it should.
type damagedPlace struct {
	queue *Queue
	at    message.QueueOffset
}

// DamageNoted returns how many damaged records and queue entries readers met since the start, at most corruptReportsMax. Any goroutine.
func (t *Table) DamageNoted() int64 { return t.damage.found.Load() }

// noteDamaged notes that what the queue has at offset cannot be shown: its entry u or the record that it names is damaged, or they do
// not belong together. It returns ErrNoRecord with why. From the first place on the state file says that the next start may trust
// nothing (also one after kill -9): it looks at every record, and mends what can be.
func (q *Queue) noteDamaged(offset message.QueueOffset, u format.Unit, why error) error {
	t := q.table
	if n := t.damage.note(damagedPlace{q, offset}); n > 0 {
		file := ""
		if f := t.log.Segments().At(u.Phy); f != nil {
			file = f.Path
		}
		at := int64(offset) * format.UnitBytes
		t.logger.Warn("a queue entry or its record is damaged and stepped over; dump --verify lists what else is, the next start looks at every record",
			"topic", q.topic, "queue", q.id, "offset", offset, "file", file, "position", int64(u.Phy), "bytes", u.Size,
			"entry", q.filePath(at-at%t.set.QueueFileBytes), "at", at%t.set.QueueFileBytes, "reason", why.Error())
		if n == 1 {
			t.onCorrupt()
		}
	}
	return fmt.Errorf("%w: %w", base.ErrNoRecord, why)
}

// note remembers a place and returns how many there are now, 0 when it was noted before.
func (d *damageNotes) note(p damagedPlace) int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	if _, known := d.noted[p]; known || len(d.noted) >= corruptReportsMax {
		return 0
	}
	if d.noted == nil {
		d.noted = map[damagedPlace]struct{}{}
	}
	d.noted[p] = struct{}{}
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
		return dst, q.noteDamaged(offset, u, errors.New("no record can be there"))
	}
	n := min(int(u.Size), commitlog.RecordFirstBytes)
	b, err := t.log.ReadAtMost(dst, u.Phy, n)
	if err == nil && n < int(u.Size) && format.NamesPosition(b[len(dst):], u.Phy) && binary.BigEndian.Uint32(b[len(dst):]) == uint32(u.Size) {
		b, err = t.log.ReadAtMost(dst, u.Phy, int(u.Size)) // a damaged length does not cost memory
	}
	if err != nil {
		return dst, err
	}
	if err = message.ParseView(b[len(dst):], v); err == nil {
		err = format.RecordFault(v, u.Phy)
	}
	switch {
	case errors.Is(err, message.ErrTornTail) && format.NamesPosition(b[len(dst):], u.Phy), err == nil && v.Size != u.Size:
		return dst, q.noteDamaged(offset, u, errors.New("the record there has another length"))
	case err != nil:
		return dst, q.noteDamaged(offset, u, err)
	case v.QueueOffset != offset || v.QueueID != q.id || string(v.Topic) != q.topic:
		return dst, q.noteDamaged(offset, u, fmt.Errorf("the record there says that it is number %d of queue %d of topic %.127q", v.QueueOffset, v.QueueID, v.Topic))
	}
	return b, nil
}
