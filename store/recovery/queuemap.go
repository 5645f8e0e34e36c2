package recovery

import "peregrine/store/consumequeue"

// queueMap is a map with queues as keys, backed by a slice. The scan consults several for every
// record, and with thousands of queues hashing would take a third of its time. The zero value is
// empty.
type queueMap[T any] struct{ entries []queueEntry[T] }

type queueEntry[T any] struct {
	queue *consumequeue.Queue // nil if the entry is unused
	value T
}

func (m *queueMap[T]) lookup(q *consumequeue.Queue) (value T, ok bool) {
	if i := q.Serial(); i < len(m.entries) {
		return m.entries[i].value, m.entries[i].queue != nil
	}
	return value, false
}

func (m *queueMap[T]) get(q *consumequeue.Queue) T {
	value, _ := m.lookup(q)
	return value
}

func (m *queueMap[T]) set(q *consumequeue.Queue, value T) {
	for len(m.entries) <= q.Serial() {
		m.entries = append(m.entries, queueEntry[T]{})
	}
	m.entries[q.Serial()] = queueEntry[T]{q, value}
}

func (m *queueMap[T]) all(yield func(*consumequeue.Queue, T) bool) {
	for i := 0; i < len(m.entries); i++ {
		if e := m.entries[i]; e.queue != nil && !yield(e.queue, e.value) {
			return
		}
	}
}
