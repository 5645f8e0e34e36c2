package gateway

import (
	"bytes"
	"time"

	"peregrine/netio/h2"
	"peregrine/wire"
)

// failure is why the gateway cannot have a request served, with its code in each protocol.
type failure struct {
	code   wire.ResponseCode
	status h2.Code
	text   string
}

// unavailable is for a request that has had no effect. Clients retry it.
func unavailable(text string) *failure {
	return &failure{wire.ResponseServiceNotAvailable, h2.Unavailable, text}
}

var (
	failBusy = &failure{wire.ResponseSystemBusy, h2.ResourceExhausted,
		"[OVERLOAD]system busy, start flow control for a while (too many or too large requests wait for the master)"}
	failBroken = &failure{wire.ResponseSystemError, h2.Unavailable,
		"the connection to the master was lost, and the request may have taken effect; try again"}
	failNoMaster = unavailable("no master is in reach; try again")
	failNoLink   = unavailable("the master has not accepted a connection for this client in time; try again, " +
		"or check the master's load and its peregrine.maxConnections")
	failNoRoute   = unavailable("the broker for this request is not known yet; check namesrvAddr, and that all brokers respond")
	failReopening = unavailable("the broker is changing its role; try again")
	failLeaving   = unavailable("the broker is shutting down")
)

// request is a held request. It is a Remoting frame, a gRPC call whose brokers are not known yet,
// or a leg that waits for its master.
type request struct {
	frame   []byte
	call    *call
	leg     *leg
	arrived time.Time
	bytes   int // in conn.held
}

// queue has a connection's held requests in the order of their arrival. They wait for the same
// thing, so they share one deadline, which is the earliest of their own deadlines.
type queue struct {
	requests []request
	until    time.Time
}

func (q *queue) isEmpty() bool   { return len(q.requests) == 0 }
func (q *queue) isOverdue() bool { return !q.isEmpty() && time.Now().After(q.until) }

// hold appends r with a copy of its content, or fails it if there is no room.
func (c *conn) hold(q *queue, r request) {
	counters := &c.loop.gateway.counters
	call := r.call
	if r.leg != nil {
		call = r.leg.call
	}
	r.bytes = requestBytes + len(r.frame)
	if call != nil {
		r.bytes += callBytes + call.head.bytes() + len(call.request)
		c.recognizeCall(&call.head)
	} else {
		c.recognizeFrame(r.frame)
	}
	if !c.held.Take(c.net.Account(), int64(r.bytes)) {
		counters.unserved.Add(1)
		c.fail(r, c.busy())
		return
	}
	counters.held.Add(1)
	r.frame = bytes.Clone(r.frame)
	r.arrived = time.Now()
	if q.isEmpty() {
		q.until = r.arrived.Add(holdMax)
	}
	// The time spent waiting for a route counts, or the two waits would exceed the client's
	// timeout.
	if last := c.routing.Add(waitMax); !c.routing.IsZero() && last.Before(q.until) {
		q.until = last
	}
	if call != nil {
		call.keepRequest()
		if last := call.deadline.Add(-deadlineMargin); last.After(r.arrived) && last.Before(q.until) {
			q.until = last
		}
	}
	q.requests = append(q.requests, r)
	c.reviewSoon()
}

// next removes the oldest request.
func (c *conn) next(q *queue) request {
	r := q.requests[0]
	q.requests[0] = request{}
	q.requests = q.requests[1:]
	if q.isEmpty() {
		q.requests = nil
	}
	c.held.Add(-int64(r.bytes))
	return r
}

func (c *conn) fail(r request, f *failure) {
	switch {
	case r.leg != nil:
		r.leg.lost(f)
	case r.call != nil:
		r.call.finish(f.status, f.text)
	default:
		c.reject(c.loop.stored.again(r.frame), f.code, f.text)
	}
}

// reviewUnrouted passes on the requests whose destination is known by now.
func (c *conn) reviewUnrouted() {
	q := &c.unrouted
	for !q.isEmpty() {
		c.routing = q.requests[0].arrived
		f := c.tryRoute(q.requests[0])
		c.routing = time.Time{}
		switch {
		case f == nil:
			c.next(q)
			if !q.isEmpty() {
				// The next request may wait for another topic's route, so give it its own deadline.
				q.until = q.requests[0].arrived.Add(holdMax)
			}
		case q.isOverdue() || c.loop.state.stopping:
			c.loop.gateway.counters.unserved.Add(1)
			c.fail(c.next(q), f)
		default:
			c.reviewLater()
			return
		}
	}
}

// tryRoute passes on a request from unrouted, or returns what it still waits for.
func (c *conn) tryRoute(r request) *failure {
	switch {
	case r.call != nil:
		return r.call.route(r.arrived)
	case c.client.Proxied:
		return c.routeProxied(c.loop.input.again(r.frame), r.frame, r.arrived)
	case !c.loop.state.hasBroker():
		return failReopening
	case c.refuseHeld(r):
		return nil
	}
	c.serveStored(r.frame)
	return nil
}
