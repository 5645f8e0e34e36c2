package clients

import (
	"maps"
	"slices"

	"peregrine/broker/filter"
	"peregrine/internal/message"
	"peregrine/wire"
)

// After a broken connection or a restart of the broker, a client joins again only with its next
// heartbeat, up to 30 s later. Meanwhile the other members would pass over the messages that only
// this client selects. So a group whose members differ remembers the filters of absent members.

// AbsentFor is for how long it remembers them.
const AbsentFor message.Millis = 45_000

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

// AbsentFilters returns the filters of the absent members for a topic. g may be nil.
//
// hot: 0 allocs.
func (g *ConsumerGroup) AbsentFilters(topic string) []*filter.Matcher {
	if g == nil {
		return nil
	}
	return g.absentFilters()[topic]
}

// SavedFilters calls Options.SavedFilters, if that is set.
func (r *Registry) SavedFilters(group, topic string) []*filter.Matcher {
	if r.savedFilters == nil {
		return nil
	}
	return r.savedFilters(group, topic)
}

// rememberAbsent adds filters, by topic. The caller holds Registry.change.
func (g *ConsumerGroup) rememberAbsent(added map[string][]*filter.Matcher) {
	if len(added) == 0 {
		return
	}
	if !g.MayDiffer() {
		g.dividedSince.Store(int64(message.SteadyNow()))
	}
	next := &absent{map[string][]*filter.Matcher{}, message.SteadyNow() + AbsentFor}
	maps.Copy(next.filters, g.absentFilters())
	for topic, filters := range added {
		list := slices.Clone(next.filters[topic])
		for _, f := range filters {
			if len(list) < absentFiltersMax && !slices.ContainsFunc(list, f.Equal) {
				list = append(list, f)
			}
		}
		next.filters[topic] = list
	}
	g.absent.Store(next)
}

// expectSavedMembers is called when the first member of a group subscribes. The caller holds
// change.
func (r *Registry) expectSavedMembers(g *ConsumerGroup, wanted []wire.SubscriptionData) {
	saved := map[string][]*filter.Matcher{}
	for _, s := range wanted {
		if filters := r.SavedFilters(g.name, s.Topic); filters != nil {
			saved[s.Topic] = filters
		}
	}
	g.rememberAbsent(saved)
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
		if !g.IsDivided() {
			continue
		}
		lost := map[string][]*filter.Matcher{}
		for topic, s := range g.members[conn].Subscriptions {
			lost[topic] = []*filter.Matcher{&s.Matcher}
		}
		g.rememberAbsent(lost)
	}
}
