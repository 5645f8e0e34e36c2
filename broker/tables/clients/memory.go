package clients

import (
	"fmt"

	"peregrine/broker/filter"
	"peregrine/broker/filter/sql92"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/wire"
)

// Check returns an error if a heartbeat exceeds a limit by itself. Call it before anything is
// created for the heartbeat.
func (r *Registry) Check(b *Heartbeat) error {
	if n := len(b.Consumers) + len(b.Producers); n > GroupsPerConnectionMax {
		return fmt.Errorf("the client has %d producer and consumer groups, at most %d are allowed", n, GroupsPerConnectionMax)
	}
	var size int64
	longest := 0
	for _, group := range b.Producers {
		longest = max(longest, len(group))
		size += memberSize(group, &b.Client)
	}
	for i := range b.Consumers {
		c := &b.Consumers[i]
		if n := len(c.SubscriptionDataSet); n > TopicsPerGroupMax {
			return fmt.Errorf("group %s has %d subscriptions, at most %d are allowed", names.Quote(c.GroupName), n, TopicsPerGroupMax)
		}
		longest = max(longest, len(c.GroupName), len(c.ConsumeType)+len(c.MessageModel)+len(c.ConsumeFromWhere))
		size += memberSize(c.GroupName, &b.Client) + groupBytes
		for j := range c.SubscriptionDataSet {
			s := &c.SubscriptionDataSet[j]
			tags := len(s.TagsSet)
			for _, tag := range s.TagsSet {
				tags += len(tag)
			}
			if max(len(s.SubString), tags-1, len(s.CodeSet)) > wire.SubscriptionBytesMax {
				return fmt.Errorf("the subscription to %s is longer than %d bytes", names.Quote(s.Topic), wire.SubscriptionBytesMax)
			}
			longest = max(longest, len(s.Topic), len(s.ExpressionType))
			size += subscriptionSize(s)
		}
	}
	switch {
	case longest > NameBytesMax:
		return fmt.Errorf("a group or topic name has %d bytes, at most %d are allowed", longest, NameBytesMax)
	case size > r.memory.Max():
		return fmt.Errorf("the client's groups and subscriptions need %d bytes, the memory limit allows %d", size, r.memory.Max())
	}
	return nil
}

// CheckShare returns SYSTEM_BUSY if a heartbeat does not fit and by would hold the most. One of its
// connections would otherwise be closed without learning why. A heartbeat that adds nothing passes.
func (r *Registry) CheckShare(by account.ID, b *Heartbeat) *wire.Error {
	if !by.IsTenant() {
		return nil
	}
	r.change.Lock()
	defer r.change.Unlock()
	added := r.growth(b)
	if r.memory.Used()+added <= r.memory.Limit() {
		return nil
	}
	held := r.byAccount()
	for _, n := range held {
		if n > held[by]+added {
			return nil
		}
	}
	return owners.Rejection(by, budget.Registrations, nil)
}

// growth estimates the bytes that a heartbeat adds. The caller holds change.
func (r *Registry) growth(b *Heartbeat) (n int64) {
	for _, group := range b.Producers {
		if r.producers[group][b.Client.Conn] == nil {
			n += memberSize(group, &b.Client)
		}
	}
	for i := range b.Consumers {
		c := &b.Consumers[i]
		size := int64(groupBytes + len(c.ConsumeType) + len(c.MessageModel) + len(c.ConsumeFromWhere))
		for j := range c.SubscriptionDataSet {
			size += subscriptionSize(&c.SubscriptionDataSet[j])
		}
		g := r.find(c.GroupName)
		if g != nil {
			size = max(size-g.bytes, 0)
		}
		if g == nil || g.members[b.Client.Conn] == nil {
			size += memberSize(c.GroupName, &b.Client)
		}
		n += size
	}
	return n
}

// byAccount returns the bytes of each account. The caller holds change.
func (r *Registry) byAccount() map[account.ID]int64 {
	held := map[account.ID]int64{}
	for _, m := range r.connections {
		held[m.account] += m.bytes
	}
	return held
}

func memberSize(group string, c *Client) int64 {
	return int64(memberBytes + len(group) + min(len(c.ID), ClientIDBytesMax))
}

func subscriptionSize(s *wire.SubscriptionData) int64 {
	n := subscriptionBytes + 2*len(s.Topic) + len(s.SubString) + len(s.ExpressionType) + 8*len(s.CodeSet)
	if s.ExpressionType == wire.ExpressionSQL92 {
		n += sql92.MemoryBytes(len(s.SubString))
	}
	for _, tag := range s.TagsSet {
		n += tagBytes + len(tag)
	}
	return int64(n)
}

// charge adds n bytes to a registered connection. The caller holds change.
func (r *Registry) charge(conn ConnID, n int64) {
	m := r.connections[conn]
	m.bytes += n
	r.memory.Add(m.account, n)
}

// chargeGroup makes the memory of g count for the member conn. The caller holds change.
func (r *Registry) chargeGroup(g *ConsumerGroup, conn ConnID) {
	if g.bytes > 0 {
		r.charge(g.chargedTo, -g.bytes)
	}
	set := g.Settings()
	g.chargedTo = conn
	g.bytes = int64(groupBytes + len(set.ConsumeType) + len(set.MessageModel) + len(set.ConsumeFromWhere))
	for _, s := range g.Subscriptions() {
		g.bytes += subscriptionSize(&s.SubscriptionData)
	}
	r.charge(conn, g.bytes)
}

// chargeMember makes each different set of subscriptions in a group count for one of the members
// that share it. While all members agree, the charge of the group stands for theirs. The caller
// holds change.
func (r *Registry) chargeMember(g *ConsumerGroup, m *member) {
	r.charge(m.Conn, -m.bytes)
	m.bytes = 0
	if !g.IsDivided() || m.cohort == nil || (m.cohort.payer != nil && m.cohort.payer.bytes > 0) {
		return
	}
	m.cohort.payer = m
	for _, s := range m.Subscriptions {
		m.bytes += subscriptionSize(&s.SubscriptionData)
	}
	r.charge(m.Conn, m.bytes)
}

// evict removes the largest connections until the registry has at most limit bytes. It returns the
// peers to close and the groups to notify. The caller holds change.
func (r *Registry) evict(limit int64) (peers []Peer, changed []string) {
	isFull := func() bool { return r.memory.Used() > limit }
	if !isFull() {
		return nil, nil
	}
	var candidates []budget.Candidate[ConnID]
	for conn, m := range r.connections {
		candidates = append(candidates, budget.Candidate[ConnID]{Value: conn, Owner: m.account, Bytes: m.bytes})
	}
	budget.Evict(candidates, isFull, func(c *budget.Candidate[ConnID]) int64 {
		m := r.connections[c.Value]
		r.logger.Warn("closing the connection with the largest registrations", "remote", m.remote, "bytes", m.bytes,
			"account", m.account.String(), "bytesMax", limit, "hint", "use fewer groups and subscriptions or raise the memory limit")
		for group := range m.consumers {
			// Drop the subscriptions that were charged to the evicted connection. Otherwise their
			// memory would be charged to another member of the group, which would be evicted next.
			if g := r.find(group); g.chargedTo == c.Value {
				g.subscriptions.Store(&map[string]*filter.Subscription{})
			}
		}
		peers = append(peers, m.peer)
		changed = append(changed, r.leaveAll(c.Value)...)
		return c.Bytes
	})
	return peers, changed
}
