package gateway

import (
	"hash/crc32"
	"math/bits"
	"net"
	"slices"
	"time"

	"github.com/dchest/siphash"

	"peregrine/broker/front/frontend"
	"peregrine/broker/front/grpc"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/netio/h2"
	"peregrine/wire"
)

func (c *conn) startGRPC() {
	g := c.loop.gateway
	c.client.Port = frontend.PortGRPC
	c.transport = h2.NewConn(c.net, streamHandler{c}, c.loop.transport)
	c.transport.Cancelled = c.cancelled
	g.counters.grpcConns.Add(1)
	// The list of brokers (the view) is dropped while no client needs it. Ask for it now, so that
	// this client's first call waits less.
	if !g.topology.view().isKnown() {
		g.topology.wanted.Notify()
	}
	if c.loop.state.closing {
		c.goAway()
	}
}

// goAway makes the client start its next call on a new connection.
func (c *conn) goAway() {
	// The order matters. The client may close the connection in answer to GOAWAY, so EndPolls comes
	// first: it sends the ping that confirms the last deliveries. The Telemetry streams end after
	// GOAWAY, or the client would open them again on this connection.
	c.goingAway = true
	if c.local != nil {
		c.local.Handler().EndPolls()
	}
	c.transport.GoAway()
	for c.telemetry.Len() > 0 {
		c.telemetry.Front().Value.finish(failLeaving.status, failLeaving.text)
	}
	c.endPolls()
}

// Call implements frontend.Streams. An odd id names an HTTP/2 stream of the client, and an even id
// a leg.
//
// hot: 0 allocs.
func (c *conn) Call(id uint32) frontend.Call {
	if c.transport != nil && id%2 == 1 {
		if s := c.transport.Stream(id); s != nil && !s.IsDone() {
			return callOf(s)
		}
	} else if s := c.streams[id]; s != nil && !s.IsDone() {
		return s.handler
	}
	return nil
}

// Ping implements frontend.Streams. If c is a link, it sends frameProbe, and the forwarding node
// pings the client.
func (c *conn) Ping(answered func()) {
	if c.inbound == nil {
		c.transport.Ping(answered)
		return
	}
	c.inbound.probed = answered
	writeFrame(c.net, frameProbe, 0, nil)
}

// cancelled handles a client's reset of a stream that has already closed. The call is gone, and
// with it the knowledge of which broker served it, so all brokers are told.
func (c *conn) cancelled(receipt uint32) {
	if c.local != nil {
		c.calls.Cancelled(receipt)
	}
	for _, u := range c.upstreams {
		if k := u.link; k != nil && k.wasOpen {
			k.write(frameCancel, receipt, nil)
		}
		for _, k := range u.ending {
			if k.wasOpen {
				k.write(frameCancel, receipt, nil)
			}
		}
	}
}

// callOf returns who handles a client's stream: the broker of this process or a *call. It may be
// nil until the request has arrived.
func callOf(s *h2.Stream) frontend.Call {
	handler, _ := s.State.(frontend.Call)
	return handler
}

// takeBack tells the handler of a stream, if it has one, that the call is closed, and detaches the
// handler. The stream itself stays open, so that the call can be routed elsewhere.
func takeBack(s *h2.Stream) {
	if handler := callOf(s); handler != nil {
		s.State = nil
		handler.Closed()
	}
}

// detachCalls takes the calls from a broker that is being replaced. Telemetry goes on without it.
func (c *conn) detachCalls() {
	for _, s := range c.streams {
		// The leg must leave its call, or a Telemetry stream would not join the next broker.
		if s.leg != nil {
			s.leg.lost(failReopening)
		}
		s.close(ending{undelivered: true})
	}
	if c.transport == nil {
		return
	}
	for _, s := range c.transport.AllStreams() {
		if _, isOurs := s.State.(*call); isOurs {
			continue
		}
		takeBack(s)
		// A unary call whose request has yet to arrive has had no effect, and Message can still
		// route it. The other calls have lost their state with the broker.
		if s.Requests() > 0 || grpc.KindOf(s.Path()).IsConversation() {
			s.Finish(failReopening.status, failReopening.text)
		}
	}
}

