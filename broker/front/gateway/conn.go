package gateway

import (
	"errors"
	"net/netip"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/internal/budget"
	"peregrine/internal/linked"
	"peregrine/netio"
	"peregrine/netio/h2"
	"peregrine/wire"
)

// conn is a client's connection, or a link that another node has opened for one. It belongs to its
// loop.
type conn struct {
	loop    *eventLoop
	net     *netio.Conn
	client  frontend.Client
	element linked.Element[*conn] // in loop.due or loop.waiting
	opened  time.Duration         // on netio's clock

	local    *frontend.Conn          // with the broker of this process, from its first request on
	commands frontend.CommandHandler // the handler of local, unless the port is gRPC
	calls    frontend.CallHandler    // the handler of local, if the port is gRPC
	inbound  *inbound                // nil unless this is a link

	started  bool // a request other than FORWARD_CONNECTION has arrived
	isClient bool // it produces or consumes, unlike a tool or another node
	outlived bool // it was served by a broker that has since been replaced
	closed   bool

	public netip.Addr // the client's address if that is not trusted; see public.go

	revoked time.Time // since when its user is gone, or zero
	// hasForeignUser means that only a master on another node has recognized the client's user.
	// This node may not know that user, and relies on frameRevoked to learn that it is gone.
	hasForeignUser bool

	// For requests that are not simply served here.
	upstreams []*upstream
	unread    []*link // the links that wait for room in the client's output
	unrouted  queue   // waiting for the broker of this process, or for a name server
	// routing is when the request that reviewUnrouted is now passing on first arrived, or zero. If
	// that request is held again, hold counts the time that it has already waited.
	routing time.Time
	held    budget.Holding

	// Remoting.
	challenge    wire.Challenge
	registration registration
	asked        map[int32]question // by the opaque that the client was given
	lastAsked    int32

	// gRPC.
	transport *h2.Conn
	// streams has the calls that local serves and that came over a link or through a leg. Calls
	// that local serves directly are streams of transport.
	streams   map[uint32]*stream
	telemetry linked.List[*call]
	lastLeg   uint32
	receives  uint32 // counts the receives for grpc.AnyBroker; see liteDestination
	goingAway bool
	// keepsFirstRoute means that this node chooses among all broker names for the client's sends;
	// see grpc.KeepsFirstRoute.
	keepsFirstRoute bool
}

func newConn(l *eventLoop, nc *netio.Conn, on listener) *conn {
	g := l.gateway
	c := &conn{loop: l, net: nc, opened: l.net.Clock(), held: budget.Holding{Pool: g.held}}
	c.client = frontend.Client{Port: on.port, Streams: c, Proxied: on.isProxy || (on.port == frontend.PortGRPC && g.o.BrokerName == "")}
	c.registration.memory.Pool = g.kept
	c.element.Value = c
	c.judgeAddress()
	// A client that is to use another node must get no HTTP/2 settings. It would count the
	// connection as established, and would come back to this address instead of trying its next
	// address.
	if on.port == frontend.PortGRPC && !c.shouldUseMaster() {
		c.startGRPC()
	}
	return c
}

// receive takes a frame or, with HTTP/2, any piece of the input.
//
// hot: 0 allocs.
func (c *conn) receive(data []byte) {
	switch {
	case c.inbound != nil:
		c.inbound.receive(data)
	case c.net.IsFramed():
		c.receiveCommand(data)
	case c.transport != nil:
		c.transport.Receive(data)
	case c.shouldUseMaster():
		c.net.CloseAfterIteration(errNotMaster)
	default: // the port serves both protocols
		c.startGRPC()
		c.transport.Receive(data)
	}
}

var errNotMaster = errors.New("this replica now serves no gRPC on this port, so that the client tries its other addresses " +
	"and finds the master")

// shouldUseMaster reports whether a gRPC client should connect to another node. An SDK stays with
// an address for as long as the connection lasts, even if all its calls fail. There are two cases:
//
//   - The client has come to the Remoting port of a slave whose master is alive. Routes list that
//     port only as a fallback for a failover, and such a client has the master's address too; see
//     failover.go in package grpc.
//   - This replica has reached no master for a while. It may be cut off from its peers, while the
//     client can reach a master that serves.
//
// hot: 0 allocs.
func (c *conn) shouldUseMaster() bool {
	l := c.loop
	if l.isMaster || c.net.IsFramed() {
		return false
	}
	isOnBrokerPort := l.gateway.listeners[c.net.Listener] == listener{port: frontend.PortBroker}
	return (l.state.cutOff && !c.mayNeedOtherBrokers()) || (isOnBrokerPort && l.state.broker.followsMaster())
}

// mayNeedOtherBrokers reports whether a replica without a master should keep a gRPC client, because
// the calls for other broker names still succeed here. That is so at an address for all broker
// names. It is also so in fixed roles, where the master is more likely dead than cut off, and has
// no successor to look for.
func (c *conn) mayNeedOtherBrokers() bool {
	g := c.loop.gateway
	v := g.topology.view()
	isAlone := v.isKnown() && !v.hasOthers()
	return c.mayShareAddress() || (!g.o.Config.EnableControllerMode && !isAlone)
}

// openLocal introduces the connection to the broker of this process, which must be attached.
//
// hot: 0 allocs after the first call.
func (c *conn) openLocal() {
	if c.local != nil {
		return
	}
	c.local = c.loop.front.Open(c.net, c.client)
	c.commands, _ = c.local.Handler().(frontend.CommandHandler)
	c.calls, _ = c.local.Handler().(frontend.CallHandler)
	// Repeat the client's last heartbeat. After the broker of this process was replaced, the new
	// broker would otherwise not know the client until its next heartbeat.
	for _, frame := range c.registration.current() {
		c.serveStored(frame)
	}
}

