package clients

import (
	"maps"
	"slices"
	"time"

	"peregrine/broker/tables/acl"
	"peregrine/internal/message"
)

// Unregister removes a connection from the given groups. An empty name is ignored.
func (r *Registry) Unregister(conn ConnID, producerGroup, consumerGroup string) {
	var changed []string
	r.change.Lock()
	if m := r.connections[conn]; m != nil {
		if m.producers[producerGroup] {
			r.leaveProducers(conn, m, producerGroup)
		}
		if m.consumers[consumerGroup] {
			r.leaveForwarded(conn, consumerGroup)
			if r.leave(conn, m, consumerGroup) {
				changed = append(changed, consumerGroup)
			}
		}
		r.forget(conn, m)
	}
	r.change.Unlock()
	r.notifyGroups(changed)
}

// ConnClosed is Remove for a client that may connect again; see absent.go.
func (r *Registry) ConnClosed(conn ConnID) {
	r.change.Lock()
	r.noteLostMembers(conn)
	r.change.Unlock()
	r.Remove(conn)
}

// Remove takes a connection out of all its groups and notifies the remaining members.
func (r *Registry) Remove(conn ConnID) {
	r.change.Lock()
	changed := r.leaveAll(conn)
	r.change.Unlock()
	r.notifyGroups(changed)
}

// leaveAll removes a connection and returns the groups to notify. The caller holds change.
func (r *Registry) leaveAll(conn ConnID) (changed []string) {
	if m := r.connections[conn]; m != nil {
		for group := range m.producers {
			r.leaveProducers(conn, m, group)
		}
		for group := range m.consumers {
			if r.leave(conn, m, group) {
				changed = append(changed, group)
			}
		}
		r.forget(conn, m)
	}
	return changed
}

// Scan removes and disconnects members whose last heartbeat is too old. As in Apache RocketMQ, the
// others find out at their next rebalance. Scan also sends pending notifications. Call it every
// few seconds.
func (r *Registry) Scan(now message.Millis) {
	silent := make(map[ConnID]Client)
	r.change.Lock()
	for conn, m := range r.connections {
		for group := range m.producers {
			if c := r.producers[group][conn]; now-c.LastSeen > r.expiry {
				silent[conn] = *c
				r.leaveProducers(conn, m, group)
			}
		}
		for group := range m.consumers {
			if c := &r.find(group).members[conn].Client; now-c.LastSeen > r.expiry {
				silent[conn] = *c
				r.leave(conn, m, group)
			}
		}
		r.forget(conn, m)
	}
	late := slices.Collect(maps.Keys(r.pending))
	clear(r.pending)
	r.change.Unlock()
	for _, c := range silent {
		r.logger.Warn("closing connection after heartbeat timeout", "client", c.ID, "remote", c.Remote,
			"silent", (now-c.LastSeen)/1000)
		c.Peer.Close("heartbeat timeout")
	}
	for _, group := range late {
		r.push(group)
	}
}

// RemoveRevoked removes the members whose users are no longer admitted, or are denied their group.
// They would otherwise keep their share of its queues until their heartbeats time out.
func (r *Registry) RemoveRevoked() {
	var changed []string
	r.change.Lock()
	for conn, m := range r.connections {
		for group := range m.producers {
			if access := r.producers[group][conn].Access; access != nil && access.CurrentUser() == nil {
				r.leaveProducers(conn, m, group)
			}
		}
		for group := range m.consumers {
			isAllowed := r.find(group).members[conn].Access.MayConsume(acl.Group([]byte(group)))
			if !isAllowed && r.leave(conn, m, group) {
				changed = append(changed, group)
			}
		}
		r.forget(conn, m)
	}
	r.change.Unlock()
	slices.Sort(changed)
	r.notifyGroups(slices.Compact(changed))
}

// leave removes a consumer. It returns whether others remain. The caller holds change.
func (r *Registry) leave(conn ConnID, m *membership, group string) (othersRemain bool) {
	delete(m.consumers, group)
	g := r.find(group)
	gone := g.members[conn]
	r.charge(conn, -memberSize(group, &gone.Client)-gone.bytes)
	g.mu.Lock()
	delete(g.members, conn)
	g.mu.Unlock()
	g.leaveCohort(gone)
	if len(g.cohorts) < 2 {
		g.isDivided.Store(false)
	}
	r.unindexMember(g, gone)
	for other := range g.members {
		if g.chargedTo == conn {
			r.chargeGroup(g, other)
		}
		return true
	}
	r.charge(conn, -g.bytes)
	delete(r.pending, group)
	r.mu.Lock()
	delete(r.consumers, group)
	r.mu.Unlock()
	return false
}

func (r *Registry) leaveProducers(conn ConnID, m *membership, group string) {
	delete(m.producers, group)
	r.releaseProducer(group, r.producers[group][conn])
	delete(r.producers[group], conn)
	if len(r.producers[group]) == 0 {
		delete(r.producers, group)
	}
}

// releaseProducer releases the memory and the client id of a registration that is being replaced or
// removed.
func (r *Registry) releaseProducer(group string, c *Client) {
	r.charge(c.Conn, -memberSize(group, c))
	ids := r.connections[c.Conn].producerIDs
	ids[c.ID]--
	if ids[c.ID] > 0 {
		return
	}
	delete(ids, c.ID)
	r.unindexProducer(c)
}

func (r *Registry) forget(conn ConnID, m *membership) {
	if len(m.consumers)+len(m.producers) == 0 {
		delete(r.connections, conn)
	}
}

// notifyGroups notifies the members of the changed groups, now or at the next Scan.
func (r *Registry) notifyGroups(changed []string) {
	if len(changed) == 0 {
		return
	}
	for _, group := range changed {
		if g := r.find(group); g != nil {
			g.rebalances.Add(1)
		}
	}
	if r.realTime.Load() {
		for _, group := range changed {
			r.push(group)
		}
		return
	}
	r.change.Lock()
	defer r.change.Unlock()
	for _, group := range changed {
		r.pending[group] = true
	}
}

// push notifies all members of a group, including the one that caused the change. A member that
// cannot be reached relies on its own rebalance timer.
//
// Each notified member asks for the list of members. If thousands of members join together, a
// notification for each change would cost quadratic time. So after a notification, a large group
// gets the next notification only after a pause, and that notification covers all changes in
// between.
func (r *Registry) push(group string) {
	r.change.Lock()
	g := r.find(group)
	if g == nil || g.Broadcasting() || !r.notify(group) || r.postponePush(g) {
		r.change.Unlock()
		return
	}
	peers := make([]Peer, 0, len(g.members))
	for _, m := range g.members {
		peers = append(peers, m.Peer)
	}
	r.change.Unlock()
	for _, p := range peers {
		p.ConsumersChanged(group)
	}
}

// postponePush reports whether g is in its pause between two notifications, and then makes sure
// that a push follows the pause. Otherwise it begins the next pause. The caller holds change.
func (r *Registry) postponePush(g *ConsumerGroup) bool {
	switch now := message.SteadyNow(); {
	case g.isPushScheduled.Load():
	case now < g.quietUntil:
		g.isPushScheduled.Store(true)
		time.AfterFunc(time.Duration(g.quietUntil-now)*time.Millisecond, func() {
			g.isPushScheduled.Store(false)
			r.push(g.name)
		})
	case len(g.members) > promptMembersMax:
		if now-g.quietUntil > g.pause {
			g.pause = 0
		}
		g.pause = min(max(2*g.pause, message.Millis(len(g.members))*pausePerMember), pauseMax)
		g.quietUntil = now + g.pause
	}
	return g.isPushScheduled.Load()
}
