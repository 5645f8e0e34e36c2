package monitor

import (
	"slices"
	"strings"

	"peregrine/broker/tables/groups"
	"peregrine/store/light"
)

// FindGroup returns a subscription group, or nil.
func (m *Monitor) FindGroup(name string) *groups.Group { return m.o.Groups.Find(name) }

// Ends returns the sum of the end offsets of each topic that has a queue. Unlike the counters of
// traffic, it is the same on all replicas, and outlasts a restart.
func (m *Monitor) Ends() map[string]int64 {
	ends := map[string]int64{}
	for q := range m.o.Store.Queues {
		ends[q.Topic()] += int64(q.Max())
	}
	return ends
}

// LiteTopics returns, by name, up to limit lite topics of a parent whose names begin with prefix.
func (m *Monitor) LiteTopics(parent, prefix string, limit int) ([]light.Range, error) {
	return m.o.Lite.List(parent, prefix, limit)
}

// Declared returns what each member of a group has subscribed to, by client id.
func (m *Monitor) Declared(group string) map[string]string {
	members, _ := m.o.Clients.Members(group)
	declared := make(map[string]string, len(members))
	for _, member := range members {
		declared[member.ID] = member.Declared
	}
	return declared
}

// WithoutTopics removes the hidden topics, with their filters, from what a member has declared.
func WithoutTopics(declared string, hides func(topic string) bool) string {
	return strings.Join(slices.DeleteFunc(strings.Split(declared, "; "), func(part string) bool {
		return part != "no topic" && hides(strings.Split(part, ":")[0])
	}), "; ")
}
