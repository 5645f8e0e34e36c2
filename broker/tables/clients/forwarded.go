package clients

import (
	"cmp"
	"slices"
)

// A consumer sends its heartbeats to all replicas, and the slaves forward them. So the master has
// several registrations of one client. If it listed them all, the client would be assigned a share
// of the queues for each, and take only the first.

// distinct removes the forwarded registrations of clients that have a direct or a more recent one.
// It modifies list, and puts the most recent first: of two connections with one id, the older one
// is probably dead.
func distinct(list []Client) []Client {
	slices.SortFunc(list, func(a, b Client) int { return cmp.Compare(b.LastSeen, a.LastSeen) })
	if !slices.ContainsFunc(list, func(c Client) bool { return c.Forwarded }) {
		return list
	}
	listed := map[claim]bool{}
	for _, c := range list {
		if !c.Forwarded {
			listed[c.claim()] = true
		}
	}
	return slices.DeleteFunc(list, func(c Client) bool {
		repeats := c.Forwarded && listed[c.claim()]
		listed[c.claim()] = true
		return repeats
	})
}

// claim includes the user, who could otherwise hide or unregister the client of another one.
func (c *Client) claim() claim { return claim{id: c.ID, user: c.Access.Username()} }

// leaveForwarded removes the other, forwarded registrations of the consumer on conn. It no longer
// talks to a node that has left the routes. The caller holds change.
func (r *Registry) leaveForwarded(conn ConnID, group string) {
	g := r.find(group)
	leaving := g.members[conn]
	for _, m := range slices.Clone(r.memberIDs[memberID{g, leaving.ID}]) {
		if m != leaving && m.Forwarded && m.isSameClient(&leaving.Client) {
			r.leave(m.Conn, r.connections[m.Conn], group)
			r.forget(m.Conn, r.connections[m.Conn])
		}
	}
}