// closeLocal ends what openLocal began. moved means that the client has not left, but goes on with
// another broker.
func (c *conn) closeLocal(moved bool) {
	if local := c.local; local != nil {
		c.local = nil
		local.Close(moved)
	}
}

var errReplaced = errors.New("the broker reopened its store for a change of role between master and " +
	"slave before it had answered the request")

// detach parts the connection from a broker that is being replaced.
func (c *conn) detach() {
	// Close a link, and a connection with requests in flight. Those requests will never get a
	// response, and only the close tells a Remoting client so.
	if c.inbound != nil || c.net.InFlight > 0 {
		c.net.CloseAfterIteration(errReplaced)
	}
	if c.local == nil {
		return
	}
	c.outlived = true
	c.endPolls()
	c.detachCalls()
	c.closeLocal(true)
}

func (c *conn) endPolls() {
	if c.local != nil {
		c.local.EndPolls()
	}
}

func (c *conn) drained() {
	c.resumeLinks()
	if c.transport != nil {
		c.transport.Drained()
	} else {
		for _, s := range c.streams {
			s.drained()
		}
	}
	if c.local != nil {
		c.local.Drained()
	}
}

func (c *conn) onClose() {
	g := c.loop.gateway
	c.closed = true
	c.registration.clear()
	c.resumeLinks()
	// The review still forwards the one-way requests that are held, and then ends the client's
	// links.
	c.reviewSoon()
	c.closeLocal(c.inbound != nil && !c.inbound.clientLeft)
	switch {
	case c.inbound != nil:
		c.inbound.closed()
	case c.transport != nil:
		g.counters.grpcConns.Add(-1)
		c.transport.Closed()
	case c.client.Proxied && c.started:
		g.counters.proxyConns.Add(-1)
	case c.client.Port == frontend.PortNamesrv && c.outlived && g.o.NamesrvConnClosed != nil:
		go g.o.NamesrvConnClosed(c.net.Ref)
	}
	for _, s := range c.streams {
		s.close(ending{undelivered: true})
	}
}

// reviewSoon has c reviewed at the end of this iteration.
func (c *conn) reviewSoon() {
	c.element.Remove()
	c.loop.due.PushBack(&c.element)
}

// reviewLater has c reviewed within reviewInterval.
func (c *conn) reviewLater() {
	if !c.element.InList() {
		c.loop.waiting.PushBack(&c.element)
	}
}

// review brings the connection in line with the present state: it passes on or fails held requests,
// and opens or ends links. See "Reviews" in the package comment.
func (c *conn) review() {
	c.element.Remove()
	c.reviewUser()
	if c.inbound != nil {
		c.inbound.review()
		return
	}
	// A node that is cut off does not wait for the client's next call. That call would fail, and
	// may be the query for a route that the client makes only every 30 s.
	mustMove := c.loop.state.cutOff && !c.goingAway && c.shouldUseMaster()
	if c.transport != nil && (c.loop.state.closing || mustMove) {
		c.goAway()
	}
	c.reviewUnrouted()
	c.register()
	c.reviewUpstreams()
	if c.closed {
		// Serving a held request has opened local again after the close.
		c.closeLocal(false)
	}
}

// register makes sure that every broker which serves the client knows it, even if the client sends
// nothing more. A master needs that to ask a producer about a transaction, and to list a consumer
// when queues are assigned.
func (c *conn) register() {
	if !c.isRegistered() {
		return
	}
	if c.loop.state.hasBroker() {
		c.openLocal()
		c.openTelemetry(nil)
	}
	for _, name := range c.brokers() {
		if !c.servesHere(name) {
			c.upstream(name)
		}
	}
}

func (c *conn) isRegistered() bool { return c.telemetry.Len() > 0 || len(c.registration.current()) > 0 }

// brokers returns the broker names that the client reaches through this connection. The broker name
// of this process is first. The result is read-only.
//
// hot: 0 allocs.
func (c *conn) brokers() []string {
	v := c.loop.gateway.topology.view()
	switch {
	case c.client.Proxied:
		return v.all
	case c.keepsFirstRoute:
		return v.routed
	case c.transport != nil:
		return v.shared
	}
	return v.shared[:1]
}

// servesHere reports whether a request for the master of a broker name can go to the broker of this
// process now, without overtaking another one.
//
// hot: 0 allocs.
func (c *conn) servesHere(name string) bool {
	return c.loop.isMaster && name == c.loop.gateway.o.BrokerName && !c.findUpstream(name).isHolding()
}

// noteMessages records that the client produces or consumes through this node.
//
// hot: 0 allocs.
func (c *conn) noteMessages() {
	c.isClient = true
	c.loop.lastMessage = c.loop.net.Clock()
}

// mayShareAddress reports whether the address that the client has used may lead to other nodes too.
func (c *conn) mayShareAddress() bool {
	return c.client.Proxied || c.loop.gateway.endpoint.Advertise != ""
}

// mustGoAway reports whether the client should be told to connect again, because this node is
// leaving or the client should use the master. A load balancer or the client's own list of
// addresses then leads it to another node.
//
// hot: 0 allocs.
func (c *conn) mustGoAway() bool {
	l := c.loop
	if l.net.Clock()-c.opened < balancerDelay {
		return false
	}
	if c.shouldUseMaster() {
		// The client would not move by itself. Its route may have one host name for all replicas,
		// and then does not change with a failover.
		return true
	}
	if l.state.leaving.IsZero() || !c.mayShareAddress() || time.Since(l.state.leaving) < balancerDelay {
		return false
	}
	l.gateway.sentAway.Store(true)
	return true
}
