package gateway

import (
	"bytes"
	"slices"
	"time"

	"peregrine/broker/front/grpc"
	"peregrine/internal/loop"
	"peregrine/wire"
)

// upstream is the way from one client to the master of one broker name. It exists only while that
// master is on another node or missing.
type upstream struct {
	conn   *conn
	name   string
	master *master
	held   queue
	// user is the client's user if only this master has recognized it; see conn.hasForeignUser.
	user string

	link     *link   // opening or open, or nil
	ending   []*link // earlier links, which still owe responses
	redial   loop.Backoff
	redialAt time.Time
}

// hot: 0 allocs.
func (c *conn) findUpstream(name string) *upstream {
	for _, u := range c.upstreams {
		if u.name == name {
			return u
		}
	}
	return nil
}

// upstream returns the connection's upstream for a broker name, and creates it if necessary. A new
// upstream opens its link at the next review.
//
// hot: 0 allocs if it exists.
func (c *conn) upstream(name string) *upstream {
	u := c.findUpstream(name)
	if u == nil {
		u = &upstream{conn: c, name: name, master: c.loop.gateway.masters.acquire(name)}
		u.redial = loop.Backoff{Min: redialMin, Max: redialMax}
		c.upstreams = append(c.upstreams, u)
	}
	return u
}

// isInReach reports whether a broker name has a master, as far as this connection has noticed.
func (c *conn) isInReach(name string) bool {
	u := c.findUpstream(name)
	return u == nil || c.servesHere(name) || !u.isHopeless(u.master.status.Load())
}

// firstInReach returns the first of some broker names that is in reach, or else the first.
func (c *conn) firstInReach(names []string) string {
	return names[max(slices.IndexFunc(names, c.isInReach), 0)]
}

func (c *conn) reviewUpstreams() {
	for i := 0; i < len(c.upstreams); i++ {
		c.upstreams[i].review()
	}
	c.upstreams = slices.DeleteFunc(c.upstreams, func(u *upstream) bool {
		if u.link != nil || len(u.ending) > 0 || u.isHolding() || (!c.closed && !c.servesHere(u.name) && u.isListed()) {
			return false
		}
		c.loop.gateway.masters.release(u.master)
		return true
	})
}

func (u *upstream) isListed() bool { return slices.Contains(u.conn.brokers(), u.name) }

// isHopeless reports whether held requests would wait for the master in vain. If this node has just
// been the master itself, st may describe an outage from before that time, until the next probe
// replaces it. Such a status is not believed.
func (u *upstream) isHopeless(st *status) bool {
	if !st.isHopeless() {
		return false
	}
	here := u.conn.loop.state
	wasMaster := u.master.isOwn() && (here.role == Master || time.Since(here.lastMaster) < holdMax)
	return !wasMaster || st.hopeUntil.IsZero()
}

// isHolding may be called on nil.
func (u *upstream) isHolding() bool { return u != nil && !u.held.isEmpty() }

// holdsRegistration reports whether the first held request is the client's whole registration. A
// new link then need not repeat the registration, which would make the master do the work twice.
func (u *upstream) holdsRegistration() bool {
	kept := u.conn.registration.frames
	return len(kept) == 1 && u.isHolding() && bytes.HasSuffix(u.held.requests[0].frame, u.conn.loop.stored.again(kept[0]).Body)
}

// canForward reports whether a new request can be written to the link.
//
// hot: 0 allocs.
func (u *upstream) canForward() bool {
	return u.link.isOpen() && u.held.isEmpty() && !u.link.isCongested()
}

// review ends, opens and uses the link as the master's status requires.
func (u *upstream) review() {
	c, st := u.conn, u.master.status.Load()
	isHere := c.loop.isMaster && u.master.isOwn()
	// A status without an address makes the steps below end the link and open no other.
	if isHere || c.loop.state.stopping {
		st = &status{failure: failLeaving}
	}
	isOutdated := u.link != nil && u.master.isOwn() && u.link.restarts != c.loop.state.restarts
	if k := u.link; k != nil && (k.addr != st.addr || isOutdated || !k.review()) {
		u.endLink()
	}
	switch {
	case isHere:
		for u.isHolding() {
			c.serveHeld(c.next(&u.held))
		}
	case u.link.isOpen():
		u.flush()
	}
	if u.isHopeless(st) || u.held.isOverdue() {
		u.giveUp(st.failure)
	}
	// The link outlasts its client until the held requests are out: a producer may close right
	// after a one-way send.
	if c.closed && u.link != nil && !u.isHolding() {
		u.endLink()
	}
	for _, k := range u.ending {
		if !st.probed.IsZero() && st.probed.Before(k.since) {
			// A probe of this master has failed. Count the link's wait from the start of that
			// probe, so that a silent master does not get a second peerTimeout.
			k.since = st.probed
		}
	}
	u.ending = slices.DeleteFunc(u.ending, func(k *link) bool { return !k.review() })
	// If only the master knows the client's user, keep a link open even without requests.
	// frameRevoked is the only way to learn that the user is gone.
	watchesUser := u.user != "" && !c.closed
	if u.link == nil && st.addr != "" && (u.isHolding() || c.isRegistered() || watchesUser) {
		u.connect(st.addr)
	}
	if u.isHolding() {
		c.reviewLater()
	}
}