func unknownMethod(path string) string { return "unknown method " + names.Quote(path) }

// streamHandler implements h2.Handler.
type streamHandler struct{ conn *conn }

// Opened handles the headers of a new call. A master passes the call to its broker at once, so that
// the call is authenticated before its request is read. Only the request says which broker the call
// is for, so Message may take the call back and forward it.
//
// hot: 0 allocs.
func (h streamHandler) Opened(s *h2.Stream) {
	c := h.conn
	if err := c.checkPublic(s.Path(), true); err != nil {
		s.Finish(h2.PermissionDenied, err.Error())
		return
	}
	if !c.started {
		c.started = true
		c.identify(s)
	}
	c.net.Request = s.Path()
	kind := grpc.KindOf(s.Path())
	if kind.MovesMessages() {
		c.noteMessages()
	}
	if !c.goingAway && c.mustGoAway() {
		c.goAway()
	}
	isJudgedHere := c.loop.isMaster || c.isUnsigned(s)
	switch {
	case kind == grpc.KindTelemetry && c.goingAway:
		// The stream would never end by itself, and so would keep the connection open.
		s.Finish(failLeaving.status, failLeaving.text)
	case kind == grpc.KindTelemetry, kind == grpc.KindReflection && !isJudgedHere:
		// Even on a master the gateway keeps Telemetry, because that stream goes to several brokers
		// and outlives each of them.
		newCall(c, s, kind).Opened()
	case isJudgedHere && !c.closed:
		c.openLocal()
		handler := c.calls.Accept(s)
		if handler == nil {
			s.Finish(h2.Unimplemented, unknownMethod(s.Path()))
			return
		}
		s.State = handler
		handler.Opened()
	}
}

// authority is the header with the host and port that a client has dialed.
const authority = ":authority"

// identify looks at the first call of a connection, to learn what its SDK needs.
func (c *conn) identify(s *h2.Stream) {
	g := c.loop.gateway
	host, _, _ := net.SplitHostPort(s.Header(authority)) // without a port, the host is empty
	c.keepsFirstRoute = !c.client.Proxied && grpc.KeepsFirstRoute(g.o.Config, g.directory, s.Header(frontend.HeaderLanguage), host)
}

// hot: 0 allocs for a call that is served here.
func (h streamHandler) Message(s *h2.Stream, encoded []byte) {
	c, handler := h.conn, callOf(s)
	if timeout, _ := s.Timeout(); c.isLate(s.Path(), timeout) {
		s.Finish(failLate.status, failLate.text)
		return
	}
	kind := grpc.KindOf(s.Path())
	// Receives for grpc.AnyBroker go to the brokers in rotation; see liteDestination. Advance the
	// rotation here, once per call, because destinations can run several times for one call.
	if kind == grpc.KindReceive && c.loop.gateway.topology.view().hasOthers() && string(kind.BrokerOf(encoded)) == grpc.AnyBroker {
		c.receives++
	}
	// Only the first request of a unary call decides where it goes. The handler rejects a second.
	if s.Requests() > 1 || kind.IsConversation() || (handler != nil && c.isOnlyForHere(kind, encoded)) {
		handler.Message(encoded)
		return
	}
	takeBack(s)
	forwarded := newCall(c, s, kind)
	forwarded.request = encoded
	forwarded.Opened()
}

func (streamHandler) HalfClosed(s *h2.Stream) {
	if handler := callOf(s); handler != nil {
		handler.HalfClosed()
	} else {
		s.Finish(h2.Internal, oneRequest)
	}
}

func (streamHandler) Drained(s *h2.Stream) {
	if handler := callOf(s); handler != nil {
		handler.Drained()
	}
}

func (streamHandler) Closed(s *h2.Stream) { takeBack(s) }

const oneRequest = "the method takes exactly one request"

