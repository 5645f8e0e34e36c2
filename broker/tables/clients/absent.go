package clients

import (
	"maps"
	"slices"

	"peregrine/broker/filter"
	"peregrine/internal/message"
)

// After a broken connection or a restart of the broker, a client joins again only with its next
// heartbeat, up to 30 s later. Meanwhile the other members would pass over the messages that only
// this client selects. So a group whose members differ remembers the filters of absent members.

// absentFor is for how long it remembers them.
const absentFor message.Millis = 45_000

// absent has those filters, by topic. It does not change once it is published.
type absent struct {
	filters map[string][]*filter.Matcher
	until   message.Millis // steady time
}

// hot: 0 allocs.
func (g *ConsumerGroup) absentFilters() map[string][]*filter.Matcher {
	if a := g.absent.Load(); a != nil && message.SteadyNow() < a.until {
		return a.filters
	}
	return nil
}

// MayDiffer is IsDivided, but also counts the absent members.
//
// hot: 0 allocs.
func (g *ConsumerGroup) MayDiffer() bool { return g.IsDivided() || g.absentFilters() != nil }

// rememberAbsent adds filters for a topic. The caller holds Registry.change.
func (g *ConsumerGroup) rememberAbsent(topic string, filters ...*filter.Matcher) {
	known := g.absentFilters()
	list := slices.Clone(known[topic])
	for _, f := range filters {
		if len(list) < absentFiltersMax && !slices.ContainsFunc(list, func(other *filter.Matcher) bool { return other.Equal(f) }) {
			list = append(list, f)
		}
	}
	if len(list) == 0 {
		return
	}
	if !g.MayDiffer() {
		g.dividedSince.Store(int64(message.SteadyNow()))
	}
	next := &absent{map[string][]*filter.Matcher{}, message.SteadyNow() + absentFor}
	maps.Copy(next.filters, known)
	next.filters[topic] = list
	g.absent.Store(next)
}

// absentFiltersMax bounds the filters that a group remembers for a topic.
const absentFiltersMax = 16

// noteLostMembers is called before a connection leaves its groups without having said goodbye. The
// caller holds change.
func (r *Registry) noteLostMembers(conn ConnID) {
	m := r.connections[conn]
	if m == nil {
		return
	}
	for group := range m.consumers {
		g := r.find(group)
		for topic, s := range g.members[conn].Subscriptions {
			if g.IsDivided() {
				g.rememberAbsent(topic, &s.Matcher)
			}
		}
	}
}
