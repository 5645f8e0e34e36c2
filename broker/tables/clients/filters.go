package clients

import (
	"maps"
	"slices"
	"time"

	"peregrine/broker/filter"
	"peregrine/internal/message"
	"peregrine/wire"
)

// The members of a group share its offsets, but may have different filters, as during a rolling
// deployment. Each member's pulls and pops are filtered by its own subscription. Packages pop and
// redelivery see to the messages that only the other members select.

// Interest is what a member has subscribed to.
type Interest struct {
	// Subscriptions are by topic, and nil until the member has sent some. Equal members share the
	// map, so it must not be modified, and its versions may be those of another member.
	Subscriptions map[string]*filter.Subscription
	Version       int64 // the highest subVersion that the member has sent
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

// DividedFor returns for how long MayDiffer has been true.
func (g *ConsumerGroup) DividedFor() time.Duration {
	return (message.SteadyNow() - message.Millis(g.dividedSince.Load())).Duration()
}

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

// Filters returns the filters of the members that subscribe to a topic, including the absent
// members.
func (g *ConsumerGroup) Filters(topic string) []*filter.Matcher {
	filters := map[*filter.Matcher]bool{}
	g.EachFilter(topic, func(_ ConnID, s *filter.Subscription) {
		if s != nil {
			filters[&s.Matcher] = true
		}
	})
	return slices.AppendSeq(slices.Clone(g.AbsentFilters(topic)), maps.Keys(filters))
}

// HasUndeclaredMember reports whether a member has sent no subscriptions yet. After a restart of
// the broker, a gRPC consumer sends them only minutes after its first heartbeat.
func (g *ConsumerGroup) HasUndeclaredMember() bool {
	g.mu.RLock()
	defer g.mu.RUnlock()
	for _, m := range g.members {
		if m.Subscriptions == nil {
			return true
		}
	}
	return false
}

// NoteRetryPull remembers which member reads a queue of the group's retry topic.
//
// hot: 0 allocs while that stays the same.
func (g *ConsumerGroup) NoteRetryPull(id message.QueueID, conn ConnID) {
	if id >= RetryQueuesMax {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.members[conn] == nil {
		return
	}
	if g.retryPullers == nil {
		g.retryPullers = map[message.QueueID]ConnID{}
	}
	g.retryPullers[id] = conn
}

// RetryQueuesMax bounds the queues that NoteRetryPull remembers.
const RetryQueuesMax = 64

// RetryQueueFilters returns, for each queue of the retry topic, the filter that its reader has for
// a topic. It leaves out a queue whose reader is not known.
func (g *ConsumerGroup) RetryQueueFilters(topic string) map[message.QueueID]*filter.Matcher {
	g.mu.RLock()
	defer g.mu.RUnlock()
	filters := map[message.QueueID]*filter.Matcher{}
	for id, conn := range g.retryPullers {
		if m := g.members[conn]; m != nil && m.Subscriptions[topic] != nil {
			filters[id] = &m.Subscriptions[topic].Matcher
		}
	}
	return filters
}

// declare stores the subscriptions of a member. The caller holds change.
func (g *ConsumerGroup) declare(m *member, wanted []wire.SubscriptionData) {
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
}
