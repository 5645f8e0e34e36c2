package namesrv

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"peregrine/internal/budget"
	"peregrine/wire"
)

// holding is the routes of one broker for the topics of one account.
type holding struct {
	group    *brokerGroup
	isTenant bool
	topics   []string
	bytes    int64
}

// evict drops routes until the table is within its budget. Removing a whole broker would let one of
// its tenants take the routes of all others. It frees a little more than it must, since it reads
// the whole table.
func (s *Server) evict() {
	limit := s.memory.Limit()
	defer func() { s.memory.SetUsed(s.remoteBytes()) }()
	if s.remoteBytes() <= limit {
		return
	}
	var candidates []budget.Candidate[*holding]
	for _, h := range s.holdings() {
		candidates = append(candidates, budget.Candidate[*holding]{Value: h, Bytes: h.weight()})
	}
	excess := func() int64 { return s.remoteBytes() - limit + limit/evictDivisor }
	budget.Evict(candidates, func() bool { return excess() > 0 }, func(c *budget.Candidate[*holding]) int64 {
		s.shorten(c.Value, min(excess(), c.Value.bytes/4))
		return c.Bytes - c.Value.weight()
	})

	// If dropping routes was not enough, the registrations alone exceed the budget. Remove remote
	// brokers until the table fits.
	for key, live := range s.routes.live {
		if s.remoteBytes() > limit && live.conn != nil {
			s.routes.unregister(key)
		}
	}
}

// weight lets the administrators of a broker keep more than a tenant, as their topics serve all.
func (h *holding) weight() int64 {
	if h.isTenant {
		return h.bytes * tenantWeight
	}
	return h.bytes
}

func (s *Server) holdings() (all []*holding) {
	for _, name := range slices.Sorted(maps.Keys(s.routes.brokers)) {
		if s.isEmbedded(name) {
			continue
		}
		group := s.routes.brokers[name]
		byOwner := map[uint64]*holding{}
		for topic, origin := range group.topics {
			h := byOwner[origin.owner]
			if h == nil {
				h = &holding{group: group, isTenant: origin.owner != 0}
				byOwner[origin.owner] = h
				all = append(all, h)
			}
			h.topics = append(h.topics, topic)
			h.bytes += routeBytes(topic) + group.mappingBytes(topic)
		}
	}
	return all
}

// shorten drops routes of more than n bytes: those of retry topics first, and the newest first.
func (s *Server) shorten(h *holding, n int64) {
	rank := func(topic string) uint64 {
		if strings.HasPrefix(topic, wire.RetryPrefix) {
			return 1<<63 | h.group.topics[topic].serial
		}
		return h.group.topics[topic].serial
	}
	slices.SortFunc(h.topics, func(a, b string) int { return cmp.Compare(rank(b), rank(a)) })
	s.o.Logger.Warn("route table is full; dropping routes of the largest account", "broker", h.group.BrokerName, "first", h.topics[0],
		"hint", "delete unused topics or give the name server more memory")
	var freed int64
	for freed <= n {
		freed += routeBytes(h.topics[0]) + h.group.mappingBytes(h.topics[0])
		s.routes.dropRoute(h.topics[0], h.group.BrokerName)
		h.topics = h.topics[1:]
	}
	h.bytes -= freed
}
