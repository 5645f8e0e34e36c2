package clients

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"peregrine/broker/filter"
	"peregrine/broker/tables/names"
	"peregrine/internal/message"
	"peregrine/wire"
)

// The members of a group share its offsets, but may have different filters, as during a rolling
// deployment. Each member's pulls are filtered by its own subscription, so a member passes over the
// messages of its queues that only the other members select. Pulling clients divide the queues
// themselves, among the members that the broker lists. So a newcomer that selects less than a
// listed member waits outside that list until the listed member has gone.

// Interest is what a member has subscribed to.
type Interest struct {
	// Subscriptions are by topic, and nil until the member has sent some. Equal members share the
	// map, so it must not be modified, and its versions may be those of another member.
	Subscriptions map[string]*filter.Subscription
	Version       int64 // the highest subVersion that the member has sent
	// Rejection is set while the member waits outside the list of members.
	Rejection *wire.Error
}

// InterestOf returns the interest of a connection. isMember is false if that is not in the group. g
// may be nil.
//
// hot: 0 allocs, one read lock.
func (g *ConsumerGroup) InterestOf(conn ConnID) (_ Interest, isMember bool) {
	if g == nil {
		return Interest{}, false
	}
	g.mu.RLock()
	defer g.mu.RUnlock()
	if m := g.members[conn]; m != nil {
		return m.Interest, true
	}
	return Interest{}, false
}

// IsDivided reports whether the members' subscriptions differed at the latest heartbeat that had
// some.
func (g *ConsumerGroup) IsDivided() bool { return g.isDivided.Load() }

// EachFilter calls yield for each member that shares the group's offsets, with its subscription
// to a topic, or nil. yield must not call the group. g may be nil.
//
// hot: 0 allocs, one read lock.
func (g *ConsumerGroup) EachFilter(topic string, yield func(ConnID, *filter.Subscription)) {
	if g == nil || g.Broadcasting() {
		return
	}
	g.mu.RLock()
	defer g.mu.RUnlock()
	for conn, m := range g.members {
		yield(conn, m.Subscriptions[topic])
	}
}

// declare stores the subscriptions of a member, and reports whether the list of members has
// changed. The caller holds change.
func (g *ConsumerGroup) declare(m *member, wanted []wire.SubscriptionData) (isReseated bool) {
	interest := m.Interest
	for i := range wanted {
		interest.Version = max(interest.Version, wanted[i].SubVersion)
	}
	declared, retries := declaration(g.name, wanted)
	isChanged := declared != m.declared || retries != m.retries
	if isChanged {
		interest.Subscriptions = g.compile(wanted, declared, retries)
	}
	m.declared = declared
	m.retries = retries

	g.mu.Lock()
	m.Interest = interest
	g.mu.Unlock()
	return isChanged && cmp.Or(g.seat(m), g.seatWaiting())
}

// compile returns the subscriptions of a member with the same declaration, or else new ones.
func (g *ConsumerGroup) compile(wanted []wire.SubscriptionData, declared string, retries bool) map[string]*filter.Subscription {
	for _, other := range g.members {
		if other.declared == declared && other.retries == retries {
			return other.Subscriptions
		}
	}
	byTopic := make(map[string]*filter.Subscription, len(wanted))
	for _, data := range wanted {
		byTopic[data.Topic] = filter.NewSubscription(data)
	}
	return byTopic
}

// seat decides whether m is in the list of members. A gRPC member takes no queues, and a
// broadcasting member has its own offsets, so those are always listed. The caller holds change.
func (g *ConsumerGroup) seat(m *member) (changed bool) {
	var rejection *wire.Error
	for _, other := range g.members {
		if other == m || other.Rejection != nil || other.broadcasts || m.broadcasts || m.SDK != "" {
			continue
		}
		if other.ID == m.ID && other.declared == m.declared {
			rejection = nil // a listed client has opened another connection
			break
		}
		if rejection == nil && other.ID != m.ID && other.declared != m.declared {
			rejection = m.rejectionBeside(other)
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	changed = (m.Rejection == nil) != (rejection == nil)
	m.Rejection = rejection
	return changed
}

// rejectionBeside returns an error if m would pass over messages that other selects.
func (m *member) rejectionBeside(other *member) *wire.Error {
	for topic, theirs := range other.Subscriptions {
		if own := m.Subscriptions[topic]; own != nil && !own.Covers(&theirs.Matcher) {
			return wire.NewError(wire.ResponseSystemError, fmt.Sprintf("this consumer gets no queues: its filter [%s] for topic %s "+
				"would skip messages that %s selects with [%s]; stop that member of the group, or use another group",
				names.Quote(own.SubString), names.Quote(topic), names.Quote(other.ID), names.Quote(theirs.SubString)))
		}
	}
	return nil
}

// seatWaiting lists the waiting members for which that has become safe. It goes by their ids, so
// that all brokers choose the same members. The caller holds change.
func (g *ConsumerGroup) seatWaiting() (changed bool) {
	waiting := slices.DeleteFunc(slices.Collect(maps.Values(g.members)), func(m *member) bool { return m.Rejection == nil })
	slices.SortFunc(waiting, func(a, b *member) int { return cmp.Compare(a.ID, b.ID) })
	for _, m := range waiting {
		changed = g.seat(m) || changed
	}
	return changed
}

// DueRejection returns the rejection of a waiting member once a minute, so that its client logs the
// cause. After an error a client keeps the queues that it has had before a restart of the broker,
// so the other requests for the list of members must succeed.
func (r *Registry) DueRejection(group string, conn ConnID, now message.Millis) *wire.Error {
	r.change.Lock()
	defer r.change.Unlock()
	if g := r.find(group); g != nil && g.members[conn] != nil && g.members[conn].Rejection != nil {
		if _, isDue := g.members[conn].refused.due(now); isDue {
			return g.members[conn].Rejection
		}
	}
	return nil
}
