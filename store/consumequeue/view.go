package consumequeue

import (
	"peregrine/internal/message"
	"peregrine/store/format"
)

// A view is a Queue for reading a light message queue, whose units are kept elsewhere. It is in no
// table and has no files, so it costs nothing once its readers have dropped it. Its owner makes the
// changes, one at a time.

// Source fills dst with the units of a light queue, starting at from. An offset without a unit gets
// a pre-blank one. It may wait for the disk, and is safe for concurrent use.
type Source func(name string, dst []format.Unit, from message.QueueOffset) error

// NewView returns a view of the light queue that has the offsets [first, end).
func (t *Table) NewView(name string, source Source, first, end message.QueueOffset) *Queue {
	q := &Queue{topic: name, table: t, source: source, firstFile: -1}
	q.seq.Disable()
	q.firstOwn.Store(-1)
	q.setEnd(end)
	q.min.Store(int64(first))
	return q
}

// IsView reports whether NewView has made q.
func (q *Queue) IsView() bool { return q.source != nil }

// ExtendView makes a unit visible that the source has at offset, which is at least Max.
func (q *Queue) ExtendView(offset message.QueueOffset, u format.Unit) {
	q.ringMu.Lock()
	defer q.ringMu.Unlock()
	if q.ring.units == nil {
		q.ring.units = make([]format.Unit, viewRingUnits)
	}
	q.ring.push(offset, []format.Unit{u})
	q.seq.Reset(offset + 1)
	q.max.Store(int64(offset + 1))
}

// TrimView sets Min, which must not exceed Max.
func (q *Queue) TrimView(first message.QueueOffset) { q.min.Store(int64(first)) }

// DeleteView makes Gone report true.
func (q *Queue) DeleteView() { q.gone.Store(true) }

func (q *Queue) readSource(dst []format.Unit, from, end message.QueueOffset) (int, error) {
	dst = dst[:max(0, min(int64(len(dst)), int64(end-from)))]
	if err := q.source(q.topic, dst, from); err != nil {
		return 0, err
	}
	return len(dst), nil
}

// owns reports whether v is the record of the unit at offset.
func (q *Queue) owns(offset message.QueueOffset, v *message.View) bool {
	if q.source != nil {
		return v.InLightQueue(q.topic, offset)
	}
	coversOffset := offset >= v.QueueOffset && offset-v.QueueOffset < v.Count()
	return coversOffset && v.QueueID == q.id && string(v.Topic) == q.topic
}