// hot: 0 allocs.
func (c *conn) isOnlyForHere(kind grpc.Kind, request []byte) bool {
	// The call must not overtake earlier calls that still wait for a route.
	if !c.unrouted.isEmpty() {
		return false
	}
	brokers, _ := c.destinations(kind, request, time.Time{})
	return len(brokers) == 1 && c.servesHere(brokers[0])
}

// destinations returns the broker names that a call goes to. There are none if the call names an
// unknown broker. The slice is read-only, and valid until the next call. If isSure is false, the
// call must wait for a name server; see topology.find, also for arrived.
//
// hot: 0 allocs.
func (c *conn) destinations(kind grpc.Kind, request []byte, arrived time.Time) (brokers []string, isSure bool) {
	g := c.loop.gateway
	named := kind.BrokerOf(request)
	if c.mayGoToAnyAddress(kind, request, named) {
		return c.liteDestination(kind, request, arrived)
	}
	name, isSure := g.topology.find(named, arrived)
	reached := c.brokers()
	mayChoose := c.mayShareAddress() || c.keepsFirstRoute
	switch {
	case len(reached) == 0, !isSure && (len(named) > 0 || needsAllBrokers(kind, request)):
		// A proxy knows no broker until a name server has responded. And a client may have a later
		// route than this node, so a broker name counts as unknown only in a view that was
		// requested after the call arrived.
		return nil, false
	case !isSure && kind == grpc.KindSend && mayChoose && (arrived.IsZero() || time.Since(arrived) < viewWaitMax):
		// Wait briefly for the list of brokers. The topic may exist only on another broker. Or the
		// send may be a retry, which must reach the broker that has its first copy.
		return nil, false
	case kind == grpc.KindSend && c.mayMisplaceGroup(request, arrived):
		// A broker is missing from the list. Hashing over the remaining brokers could move the
		// message group to another broker, and break its order.
		g.topology.wanted.Notify()
		return nil, false
	case name != "":
		// Only the named broker has the queue or the message, even if it is not among reached.
	case kind == grpc.KindReceive && len(named) > 0:
		// A broker ignores the broker name in a receive, so a wrong broker would deliver from its
		// own queues.
		return nil, true
	case len(reached) == 1 || kind == grpc.KindSession || kind == grpc.KindTelemetry:
		// A single broker leaves no choice, so the call need not wait for a route. Heartbeats and
		// settings go to all brokers, so that each can check the client's transactions.
		return reached, true
	case kind == grpc.KindSend || kind.IsForWholeTopic() || (kind == grpc.KindRoute && c.client.Proxied):
		// These calls name only a topic, which some of the brokers may lack.
		route := g.topology.route(c.net.Account(), kind.TopicOf(request), arrived)
		if route == nil {
			return nil, false
		}
		return c.brokersOfTopic(kind, request, route, reached), true
	default:
		// The call names no known broker, as an ack with a foreign handle does. Any broker can
		// answer or reject it.
		name = c.firstInReach(reached)
	}
	return c.loop.only(name), true
}

// needsAllBrokers reports whether a call that names no broker can be routed only with the complete
// list of brokers: a send with a message group, or a call for a whole topic. Any broker can serve
// the other calls, so they should not wait for a name server that hangs.
func needsAllBrokers(kind grpc.Kind, request []byte) bool {
	if kind == grpc.KindSend {
		_, ordered := grpc.SendKey(request)
		return ordered
	}
	return kind.IsForWholeTopic()
}

// mayMisplaceGroup reports whether a send has a message group that might be hashed to the wrong
// broker. That is so while the brokers are unknown, or while a broker of the topic has not told its
// gRPC address and so may or may not share this address. The send must then wait or fail, rather
// than lose its order without an error.
//
// hot: 0 allocs.
func (c *conn) mayMisplaceGroup(request []byte, arrived time.Time) bool {
	t := &c.loop.gateway.topology
	v := t.view()
	isComplete := v.Brokers != nil && (len(v.silent) == 0 || c.client.Proxied)
	if isComplete || !c.mayShareAddress() || !needsAllBrokers(grpc.KindSend, request) {
		return false
	}
	if v.Brokers == nil {
		return true
	}
	route := t.route(c.net.Account(), grpc.KindSend.TopicOf(request), arrived)
	return route == nil || slices.ContainsFunc(route.recent, func(q wire.QueueData) bool { return slices.Contains(v.silent, q.BrokerName) })
}