// connect opens a link, unless it is too early.
func (u *upstream) connect(addr string) {
	// Wait until the same master has read all requests of an earlier link. If a handover is called
	// off, a request on the new link could otherwise overtake them.
	isUnread := func(k *link) bool { return k.addr == addr && !k.isRead }
	if time.Now().Before(u.redialAt) || slices.ContainsFunc(u.ending, isUnread) {
		u.conn.reviewLater()
		return
	}
	u.link = dial(u, addr)
}

func (u *upstream) endLink() {
	k := u.link
	u.link = nil
	// Only a link that has lasted resets the backoff, or a master that accepts links and drops them
	// would be dialled at the highest rate.
	if time.Since(k.since) > redialMax && k.wasOpen {
		u.redial.Reset()
	}
	u.redialAt = time.Now().Add(u.redial.Next())
	u.ending = append(u.ending, k)
	k.end()
}

// flush forwards the held requests, as far as the master reads them.
func (u *upstream) flush() {
	c, k := u.conn, u.link
	for u.isHolding() && k.isOpen() && !k.isCongested() {
		if r := c.next(&u.held); r.leg != nil {
			r.leg.openOn(k)
		} else if !c.refuseHeld(r) {
			k.forward(c.loop.stored.again(r.frame), r.frame)
		}
		// Extend the deadline of the other held requests, since the master is reading, if slowly.
		u.held.until = time.Now().Add(holdMax)
	}
}

// giveUp ends the wait of the held requests, by failing them or by passing them to the broker of
// this process. cause is why the master is out of reach, or nil if it seems to serve. Requests
// about members wait on while the master is working through the links of other clients.
func (u *upstream) giveUp(cause *failure) {
	c := u.conn
	// If this node is a replica of the same broker name, its own broker gets the requests. A slave
	// serves consumers while their master is down, and rejects the other requests with a code that
	// makes clients retry.
	fallsBack := u.master.isOwn() && c.loop.state.hasBroker() && !u.link.isOpen()
	// With an open link the requests have waited only because the master reads too slowly.
	if u.link.isOpen() {
		cause = failBusy
	} else if cause == nil {
		cause = failNoLink
	}
	isProgressing := c.loop.net.Clock()-time.Duration(u.master.welcomed.Load()) < holdMax
	var kept []request
	for u.isHolding() {
		r := c.next(&u.held)
		// While the master serves, only the master knows the members of a group. And a client
		// repeats a failed heartbeat only after 30 s, so a late heartbeat is better.
		needsMaster := cause == failNoLink && c.concernsMembers(r)
		if needsMaster && isProgressing {
			c.held.Add(int64(r.bytes))
			kept = append(kept, r)
			continue
		}
		c.loop.gateway.counters.unserved.Add(1)
		if fallsBack && !needsMaster {
			c.serveHeld(r)
		} else {
			c.fail(r, cause)
		}
	}
	u.held = queue{requests: kept, until: time.Now().Add(holdMax)}
}

// concernsMembers reports whether a request of an upstream changes or lists the members of a group.
func (c *conn) concernsMembers(r request) bool {
	if r.leg != nil {
		return r.leg.call.kind == grpc.KindSession || r.leg.call.kind == grpc.KindTelemetry
	}
	return c.loop.stored.again(r.frame).Row().Has(wire.AnyBroker)
}

// serveHeld passes a request of an upstream to the broker of this process.
func (c *conn) serveHeld(r request) {
	if r.leg != nil {
		r.leg.openHere()
	} else if !c.refuseHeld(r) {
		c.serveStored(r.frame)
	}
}
