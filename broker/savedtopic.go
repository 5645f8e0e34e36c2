package broker

import (
	"context"
	"errors"
	"maps"
	"math"
	"slices"

	"peregrine/broker/delay"
	"peregrine/broker/tables/topics"
	"peregrine/broker/timer"
	"peregrine/broker/transaction"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// ErrNoSavedTopic means that a store from a backup does not have the topic.
var ErrNoSavedTopic = errors.New("the topic did not exist")

// SavedTopic reads one topic in a store from a backup, for wire.RequestRestoreTopic. It recovers
// the store as a slave does, and never starts the broker. So no port opens, nothing is delivered,
// and the same store always gives the same records in the same order.
type SavedTopic struct {
	Config wire.TopicConfig
	b      *Broker
	name   string

	// These are set by AddLate.
	late        map[message.QueueID][]message.Record // messages
	latePending []*message.View
	ended       map[message.PhyOffset]bool // the pending records whose message is in late
	recalled    map[string]bool            // the ids of timers

	// Survey sets the remaining fields.
	Counts struct{ Messages, Timers, Transactions, Retries, Bytes int64 }
	// Groups has the offsets at which each group continues.
	Groups map[string]map[message.QueueID]message.QueueOffset
	// Missed counts for each group the messages after its offsets that the store no longer has.
	Missed map[string]int64
	// HasGaps means that messages are missing within a queue, as after compaction. A restored queue
	// has no gaps. It ends at the same offset, so the messages before a gap get higher offsets. A
	// consumer that is still there then repeats messages, but skips none.
	HasGaps bool
	first   map[message.QueueID]message.QueueOffset // of each restored queue
}

// OpenSavedTopic recovers o.Store, which must be configured as a slave. It takes over the store.
func OpenSavedTopic(ctx context.Context, o Options, name string) (*SavedTopic, error) {
	b, err := New(o)
	if err != nil {
		return nil, errors.Join(err, o.Store.Close(false))
	}
	t := &SavedTopic{b: b, name: name, late: map[message.QueueID][]message.Record{}, ended: map[message.PhyOffset]bool{},
		recalled: map[string]bool{}}
	if err = b.Recover(o.Store.Recovery()); err == nil {
		b.transactions.Recover()
		err = errors.Join(b.pops.RecoverToRead(), b.timers.RecoverToRead(ctx))
	}
	if err == nil && !b.hasTopic(name) {
		err = ErrNoSavedTopic
	}
	if err != nil {
		t.Close()
		return nil, err
	}
	t.Config = *b.topics.Find(name).Config()
	return t, nil
}

// Close leaves the store unusable.
func (t *SavedTopic) Close() {
	t.b.AbortRecovery()
	_ = t.b.store.Close(false)
}

// LogEnd returns the offset from which AddLate needs the records.
func (t *SavedTopic) LogEnd() message.PhyOffset { return t.b.store.Wrote() }

// AddLate takes a record that the log has after the store's end, and before the topic's deletion
// has ended. The store must end before the deletion to have the topic's settings and groups, but
// sends are acknowledged until the deletion has taken effect, and timers are delivered for longer.
func (t *SavedTopic) AddLate(v *message.View) {
	destination, _ := message.GetProperty(v.Properties, message.PropertyRealTopic)
	isPending := slices.Contains([]string{message.TimerTopic, message.ScheduleTopic, topics.HalfTopic}, string(v.Topic))
	if string(v.Topic) != t.name && (!isPending || string(destination) != t.name) {
		return
	}
	v = cloneView(v)
	switch id, isRecall := message.GetProperty(v.Properties, message.PropertyTimerDelUniqKey); {
	case isRecall && string(v.Topic) == message.TimerTopic:
		t.recalled[string(id)] = true
	case isPending:
		t.latePending = append(t.latePending, v)
	case v.IsBatch():
		it := message.Batch(v.Body)
		for e, offset := (message.BatchElement{}), v.QueueOffset; it.Next(&e); offset++ {
			t.late[v.QueueID] = append(t.late[v.QueueID], v.Element(&e, offset))
		}
	default:
		t.late[v.QueueID] = append(t.late[v.QueueID], v.StoredRecord())
		if v.PreparedTransactionOffset > 0 {
			t.ended[v.PreparedTransactionOffset] = true
		}
	}
}

func cloneView(v *message.View) *message.View {
	record, clone := v.StoredRecord(), new(message.View)
	text := make([]byte, record.Size())
	record.EncodeTo(text)
	_ = message.ParseView(text, clone) // it has just been encoded
	return clone
}

// Survey reads all that the topic has, and sets the counts and the offsets.
func (t *SavedTopic) Survey() error {
	t.first = map[message.QueueID]message.QueueOffset{}
	ends := map[message.QueueID]message.QueueOffset{}
	oldest := map[message.QueueID]message.QueueOffset{} // the first saved message, or the end
	for _, q := range t.b.store.QueuesOf(t.name) {
		oldest[q.ID()] = q.Next()
	}
	queues := message.QueueID(min(t.Config.ReadQueueNums, topics.QueueNumsMax))
	err := t.eachMessage(func(r *message.Record) error {
		if end, hasBegun := ends[r.QueueID]; !hasBegun {
			t.first[r.QueueID] = r.QueueOffset
			oldest[r.QueueID] = r.QueueOffset
			queues = max(queues, r.QueueID+1) // a topic that has shrunk may grow again
		} else if r.QueueOffset != end {
			t.first[r.QueueID] += r.QueueOffset - end
			t.HasGaps = true
		}
		ends[r.QueueID] = r.QueueOffset + 1
		return t.count(&t.Counts.Messages, r)
	})
	t.Groups = map[string]map[message.QueueID]message.QueueOffset{}
	t.Missed = map[string]int64{}
	for _, group := range t.b.offsets.GroupsOf(t.name) {
		if t.b.groups.Find(group) == nil {
			continue
		}
		t.Groups[group] = map[message.QueueID]message.QueueOffset{}
		for id := range queues {
			if offset, ok := t.continuation(group, t.name, id); ok {
				t.Groups[group][id] = min(max(offset, t.first[id]), ends[id])
				t.Missed[group] += int64(max(oldest[id]-offset, 0))
			}
		}
	}
	return errors.Join(err, t.eachPending(func(r *message.Record) error {
		if string(r.Topic) == topics.HalfTopic {
			return t.count(&t.Counts.Transactions, r)
		}
		return t.count(&t.Counts.Timers, r)
	}), t.EachRetry(func(_ string, r *message.Record) error { return t.count(&t.Counts.Retries, r) }))
}

func (t *SavedTopic) count(counter *int64, r *message.Record) error {
	*counter++
	t.Counts.Bytes += int64(r.Size())
	return nil
}

func (t *SavedTopic) continuation(group, topic string, id message.QueueID) (_ message.QueueOffset, ok bool) {
	if offset, ok := t.b.pops.Continuation(group, topic, id); ok {
		return offset, true
	}
	return t.b.offsets.Query([]byte(group), []byte(topic), id)
}

// EachRecord visits the messages with their new offsets, and then the timers and the half messages.
// In the other order, a timer that is due would take the offset of a message.
func (t *SavedTopic) EachRecord(visit func(*message.Record) error) error {
	next := maps.Clone(t.first)
	err := t.eachMessage(func(r *message.Record) error {
		placed := *r
		placed.QueueOffset = next[r.QueueID]
		next[r.QueueID]++
		return visit(&placed)
	})
	if err != nil {
		return err
	}
	return t.eachPending(visit)
}

func (t *SavedTopic) eachMessage(visit func(*message.Record) error) error {
	ids := slices.Collect(maps.Keys(t.late))
	for _, q := range t.b.store.QueuesOf(t.name) {
		ids = append(ids, q.ID())
	}
	slices.Sort(ids)
	for _, id := range slices.Compact(ids) {
		err := t.eachInQueue(t.name, id, 0, math.MaxInt64, func(v *message.View) error { return visit(new(v.StoredRecord())) })
		for i := 0; err == nil && i < len(t.late[id]); i++ {
			err = visit(&t.late[id][i])
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// eachInQueue passes over the messages that are corrupt, of which the restore has warned.
func (t *SavedTopic) eachInQueue(topic string, id message.QueueID, from, to message.QueueOffset, visit func(*message.View) error) error {
	q := t.b.store.LookupQueue([]byte(topic), id)
	if q == nil {
		return nil
	}
	var reader store.MessageReader
	var record []byte
	var v message.View
	c := q.Cursor(max(from, q.First()), min(to, q.Max()), make([]store.Unit, min(to-from, 1024)), store.Blocking)
	for c.Next() {
		var err error
		if record, err = reader.Read(q, record[:0], c.Offset(), *c.Unit(), &v); err == nil && !v.IsFiller() {
			v.QueueOffset = c.Offset()
			err = visit(&v)
		}
		if err != nil && !delay.IsLost(err) {
			return err
		}
	}
	return c.Err()
}

// eachPending visits the timers, the delayed messages and the half messages.
func (t *SavedTopic) eachPending(visit func(*message.Record) error) error {
	convert := func(v *message.View) error {
		if t.ended[v.PhyOffset] || (string(v.Topic) == message.TimerTopic && t.recalled[v.ID()]) {
			return nil
		}
		r := v.Record()
		switch string(v.Topic) {
		case message.ScheduleTopic:
			// In the queue of its level, the message would wait for its whole delay again.
			var isValid bool
			if r, isValid = delay.Restore(v); !isValid {
				return nil
			}
			var p message.PropertyMap
			p.Parse(r.Properties)
			timer.Divert(&r, message.Millis(t.b.engine.DelayLevels().TagsCode(v)), &p, nil)
		case topics.HalfTopic:
			// With these properties, the record would pass for a copy of a transaction that has
			// ended with the topic.
			r.Properties = message.AppendPropertiesWithout(nil, r.Properties, message.PropertyTransactionCheckTimes,
				message.PropertyTranPreparedQueueOffset)
		}
		return visit(&r)
	}
	err := t.b.timers.EachPending(t.name, convert)
	if err == nil {
		err = t.b.delays.EachPending(t.name, convert)
	}
	t.b.transactions.EachOpen(func(open transaction.Open) {
		if err == nil && open.Topic == t.name && !t.b.store.TopicDeletedAfter(t.name, open.PhyOffset) {
			err = t.eachInQueue(topics.HalfTopic, 0, open.QueueOffset, open.QueueOffset+1, convert)
		}
	})
	for i := 0; err == nil && i < len(t.latePending); i++ {
		err = convert(t.latePending[i])
	}
	return err
}

// EachRetry visits the messages that POP owes to a group outside of the offsets in Groups: those
// that the group has not acknowledged, and those that wait in its retry topics. The retry topic of
// a group that pulls belongs to the group, and has outlived the topic.
func (t *SavedTopic) EachRetry(visit func(group string, r *message.Record) error) error {
	for _, group := range slices.Sorted(maps.Keys(t.Groups)) {
		visitView := func(v *message.View) error { return visit(group, new(v.StoredRecord())) }
		if err := t.b.pops.EachUnacknowledged(group, t.name, visitView); err != nil {
			return err
		}
		for _, name := range wire.RetryTopics(group, t.name)[1:] {
			queues := t.b.store.QueuesOf(name)
			slices.SortFunc(queues, func(a, b *store.Queue) int { return int(a.ID() - b.ID()) })
			for _, q := range queues {
				from, _ := t.continuation(group, name, q.ID())
				err := t.eachInQueue(name, q.ID(), from, math.MaxInt64, func(v *message.View) error {
					if !t.b.pops.IsRetryOf(group, t.name, v) {
						return nil
					}
					return visitView(v)
				})
				if err != nil {
					return err
				}
			}
		}
	}
	return nil
}
