package offsets

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"peregrine/broker/state/statelog"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// The key of an entry is topic@group, as in the file. Its value lists queues. Each is a uvarint of
// twice the queue id, plus 1 if a reset is pending, and a varint of the offset. The keys "topic@"
// and "@group", without a value, remove all offsets of the topic or the group.

// ownerTag begins the value of a pair that has an owner, and is followed by the length of the
// user's name and the name. No queue has this tag.
const ownerTag = (QueueIDMax + 1) << 1

// TopicRemoval returns the entry that deletes the offsets and pending resets of a topic.
func TopicRemoval(topic string) statelog.Entry {
	return statelog.Entry{Table: statelog.Offsets, Key: topic + "@"}
}

// GroupRemoval returns the entry that does the same for a group other than TransactionGroup.
func GroupRemoval(group string) statelog.Entry {
	return statelog.Entry{Table: statelog.Offsets, Key: "@" + group}
}

// queueValue is one queue of an entry.
type queueValue struct {
	id     message.QueueID
	offset message.QueueOffset
	reset  bool
}

// appendEntries appends the entries for some queues of a pair. It sorts values.
func appendEntries(entries []statelog.Entry, owner account.ID, group, topic string, values []queueValue) []statelog.Entry {
	slices.SortFunc(values, func(a, b queueValue) int { return cmp.Compare(a.id, b.id) })
	for part := range slices.Chunk(values, queuesPerEntry) {
		var value []byte
		if name := owner.Username(); name != "" {
			value = binary.AppendUvarint(value, ownerTag)
			value = binary.AppendUvarint(value, uint64(len(name)))
			value = append(value, name...)
		}
		for _, v := range part {
			tag := uint64(v.id) << 1
			if v.reset {
				tag |= 1
			}
			value = binary.AppendVarint(binary.AppendUvarint(value, tag), int64(v.offset))
		}
		entries = append(entries, statelog.Entry{Table: statelog.Offsets, Key: topic + "@" + group, Value: value})
	}
	return entries
}

var errMalformed = errors.New("malformed list of consumer offsets")

// cutOwner splits a value. It leaves a malformed owner in place, for parseValues to reject.
func cutOwner(b []byte) (owner account.ID, queues []byte) {
	tag, n := binary.Uvarint(b)
	if tag != ownerTag {
		return account.None, b
	}
	length, m := binary.Uvarint(b[n:])
	if m <= 0 || length >= uint64(len(b)-n-m) {
		return account.None, b
	}
	b = b[n+m:]
	return account.User(string(b[:length])), b[length:]
}

func parseValues(b []byte) (values []queueValue, err error) {
	for len(b) > 0 {
		tag, n := binary.Uvarint(b)
		if n <= 0 || tag>>1 > QueueIDMax || len(values) == queuesPerEntry {
			return nil, errMalformed
		}
		offset, m := binary.Varint(b[n:])
		if m <= 0 {
			return nil, errMalformed
		}
		values = append(values, queueValue{message.QueueID(tag >> 1), message.QueueOffset(offset), tag&1 != 0})
		b = b[n+m:]
	}
	return values, nil
}

// apply implements statelog.Table.
func (t *Table) apply(entries []statelog.Entry, _ message.PhyOffset) error {
	return t.applyExcept(entries, func(Key, queueValue) bool { return false })
}

// applyAfterHole implements statelog.Table. A group moves past a message that it has failed once
// the retry or the dead letter is appended. The hole may have held that copy, so no later commit
// moves a group forward, and it gets the message again.
func (t *Table) applyAfterHole(entries []statelog.Entry, first statelog.Hole) error {
	return t.applyExcept(entries, func(key Key, v queueValue) bool {
		// These two kinds of offset are applied in spite of the hole. An administrator's reset
		// depends on no retry or dead letter, and the progress of transaction checks is committed
		// only after a sync.
		if v.reset || key.Group == TransactionGroup {
			return false
		}
		if current, ok := t.Query([]byte(key.Group), []byte(key.Topic), key.QueueID); ok {
			return v.offset > current
		}

		// This is the group's first offset in the queue. If it is ignored, the group chooses its
		// start again, perhaps at the end of the queue, and skips what has arrived meanwhile. That
		// is acceptable only if those messages were never synced.
		return v.offset > 0 && first.Unsynced
	})
}

// applyExcept applies entries, but not the offsets for which ignore returns true.
func (t *Table) applyExcept(entries []statelog.Entry, ignore func(Key, queueValue) bool) error {
	// Removing a topic scans the whole table, so collect the topics and remove them in one pass at
	// the end. The order cannot matter, because no record has both removals and offsets.
	removed := map[string]bool{}
	for _, e := range entries {
		topic, group, ok := strings.Cut(e.Key, "@")
		owner, queues := cutOwner(e.Value)
		values, err := parseValues(queues)
		switch {
		case !ok || err != nil:
			return statelog.Invalid(e, errMalformed)
		case len(values) > 0:
			values = slices.DeleteFunc(values, func(v queueValue) bool { return ignore(Key{group, topic, v.id}, v) })
			t.applyValues(owner, group, topic, values)
		case topic != "":
			removed[strings.TrimSuffix(e.Key, "@")] = true
		case group != TransactionGroup:
			t.removeGroup(group)
		}
	}
	if len(removed) > 0 {
		t.RemoveTopics(removed)
	}
	t.nextVersion()
	return nil
}

