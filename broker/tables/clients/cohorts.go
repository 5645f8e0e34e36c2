package clients

import (
	"slices"

	"peregrine/internal/linked"
)

// cohort is the members of a group that have sent equal subscriptions. A group usually has one
// cohort, and two during a rolling deployment. A heartbeat compares its member with the cohorts. If
// it compared the member with each other member, a group of thousands would take quadratic time.
type cohort struct {
	members linked.List[*member] // never empty
	// payer is the member that was last charged for the subscriptions, or nil; see chargeMember.
	payer *member
}

// sample returns a member that stands for the cohort.
func (c *cohort) sample() *member { return c.members.Front().Value }

// memberID is a client id in one group. Several connections can have the same memberID.
type memberID struct {
	group *ConsumerGroup
	id    string
}

// joinCohort adds m, which is in no cohort, to the cohort of its declaration. The caller holds
// change.
func (g *ConsumerGroup) joinCohort(m *member) {
	isAlike := func(c *cohort) bool { return c.sample().declared == m.declared && c.sample().retries == m.retries }
	i := slices.IndexFunc(g.cohorts, isAlike)
	if i < 0 {
		i = len(g.cohorts)
		g.cohorts = append(g.cohorts, &cohort{})
	}
	m.cohort = g.cohorts[i]
	m.inCohort.Value = m
	m.cohort.members.PushBack(&m.inCohort)
}

// leaveCohort does nothing if m has sent no subscriptions yet. The caller holds change.
func (g *ConsumerGroup) leaveCohort(m *member) {
	if m.inCohort.Remove() && m.cohort.payer == m {
		m.cohort.payer = nil
	}
	g.cohorts = slices.DeleteFunc(g.cohorts, func(c *cohort) bool { return c.members.Len() == 0 })
}

// unindexMember removes m from Registry.memberIDs. The caller holds change.
func (r *Registry) unindexMember(g *ConsumerGroup, m *member) {
	key := memberID{g, m.ID}
	r.memberIDs[key] = slices.DeleteFunc(r.memberIDs[key], func(other *member) bool { return other == m })
	if len(r.memberIDs[key]) == 0 {
		delete(r.memberIDs, key)
	}
}