func (l *eventLoop) only(name string) []string {
	l.names = append(l.names[:0], name)
	return l.names
}

// brokersOfTopic is destinations for a call that names only a topic.
//
// hot: 0 allocs.
func (c *conn) brokersOfTopic(kind grpc.Kind, request []byte, route *topicRoute, reached []string) []string {
	l := c.loop
	l.names = l.names[:0]
	queues := route.QueueDatas
	// A broker drops out of the route during its failover. Keep counting it for a while: its
	// message groups must not move to another broker, and it still has its transactions and lite
	// topics.
	if len(route.left) > 0 && needsAllBrokers(kind, request) {
		queues = route.recent
	}
	for _, q := range queues {
		isWritable := q.Perm&topics.PermWrite != 0 && q.WriteQueueNums > 0
		if (isWritable || kind != grpc.KindSend) && slices.Contains(reached, q.BrokerName) {
			l.names = append(l.names, q.BrokerName)
		}
	}
	switch {
	case len(l.names) == 0:
		// No broker in reach has the topic. Any broker can answer with the right error.
		return l.only(c.firstInReach(reached))
	case kind.IsForWholeTopic():
		return l.names
	case kind == grpc.KindSend:
		return l.only(c.brokerOfSend(request, l.names))
	}
	// This is a query for the route. If one of the topic's brokers is Apache RocketMQ, the gateway
	// cannot forward to it, and a route without its queues would leave their messages unread. So
	// send the query towards that broker, where it fails with an explanation.
	for _, name := range l.names {
		if l.gateway.topology.view().Brokers[name].IsApache() {
			return l.only(name)
		}
	}
	return l.only(c.firstInReach(l.names))
}

// brokerOfSend chooses the broker for a send by rendezvous hashing, which every node and every
// build must compute alike. So a message group stays on one broker, and a repeated send reaches the
// broker that knows its message id. Only messages without a group avoid a broker that is down.
//
// hot: 0 allocs.
func (c *conn) brokerOfSend(request []byte, candidates []string) (best string) {
	key, ordered := grpc.SendKey(request)
	own := c.loop.gateway.o.BrokerName
	switch {
	case !c.keepsFirstRoute || len(grpc.LiteTopicOf(request)) > 0:
	case ordered:
		return brokerOfNodeSDK(key, candidates)
	case slices.Contains(candidates, own) && c.isInReach(own):
		return own // the client's route has the other brokers at their own addresses
	}
	seed := crc32.ChecksumIEEE(key[:min(len(key), topicBytesMax)])
	var highest uint64
	for _, name := range candidates {
		score := mix(seed, name)>>2 + 1
		if ordered || c.isInReach(name) {
			score |= 1 << 63
		}
		if score > highest {
			highest = score
			best = name
		}
	}
	return best
}

// brokerOfNodeSDK returns the broker that the SDK for Node would itself choose for a message group
// (PublishingLoadBalancer, 1.0.8). With any other hash, a group would move between the brokers, and
// lose its order, when its producer changes from the brokers' own addresses to a DNS name. It sorts
// candidates.
//
// hot: 0 allocs.
func brokerOfNodeSDK(group []byte, candidates []string) string {
	const key0, key1 = 0x0706050403020100, 0x0f0e0d0c0b0a0908
	slices.Sort(candidates)
	hash := bits.ReverseBytes64(siphash.Hash(key0, key1, group))
	return candidates[hash%uint64(len(candidates))]
}

// mix is a multiplicative hash in which names that differ in one letter give unrelated results.
func mix(seed uint32, name string) uint64 {
	const golden = 0x9e3779b97f4a7c15
	sum := uint64(seed)
	for i := range len(name) {
		sum = (sum ^ uint64(name[i])) * golden
		sum ^= sum >> 32
	}
	return sum * golden
}
