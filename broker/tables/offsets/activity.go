package offsets

import (
	"encoding/binary"
	"slices"
	"strings"
	"time"

	"peregrine/broker/state/statelog"
	"peregrine/internal/message"
)

// Retention keeps the messages that an active group has not passed, so each pair remembers when it
// last had a member or a commit. That time is an entry of the table statelog.Activity, and is saved
// with the offsets. A restart or a failover therefore neither ends a group's time nor begins it
// again.
//
// A commit only sets pair.isUsed. ReviewActivity turns that into a time, and renews the time only
// when it is activityStep old. So an idle group with members costs one record in that period.

// ActiveFor is the least time for which a group stays active on a topic after its last member or
// commit there.
const ActiveFor = 7 * 24 * time.Hour

// ReviewActivity brings the times of activity up to date. Call it every few seconds. hasMember is
// called without any lock. A pair that has no time yet, as after a takeover from Apache RocketMQ,
// counts as active from now on.
func (t *Table) ReviewActivity(hasMember func(group, topic string) bool) {
	now := t.now()
	isDue := func(p Pair) bool {
		p.offsets.mu.Lock()
		defer p.offsets.mu.Unlock()
		isRecent := p.offsets.activeAt <= now+activityStep && now-p.offsets.activeAt < activityStep
		p.offsets.isUsed = p.offsets.isUsed && !isRecent
		return !isRecent
	}
	for _, due := range t.filter(isDue) {
		isAttended := hasMember(due.Group, due.Topic)
		p := due.offsets
		p.mu.Lock()
		// A time in the future is from a clock that was ahead, and would never end.
		if isAttended || p.isUsed || p.activeAt == 0 || p.activeAt > now {
			p.isUsed = false
			t.setActiveAt(p, now)
		}
		p.mu.Unlock()
	}
}

// renewIfInactive saves the new time of a pair together with the commit that makes it active again.
// If the time waited for ReviewActivity, a crash could leave the offset without it, and the group's
// backlog would be deleted. It requires p.mu.
func (t *Table) renewIfInactive(p *pair) {
	if now := t.now(); p.isUsed && p.activeAt != 0 && now-p.activeAt > 2*activityStep {
		t.setActiveAt(p, now)
	}
}

// SkipDowntime moves the times of activity forward by the time for which the broker was stopped. No
// consumer could connect meanwhile, so that time says nothing about the groups.
func (t *Table) SkipDowntime(downtime message.Millis) {
	if downtime < activityStep {
		return
	}
	now := t.now()
	for _, each := range t.filter(func(Pair) bool { return true }) {
		p := each.offsets
		p.mu.Lock()
		if p.activeAt > longAgo {
			t.setActiveAt(p, min(p.activeAt+downtime, now))
		}
		p.mu.Unlock()
	}
}

// longAgo is the time of a pair whose activity was ended. 0 would mean that it is not known yet.
const longAgo = 1

// HasEndedActivity reports whether EndActivity still applies to a pair.
func (t *Table) HasEndedActivity(group, topic string) bool {
	return t.ActiveAt(group, topic) == longAgo
}

// EndActivity makes a group inactive on a topic until it has a member or a commit there again. Its
// offsets stay.
func (t *Table) EndActivity(group, topic string) {
	if p := t.find([]byte(group), []byte(topic)); p != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.isUsed = false
		t.setActiveAt(p, longAgo)
	}
}

// ActiveAt returns when a group last had a member or a commit in a topic, or 0. The time can be up
// to activityStep too early.
func (t *Table) ActiveAt(group, topic string) message.Millis {
	p := t.find([]byte(group), []byte(topic))
	if p == nil {
		return 0
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.activeAt
}

// setActiveAt requires p.mu.
func (t *Table) setActiveAt(p *pair, at message.Millis) {
	p.activeAt = at
	p.lacksActivityEntry = true
	t.file.Touch()
	t.unlogged.add(p, false)
}

// IsActive reports whether a group has offsets in a topic, and has had a member or a commit there
// since a time.
func (t *Positions) IsActive(group, topic string, since message.Millis) bool {
	p := t.find([]byte(group), []byte(topic))
	return p != nil && p.isActive(since)
}

// ActivePairs returns the pairs for which IsActive is true, in no particular order.
func (t *Positions) ActivePairs(since message.Millis) []Pair {
	return t.filter(func(p Pair) bool { return p.offsets.isActive(since) })
}

func (p *pair) isActive(since message.Millis) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.isUsed || p.activeAt == 0 || p.activeAt+activityStep >= since
}

// activityEntry returns the entry that says when a pair was last active. Its key is that of the
// pair's offsets, and its value is a varint, followed by the pair's interest.
func activityEntry(group, topic string, at message.Millis, i interest) statelog.Entry {
	value := append(binary.AppendVarint(nil, int64(at)), i.encode()...)
	return statelog.Entry{Table: statelog.Activity, Key: topic + "@" + group, Value: value}
}

// applyActivity implements statelog.Table.
func (t *Table) applyActivity(entries []statelog.Entry, _ message.PhyOffset) error {
	for _, e := range entries {
		at, n := binary.Varint(e.Value)
		if n <= 0 {
			return statelog.Invalid(e, errMalformed)
		}
		t.setActivity(e.Key, message.Millis(at))
		t.loadInterest(e.Key, string(e.Value[n:]))
	}
	return nil
}

// setActivity does nothing if the pair, which key names as topic@group, has been removed.
func (t *Table) setActivity(key string, at message.Millis) {
	topic, group, _ := strings.Cut(key, "@")
	if p := t.find([]byte(group), []byte(topic)); p != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.activeAt = at
		p.isUsed = false
		t.file.Touch()
	}
}

// keysByActivity returns the sorted topic@group of the pairs, by their time of activity. Pairs that
// were reviewed together share a time.
func (t *Table) keysByActivity() map[message.Millis][]string {
	keys := map[message.Millis][]string{}
	t.scan(func(p Pair) {
		p.offsets.mu.Lock()
		defer p.offsets.mu.Unlock()
		t.renewIfInactive(p.offsets)
		if at := p.offsets.activeAt; at != 0 {
			keys[at] = append(keys[at], p.Topic+"@"+p.Group)
		}
	})
	for _, list := range keys {
		slices.Sort(list)
	}
	return keys
}
