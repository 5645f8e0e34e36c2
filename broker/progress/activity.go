package progress

import (
	"strings"

	"peregrine/broker/tables/offsets"
	"peregrine/internal/message"
	"peregrine/wire"
)

// HasMember reports whether a group has a member that consumes a topic, which may be a retry topic.
// Members that broadcast do not count, since they never move the group's offsets.
func (t *Tracker) HasMember(group, topic string) bool {
	base, _ := wire.PopBaseTopic(group, topic)
	online := t.Clients.LookupGroup([]byte(group))
	isSubscribed := online != nil && !online.Broadcasting() && online.Subscriptions()[base] != nil
	// Clients that pop through Apache's proxy send no heartbeats to the broker.
	return isSubscribed || t.Pops.Active(group, topic) || t.Lite.HasMembers(group, topic)
}

// IsActive reports whether a group is owed the messages of a topic that it has not passed.
func (t *Tracker) IsActive(group, topic string) bool {
	if t.Groups.Find(group) == nil || !wire.IsConsumerGroup(group) {
		return false
	}
	return t.HasMember(group, topic) || (IsOwedWhileAway(group) && t.Offsets.IsActive(group, topic, t.activeSince()))
}

// IsOwedWhileAway reports whether a group with offsets is owed messages while it has no member. The
// load generator may leave its groups behind, and they must not fill the disk for days.
func IsOwedWhileAway(group string) bool {
	return wire.IsConsumerGroup(group) && !strings.HasPrefix(group, wire.BenchGroup)
}

// activeSince returns the time since which a group must have been active to be owed messages.
func (t *Tracker) activeSince() message.Millis {
	return t.Store.Now() - message.Millis(max(t.Config.Get().FileReserved(), offsets.ActiveFor).Milliseconds())
}
