package offsets

import (
	"maps"
	"slices"

	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/nested"
	"peregrine/wire"
)

var errFull = wire.NewError(wire.ResponseSystemError, "the offset table is full; delete unused groups with their offsets")

var errDeleted = wire.NewError(wire.ResponseSystemError, "the offsets are not reset: the topic or the group has just been deleted")

// Reset commits an administrator's offsets and keeps them pending for the group's next pulls
// (ConsumerOffsetManager.assignResetOffset). Until then client commits are stale and must be
// ignored. It changes all the queues or none, and fails if one of needs has been deleted.
func (t *Table) Reset(by account.ID, group, topic string, offsets map[message.QueueID]message.QueueOffset, needs ...Named) *wire.Error {
	var values []queueValue
	for id, offset := range offsets {
		if id < 0 || id > QueueIDMax || group == TransactionGroup {
			return wire.NewError(wire.ResponseSystemError, "the consumer offset is not stored: queue id out of range, or a reserved group")
		}
		values = append(values, queueValue{id, offset, true})
	}
	return t.change(by, group, topic, values, needs)
}

// Assign is Reset for offsets that no client reads, so that nothing stays pending.
func (t *Table) Assign(by account.ID, group, topic string, offsets map[message.QueueID]message.QueueOffset, needs ...Named) *wire.Error {
	var values []queueValue
	for _, id := range slices.Sorted(maps.Keys(offsets)) {
		values = append(values, queueValue{id: id, offset: offsets[id]})
	}
	return t.change(by, group, topic, values, needs)
}

func (t *Table) change(by account.ID, group, topic string, values []queueValue, needs []Named) *wire.Error {
	return t.log.ChangeFor(by, func() ([]statelog.Entry, *wire.Error) {
		if AnyDeleted(needs...) {
			return nil, errDeleted
		}
		return t.plan(by, group, map[string][]queueValue{topic: values})
	})
}

// Clone copies the offsets of topics from one group to another (ConsumerOffsetManager.cloneOffset).
// It copies all of them or none.
func (t *Table) Clone(by account.ID, from, to string, topics ...string) *wire.Error {
	return t.log.ChangeFor(by, func() ([]statelog.Entry, *wire.Error) {
		byTopic := map[string][]queueValue{}
		for _, topic := range topics {
			own := t.Of(to, topic)
			for id, offset := range t.Of(from, topic) {
				// Copy the undecided offsets (see start.go) too, unless the destination has its own
				// offset. Without them, the destination group would read the history that the
				// source group has skipped.
				if _, known := own[id]; offset >= 0 || !known {
					byTopic[topic] = append(byTopic[topic], queueValue{id: id, offset: max(offset, undecided)})
				}
			}
		}
		if to == TransactionGroup {
			return nil, errFull
		}
		return t.plan(by, to, byTopic)
	})
}

// plan returns the entries for offsets of a group, if the table has room for them.
func (t *Table) plan(by account.ID, group string, byTopic map[string][]queueValue) (entries []statelog.Entry, _ *wire.Error) {
	added := map[*budget.Pool]int64{}
	for _, topic := range slices.Sorted(maps.Keys(byTopic)) {
		own := t.Of(group, topic)
		var queues int64
		for _, v := range byTopic[topic] {
			if _, known := own[v.id]; !known {
				queues++
			}
		}
		memory := t.memoryOf(group, topic)
		t.mu.RLock()
		owner, growth := t.resize(by, group, topic, queues)
		added[memory] += growth
		fits := memory.Fits(by, added[memory])
		t.mu.RUnlock()
		if queues > 0 && !fits {
			return nil, Rejection(by, errFull)
		}
		entries = appendEntries(entries, owner, group, topic, byTopic[topic])
		filter, _ := t.Interest(group, topic)
		entries = append(entries, activityEntry(group, topic, t.now(), interest{filter: filter}))
	}
	return entries, nil
}

// Rewind is Set for a queue that has become shorter or has restarted. It also lowers a pending
// reset, which would otherwise move the group past the messages that get the old offsets.
func (t *Table) Rewind(group, topic string, id message.QueueID, offset message.QueueOffset) {
	t.mu.Lock()
	if target, pending := t.resets[group][topic][id]; pending && target > offset {
		t.resets[group][topic][id] = offset
		t.file.Touch()
	}
	t.mu.Unlock()
	t.Set(group, topic, id, offset)
}

// setReset makes a reset pending, or ends it.
func (t *Table) setReset(key Key, offset message.QueueOffset, pending bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, had := t.resets[key.Group][key.Topic][key.QueueID]
	if had && !pending {
		t.endReset(key.Group, key.Topic, key.QueueID)
	}
	if !pending || (!had && t.waiting.Load() >= ResetsMax) {
		return
	}
	if t.resets[key.Group] == nil {
		t.resets[key.Group] = make(map[string]map[message.QueueID]message.QueueOffset)
	}
	if !had {
		t.waiting.Add(1)
	}
	nested.Set(t.resets[key.Group], key.Topic, key.QueueID, offset)
	t.file.Touch()
}

// endReset removes a reset that is pending. The caller holds mu.
func (t *Table) endReset(group, topic string, id message.QueueID) {
	nested.Delete(t.resets[group], topic, id)
	t.waiting.Add(-1)
	t.file.Touch()
	if len(t.resets[group]) == 0 {
		delete(t.resets, group)
	}
}

// pendingResets returns a copy of the resets by topic@group.
func (t *Table) pendingResets() map[string]map[message.QueueID]message.QueueOffset {
	t.mu.RLock()
	defer t.mu.RUnlock()
	all := map[string]map[message.QueueID]message.QueueOffset{}
	for group, topics := range t.resets {
		for topic, queues := range topics {
			all[topic+"@"+group] = maps.Clone(queues)
		}
	}
	return all
}

// ResetPending reports whether the queue has a pending reset.
//
// hot: one atomic load while no reset is pending.
func (t *Table) ResetPending(group, topic []byte, id message.QueueID) bool {
	if t.waiting.Load() == 0 {
		return false
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	_, waits := t.resets[string(group)][string(topic)][id]
	return waits
}

// TakeReset returns and clears a pending reset (ConsumerOffsetManager.queryThenEraseResetOffset).
//
// hot: one atomic load while no reset is pending.
func (t *Table) TakeReset(group, topic []byte, id message.QueueID) (offset message.QueueOffset, ok bool) {
	if !t.ResetPending(group, topic, id) {
		return 0, false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	offset, ok = t.resets[string(group)][string(topic)][id]
	if !ok {
		return 0, false
	}
	t.endReset(string(group), string(topic), id)

	// Log that the reset has ended. A new master that still had it pending would send the group
	// back to that offset once more.
	if p := t.groups[string(group)][string(topic)]; p != nil {
		p.mu.Lock()
		t.unlogged.add(p, true)
		p.mu.Unlock()
	}
	return offset, true
}

// forgetResets drops a group's pending resets for some topics, or for all if topics is nil. The
// caller holds mu.
func (t *Table) forgetResets(group string, topics map[string]bool) {
	for name, queues := range t.resets[group] {
		if topics == nil || topics[name] {
			t.waiting.Add(-int64(len(queues)))
			nested.Delete(t.resets, group, name)
		}
	}
}