func (t *Table) applyValues(owner account.ID, group, topic string, values []queueValue) {
	for _, v := range values {
		// Make the reset pending before storing its offset. A pending reset makes client commits be
		// ignored, so no stale commit can overwrite the new offset.
		if v.reset || t.waiting.Load() > 0 {
			t.setReset(Key{group, topic, v.id}, v.offset, v.reset)
		}
		t.add(owner, group, topic, v.id, v.offset, logged)
	}
}

// unlogged lists the pairs that have changed on a master since their last entry.
type unlogged struct {
	log *statelog.Log
	// pressed counts the changes whose loss would make a consumer skip messages: the first offset
	// of a queue, without which the group may start at its end, and a lower one. settled is how
	// many of them are known to have passed the gate.
	pressed, settled atomic.Uint64

	mu    sync.Mutex // guards first and each pair's next; leaf
	first *pair
}

// add lists p, whose mu the caller holds. u may be nil.
//
// hot: 0 allocs; one atomic load if p is listed already.
func (u *unlogged) add(p *pair, pressing bool) {
	if u == nil || !u.log.Leads() {
		return
	}
	if !p.listed {
		p.listed = true
		u.mu.Lock()
		p.next = u.first
		u.first = p
		u.mu.Unlock()
	}
	if pressing {
		p.pressing = true
		u.pressed.Add(1)
		u.log.FlushSoon()
	}
}

// take empties the list. A pair counts as listed until its offsets are read.
func (u *unlogged) take() (pairs []*pair) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for u.first != nil {
		p := u.first
		pairs = append(pairs, p)
		u.first = p.next
		p.next = nil
	}
	return pairs
}

// Settle must precede the response to a commit. It waits for the gate if a failover could otherwise
// make a consumer skip messages, and not if it would only repeat some.
func (t *Table) Settle() *wire.Error {
	pressed := t.unlogged.pressed.Load()
	if pressed <= t.unlogged.settled.Load() {
		return nil
	}
	if rejection := t.log.Flush(statelog.Groups, statelog.Offsets); rejection != nil {
		return rejection
	}
	// This may overwrite a higher value from a concurrent call, which only costs one more Flush.
	t.unlogged.settled.Store(pressed)
	return nil
}

// collect implements statelog.Table.
func (t *Table) collect(write func([]statelog.Entry) error) error {
	pairs := t.unlogged.take()
	for done := 0; done < len(pairs); {
		var entries []statelog.Entry
		end := done
		for ; end < len(pairs) && len(entries) < entriesPerWrite; end++ {
			entries = t.appendPair(entries, pairs[end])
		}
		if err := write(entries); err != nil {
			t.listAgain(pairs[done:end], pairs[end:])
			return err
		}
		done = end
	}
	return nil
}

// appendPair appends the entries for all offsets of p, unless it has been removed.
func (t *Table) appendPair(entries []statelog.Entry, p *pair) []statelog.Entry {
	t.mu.RLock()
	defer t.mu.RUnlock()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.listed = false
	if t.groups[p.group][p.topic] != p {
		return entries
	}

	t.renewIfInactive(p)

	// Write no record for the forward progress of a user who has written too many state records.
	// The offsets still reach the file. After a failover the group repeats more messages, but skips
	// none.
	if !p.pressing && !p.lacksActivityEntry && !t.writes.LogsProgress(p.committer) {
		return entries
	}
	p.pressing = false
	values := make([]queueValue, 0, len(p.offsets))
	for _, q := range p.offsets {
		// For a queue with a pending reset, log the offset of the reset. A commit that ran at the
		// same time as the reset may have overwritten q.offset.
		target, reset := t.resets[p.group][p.topic][q.id]
		if reset {
			q.offset = target
		}
		values = append(values, queueValue{q.id, q.offset, reset})
	}
	first := len(entries)
	entries = appendEntries(entries, p.owner, p.group, p.topic, values)
	if p.lacksActivityEntry {
		entries = append(entries, activityEntry(p.group, p.topic, p.activeAt, p.interest))
		p.lacksActivityEntry = false
	}
	for i := first; i < len(entries); i++ {
		entries[i].Account = p.committer
	}
	return entries
}

// listAgain keeps the pairs of a batch that has failed. Those in read may have been listed again by
// a commit; the others still count as listed, but are in no list.
func (t *Table) listAgain(read, unread []*pair) {
	for i, p := range slices.Concat(read, unread) {
		p.mu.Lock()
		if i >= len(read) {
			p.listed = false
		}
		// appendPair may have cleared these two marks for the write that failed, so assume that
		// they were set.
		p.pressing = true
		p.lacksActivityEntry = p.activeAt != 0
		t.unlogged.add(p, false)
		p.mu.Unlock()
	}
}
