package progress

import (
	"slices"

	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

// pullsItself reports whether a group's members broadcast, or are pull consumers whose application
// decides when to commit.
func (t *Tracker) pullsItself(group string) bool {
	online := t.Clients.LookupGroup([]byte(group))
	if online == nil || (!online.Broadcasting() && online.Settings().ConsumeType != wire.ConsumeActively) {
		return false
	}
	// A simple consumer of gRPC has the same consume type, but it pops.
	return !slices.ContainsFunc(t.Clients.Consumers(group), func(c clients.Client) bool { return c.SDK != "" })
}

// slowestPull returns where the next pull of a queue begins. If the group broadcasts, that is the
// pull of its slowest connected member.
func (t *Tracker) slowestPull(group string, topic *topics.Topic, id message.QueueID) (next message.QueueOffset, hasPulled bool) {
	next, hasPulled = t.Pulled.Query([]byte(group), topic.NameBytes(), id)
	var name []byte
	for _, c := range t.Clients.Consumers(group) {
		name = offsets.AppendMemberName(name[:0], group, uint64(c.Conn))
		if ofMember, ok := t.Pulled.Query(name, topic.NameBytes(), id); ok {
			next = min(next, ofMember)
		}
	}
	return next, hasPulled
}
