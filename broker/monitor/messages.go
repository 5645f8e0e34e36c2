package monitor

import (
	"errors"
	"math"
	"slices"

	"peregrine/internal/message"
	"peregrine/store"
)

// Queue describes one queue of a topic.
type Queue struct {
	First, End message.QueueOffset
	LastStored message.Millis // 0 if it is empty
}

// Queue returns the state of a queue. One that was never written is empty.
func (m *Monitor) Queue(topic string, id message.QueueID) (state Queue) {
	if q := m.o.Store.LookupQueue([]byte(topic), id); q != nil {
		state.First = q.First()
		state.End = q.Max()
		stored, _ := q.StoreTimeAt(state.End - 1)
		state.LastStored = max(stored, 0)
	}
	return state
}

// Retained returns the number of messages in the queues of each topic.
func (m *Monitor) Retained() map[string]int64 {
	counts := map[string]int64{}
	for q := range m.o.Store.Queues {
		first := q.First()
		counts[q.Topic()] += int64(q.Max() - first)
	}
	return counts
}

// MessageAt returns the message at a log offset. ok is false if no queue refers to that offset.
func (m *Monitor) MessageAt(at message.PhyOffset) (v message.View, ok bool, err error) {
	err = store.Await(func() error {
		_, err := m.o.Store.ReadMessage(at, &v, m.o.Engine.WaitDispatched)
		return err
	})
	if isMissing(err) {
		return v, false, nil
	}
	return v, err == nil, err
}

// MessageIn returns the message at a queue offset. ok is false if it is deleted, corrupt or not yet
// visible.
func (m *Monitor) MessageIn(topic string, id message.QueueID, offset message.QueueOffset) (v message.View, ok bool, err error) {
	q := m.o.Store.LookupQueue([]byte(topic), id)
	if q == nil || offset < q.First() || offset >= q.Max() {
		return v, false, nil
	}
	err = store.Await(func() error {
		u, err := q.UnitAt(offset)
		if err == nil {
			_, err = new(store.MessageReader).Read(q, nil, offset, u, &v)
		}
		return err
	})
	if isMissing(err) {
		return v, false, nil
	}
	return v, err == nil, err
}

func isMissing(err error) bool {
	return errors.Is(err, store.ErrNoRecord) || errors.Is(err, store.ErrOutOfRange)
}

// ErrNoIndex is the error of MessagesByKey if the configuration disables key queries.
var ErrNoIndex = errors.New("queries by key are switched off by indexFileReadEnable")

// MessagesByKey returns the newest messages of a topic that have a key or a client's message id,
// newest first. complete is false if there may be others, because of the limits or because the
// index is being rebuilt.
func (m *Monitor) MessagesByKey(topic, key string, count, bytes int) (found []message.View, complete bool, err error) {
	var result *store.IndexResult
	_, rebuilding := m.o.Engine.IndexLag()
	err = store.Await(func() (err error) {
		result, err = m.o.Store.Query(store.IndexQuery{Topic: topic, Key: key, End: math.MaxInt64, Max: count, BytesMax: bytes})
		return err
	})
	if err == nil && result == nil {
		err = ErrNoIndex
	}
	if err != nil {
		return nil, false, err
	}
	for rest := result.Body; len(rest) > 0; {
		var v message.View
		if err := message.ParseView(rest, &v); err != nil {
			return nil, false, err
		}
		found, rest = append(found, v), rest[v.Size:]
	}
	slices.Reverse(found)
	return found, len(found) < count && !rebuilding && !result.Truncated && !result.Recovering && !result.Corrupt, nil
}
