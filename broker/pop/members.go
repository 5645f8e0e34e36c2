package pop

import (
	"slices"

	"peregrine/broker/filter"
	"peregrine/broker/tables/clients"
	"peregrine/internal/message"
	"peregrine/store"
)

// The members of a group share its position in each queue, but may have different filters, as
// during a rolling deployment. A pop therefore passes over a message only if no connected member
// selects it. If another member does, the pop moves the message to the retry topic, so that the
// queue is not held up. In the retry topic, and where order matters, the pop stops at the message
// until that member has taken it.

// noteFilter remembers the filter of a member's pop. That is more reliable than what the member has
// declared: an SDK reports a change only after minutes, and nothing after a restart of the broker.
//
// hot: 0 allocs while the filter stays the same.
func (sub *subscription) noteFilter(r *Request) {
	if r.Filter == nil || sub.filters[r.Client] == r.Filter {
		return
	}
	online := sub.s.o.Clients.LookupGroup(sub.groupName)
	if _, isMember := online.InterestOf(r.Client); !isMember {
		return
	}
	for conn, f := range sub.filters {
		if _, isMember := online.InterestOf(conn); !isMember || conn == r.Client {
			sub.grown -= int64(f.Bytes())
			delete(sub.filters, conn)
		}
	}
	sub.filters[r.Client] = r.Filter
	sub.grown += int64(r.Filter.Bytes())
}

// MemberFilters returns the filters that the members of a group have last popped a topic with.
func (s *Service) MemberFilters(group, topic string) (filters []*filter.Matcher) {
	sub := s.lock(subKey{group, topic}, false)
	if sub == nil {
		return nil
	}
	defer sub.mu.Unlock()
	online := s.o.Clients.LookupGroup(sub.groupName)
	for conn, f := range sub.filters {
		if _, isMember := online.InterestOf(conn); isMember {
			filters = append(filters, f)
		}
	}
	return filters
}

// comparedFiltersMax bounds the search for duplicates in p.others. A deployment has a few filters
// that many members share, and each of those filters is listed once. If the members have more
// filters, a duplicate costs less than a set would that every pop has to build.
const comparedFiltersMax = 16

// findOthers sets p.others to the filters of the members that may select more than this pop does.
// Lite consumers are left out, because each has its own lite topics.
//
// hot: 0 allocs while the members agree.
func (p *search) findOthers() {
	p.others = nil
	if p.r.IsLite() {
		return
	}
	p.sub.noteFilter(p.r)
	if p.r.Filter == nil || p.r.Filter.All() {
		return
	}
	online := p.sub.s.o.Clients.LookupGroup(p.sub.groupName)
	online.EachFilter(p.sub.topic, func(conn clients.ConnID, declared *filter.Subscription) {
		if f := p.sub.filters[conn]; f != nil {
			p.addOthers(f)
		} else if declared != nil {
			p.addOthers(&declared.Matcher)
		}
	})
	p.addOthers(online.AbsentFilters(p.sub.topic)...)
	p.addOthers(p.sub.expectedFilters()...)
	// The expressions of other members may be unparsed, and too costly for an event loop.
	if p.mode == store.NonBlocking && slices.ContainsFunc(p.others, (*filter.Matcher).IsSQL) {
		p.leave(store.ErrWouldBlock)
	}
}

// hot: 0 allocs while the members agree.
func (p *search) addOthers(filters ...*filter.Matcher) {
	for _, f := range filters {
		if !p.r.Filter.Covers(f) && !slices.Contains(p.others[:min(len(p.others), comparedFiltersMax)], f) {
			p.others = append(p.others, f)
		}
	}
}

// expected has the filters that the members had under the previous master, if they differed.
type expected struct {
	filters []*filter.Matcher
	until   message.Millis // steady time, or 0 before the first pop
}

// expectedFilters returns those filters while their members may still be connecting. The registry
// of clients cannot tell, because a member may pop before it has sent a heartbeat.
//
// hot: 0 allocs after the first call.
func (sub *subscription) expectedFilters() []*filter.Matcher {
	e := &sub.expected
	if e.until == 0 {
		*e = expected{sub.s.o.Clients.SavedFilters(sub.group, sub.topic), message.SteadyNow() + clients.AbsentFor}
	}
	if e.filters != nil && message.SteadyNow() >= e.until {
		e.filters = nil
	}
	return e.filters
}

// passOver handles the last message of the result, which the pop does not select.
func (p *search) passOver(q *queue, offset message.QueueOffset, v *message.View) outcome {
	isWanted := slices.ContainsFunc(p.others, func(f *filter.Matcher) bool {
		p.work -= f.Cost(len(v.Properties)) / recordUnitBytes
		return f.Match(v.TagsCode()) && f.MatchProperties(v.Properties) && p.sub.s.belongsTo(p.sub.subKey, q.retry, v)
	})
	p.res.dropLast()
	switch {
	case !isWanted:
	case q.retry == 0 && !p.r.Ordered && !p.r.Probe:
		// This delivery is due at once, and does not count as an attempt.
		e := q.entry(opDeliver, offset)
		e.lease = lease{popTime: p.popTime, due: p.now, flags: flagSuspended}
		p.w.entries = append(p.w.entries, e)
	default:
		// The queue stays marked as ready, so the waitList would wake this pop again at once.
		if p.sub.taken == nil {
			p.sub.taken = make(chan struct{})
		}
		p.unread.fetched = p.sub.taken
		return left
	}
	return skipped
}
