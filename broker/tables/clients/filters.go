package clients

import (
	"cmp"
	"fmt"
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
func (r *Registry) declare(g *ConsumerGroup, m *member, wanted []wire.SubscriptionData) (isReseated bool) {
	interest := m.Interest
	for i := range wanted {
		interest.Version = max(interest.Version, wanted[i].SubVersion)
	}
	declared, retries := declaration(g.name, wanted)
	isChanged := declared != m.declared || retries != m.retries
	m.declared = declared
	m.retries = retries
	if isChanged {
		g.leaveCohort(m)
		g.joinCohort(m)
		if other := m.cohort.sample(); other != m {
			interest.Subscriptions = other.Subscriptions
		} else {
			interest.Subscriptions = make(map[string]*filter.Subscription, len(wanted))
			for _, data := range wanted {
				interest.Subscriptions[data.Topic] = filter.NewSubscription(data)
			}
		}
	}

	g.mu.Lock()
	m.Interest = interest
	g.mu.Unlock()
	return isChanged && cmp.Or(r.seat(g, m), r.seatWaiters(g, m))
}

// seat decides whether m is in the list of members. A gRPC member takes no queues, and a
// broadcasting member has its own offsets, so those are always listed. The caller holds change.
func (r *Registry) seat(g *ConsumerGroup, m *member) (changed bool) {
	m.inWaiters.Remove()
	var rejection *wire.Error
	// A listed client that opens another connection stays listed.
	isListedCopy := func(other *member) bool { return other != m && other.takesQueues() && other.declared == m.declared }
	if !m.broadcasts && m.SDK == "" && !slices.ContainsFunc(r.memberIDs[memberID{g, m.ID}], isListedCopy) {
		rejection = g.findRejection(m)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	changed = (m.Rejection == nil) != (rejection == nil)
	m.Rejection = rejection
	return changed
}

func (m *member) takesQueues() bool { return m.Rejection == nil && !m.broadcasts }

// findRejection returns an error if m must wait for a listed member, and adds m to the waiters of
// that member. The caller holds change.
func (g *ConsumerGroup) findRejection(m *member) *wire.Error {
	for _, c := range g.cohorts {
		for e := c.members.Front(); e != nil && e.Value.declared != m.declared; e = e.Next() {
			if !e.Value.takesQueues() || e.Value.ID == m.ID {
				continue
			}
			rejection := m.rejectionBeside(e.Value)
			if rejection == nil {
				break // the rest of the cohort has the same filters
			}
			m.inWaiters.Value = m
			e.Value.waiters.PushBack(&m.inWaiters)
			// Spread the waiters over the cohort. If they all waited for its first member, each
			// member that leaves could pass all of them on to the next member.
			e.Remove()
			c.members.PushBack(e)
			return rejection
		}
	}
	return nil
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

// seatWaiters lists the waiting members for which that has become safe, after cause has left or has
// changed its subscriptions. It goes by their ids, so that all brokers choose the same members. The
// caller holds change.
func (r *Registry) seatWaiters(g *ConsumerGroup, cause *member) (changed bool) {
	affected := append(cause.waiters.Values(), r.memberIDs[memberID{g, cause.ID}]...)
	waiting := slices.DeleteFunc(affected, func(m *member) bool { return m.Rejection == nil })
	slices.SortFunc(waiting, func(a, b *member) int { return cmp.Compare(a.ID, b.ID) })
	for _, m := range waiting {
		changed = r.seat(g, m) || changed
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
