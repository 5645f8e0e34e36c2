package gateway

import (
	"encoding/json"
	"errors"
	"net/netip"
	"slices"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/netio/h2"
	"peregrine/wire"
)

// inbound is the master's end of a link.
type inbound struct {
	conn      *conn
	keepalive keepalive
	memory    budget.Holding // of its calls
	lastHead  head
	lastCall  uint32
	user      string // see wire.ForwardConnectionBody.User
	probed    func() // awaits frameProbed, or nil

	dismissed  time.Time  // when frameDismiss was sent, or zero
	ended      time.Time  // when frameEnd arrived, or zero
	clientLeft bool       // the flag of frameEnd: the client has disconnected
	isRead     bool       // frameRead has been sent
	trusted    account.ID // as of the last frameTrust
	isTrusted  bool       // a frameTrust has been sent
}

var (
	errNotServing = wire.NewError(wire.ResponseServiceNotAvailable,
		"this node does not serve as the master of the broker name for which the requests were forwarded")
	errGreeting = wire.NewError(wire.ResponseSystemError,
		"a node or proxy that forwards clients has opened its connection with an invalid or late request; check that it is peregrine")
	errForwarder = wire.NewError(wire.ResponseNoPermission, "the forwarding node's address is not in peregrine.forwardAllow")
	errUnchecked = wire.NewError(wire.ResponseNoPermission, "the forwarding node has access control on, but this broker, "+
		"which would have to enforce it, has not; enable it on both")
	errLinkFrame = errors.New("a node that forwards client requests has sent an invalid frame")
	errLinkLate  = errors.New("a node that forwards client requests has not closed its connection in time")
)

// acceptLink serves FORWARD_CONNECTION.
func (c *conn) acceptLink(cmd *wire.Command) {
	body, err := c.checkGreeting(cmd)
	if err != nil {
		c.reject(cmd, err.Code, err.Remark)
		return
	}
	c.respond(cmd.Encoding, cmd.Opaque, &wire.Reply{})
	// A FORWARD_CONNECTION without a port only asks whether this node would accept a link. It comes
	// from master.probe, which repeats it on the same connection.
	if body.Port == "" {
		return
	}

	g := c.loop.gateway
	isNode := c.net.Node
	c.net.Node = false // from here on, the requests are those of a client
	c.net.Remote = body.Remote
	c.public = body.Public
	switch {
	case c.loop.state.broker.Access != nil:
		// With access control, ignore body.Remote. The forwarder may have no access control, and
		// would then have taken that address from the PROXY header of any peer.
		c.net.Source = body.Source
		c.net.Remote = body.Source
	case isNode || len(g.forwarders) > 0:
		// Trust the client's address only from a verified node or a peer in peregrine.forwardAllow.
		// Without either, any peer can open a link, so the address that it names is only displayed.
		c.net.Source = body.Source
	}
	c.net.SetAccount(account.Address(c.net.Source.Addr()))
	if body.Port == wire.PortConsole {
		// The console's connection is no link. From here on it is an ordinary client's connection,
		// whether this node is a master or a slave.
		c.started = true
		return
	}
	c.client.Port = frontend.Port(slices.Index(portNames[:], body.Port))
	c.client.Forwarded = true
	c.client.Proxied = body.Proxied
	c.client.Producers = body.Producers
	c.inbound = &inbound{conn: c, user: body.User, memory: budget.Holding{Pool: g.forwarded}}
	c.inbound.keepalive.start(c.net)
	g.counters.inbound.Add(1)
	g.counters.unended.Add(1)
	c.reviewUser()
}

func (c *conn) checkGreeting(cmd *wire.Command) (body wire.ForwardConnectionBody, err *wire.Error) {
	l := c.loop
	g := l.gateway
	if l.state.broker == nil {
		return body, errNotServing
	}
	access := l.state.broker.Access
	if access != nil && !c.net.Node {
		if _, err := access.Remoting(&l.verifier, cmd, c.net.Source); err != nil {
			return body, err
		}
	}
	isForwarder := func(p netip.Prefix) bool { return p.Contains(c.net.Source.Addr()) }
	const signatureFields = 2
	switch {
	case len(g.forwarders) > 0 && !slices.ContainsFunc(g.forwarders, isForwarder):
		return body, errForwarder
	case c.started || cmd.ExtLen() > signatureFields || !parseGreeting(cmd.Body, &body):
		return body, errGreeting
	case body.Authenticate && access == nil:
		// The forwarder leaves the checks to the master, so its clients would not be checked at
		// all.
		return body, errUnchecked
	case body.Port == wire.PortConsole:
	case !l.isMaster || l.state.stopping || body.BrokerName != g.o.BrokerName:
		return body, errNotServing
	}
	return body, nil
}

func parseGreeting(encoded []byte, body *wire.ForwardConnectionBody) bool {
	if len(encoded) > greetingBytesMax || json.Unmarshal(encoded, body) != nil {
		return false
	}
	// Accept addresses only in the form that netio gives them: without a zone, and IPv4 not mapped
	// to IPv6. Access policies would not match another form.
	isPlain := func(a netip.Addr) bool { return a.IsValid() && a == a.Unmap().WithZone("") }
	isKnown := body.Port == wire.PortConsole || slices.Contains(portNames[:], body.Port)
	return body.Port == "" || (isKnown && isPlain(body.Source.Addr()) && isPlain(body.Remote.Addr()))
}

// receive handles a frame from the forwarding node. A request goes to the broker of this process
// even if that is no longer the master, and is never forwarded again. That broker is always
// attached, because a link is closed when the broker is replaced.
//
// hot: 0 allocs for Remoting.
func (in *inbound) receive(frame []byte) {
	c := in.conn
	in.keepalive.hear()
	f, isOwn := parseFrame(frame)
	switch isGRPC := c.client.Port == frontend.PortGRPC; {
	case !isOwn && isGRPC, f.kind == frameOpen && !isGRPC:
		// The broker has a handler only for the protocol that the greeting has named.
		c.net.CloseAfterIteration(errLinkFrame)
	case !isOwn:
		if cmd := c.decode(frame); cmd != nil {
			c.serve(cmd, frame)
		}
	case f.kind == frameOpen:
		in.open(f)
	case f.kind == frameThrottle:
		c.net.Throttle(f.flag())
	case f.kind == frameProbed && in.probed != nil:
		answered := in.probed
		in.probed = nil
		answered()
	case f.kind == frameCancel && isGRPC && c.local != nil:
		c.calls.Cancelled(f.id)
	case f.kind == frameEnd:
		in.clientLeft = f.flag()
		if c.local != nil {
			c.local.Left = in.clientLeft
		}
		in.end()
		c.reviewSoon()
	default:
		in.continueCall(f)
	}
}

func (in *inbound) open(f linkFrame) {
	c := in.conn
	// Call ids must increase. If an id were used again, the new call could get the late results of
	// the earlier call.
	if f.id <= in.lastCall || !in.lastHead.parse(f.payload) {
		c.net.CloseAfterIteration(errLinkFrame)
		return
	}
	in.lastCall = f.id
	if err := c.checkPublic(in.lastHead.texts[0], true); err != nil {
		in.finish(f.id, h2.PermissionDenied, err.Error())
		return
	}
	c.recognizeCall(&in.lastHead)
	bytes := callBytes + in.lastHead.bytes()
	if len(c.streams) >= linkCallsMax || !in.memory.Take(c.net.Account(), int64(bytes)) {
		in.finish(f.id, failBusy.status, c.busy().text)
		return
	}
	s := &stream{conn: c, id: f.id, head: in.lastHead, charged: bytes}
	s.open()
}

func (in *inbound) continueCall(f linkFrame) {
	switch s := in.conn.streams[f.id]; {
	case s == nil:
		// Ignore the frame. Either its call has been finished here while the frame was on its way,
		// or it belongs to no call, like framePing.
	case f.kind == frameMessage && !in.memory.Take(in.conn.net.Account(), 0):
		s.Finish(failBusy.status, in.conn.busy().text)
	case f.kind == frameMessage && in.conn.isLate(s.Path(), s.head.timeout):
		s.Finish(failLate.status, failLate.text)
	case f.kind == frameMessage:
		s.deliver(f.payload)
	case f.kind == frameHalfClose:
		s.halfClose()
	case f.kind == frameClose && len(f.payload) < endingBytes:
		in.conn.net.CloseAfterIteration(errLinkFrame)
	case f.kind == frameClose:
		s.close(f.ending())
	}
}

// send writes a response of a call; see h2.Stream.SendWithBody.
//
// hot: 0 allocs.
func (in *inbound) send(id uint32, head, body []byte) {
	nc := in.conn.net
	// Exempt these bytes from the connection's own output limit. As for an HTTP/2 connection, only
	// the outbound budget limits gRPC responses.
	nc.Exempt(nc.Unsent() + len(head) + len(body))
	for len(head)+len(body) > payloadMax {
		fromHead := min(len(head), payloadMax)
		fromBody := payloadMax - fromHead
		writeFrameWithBody(nc, framePart, id, head[:fromHead], body[:fromBody])
		head = head[fromHead:]
		body = body[fromBody:]
	}
	writeFrameWithBody(nc, frameMessage, id, head, body)
}

// hot: 0 allocs.
func (in *inbound) finish(id uint32, code h2.Code, text string) {
	l := in.conn.loop
	l.scratch = append(l.scratch[:0], byte(code))
	l.scratch = append(l.scratch, text[:min(len(text), headBytesMax)]...)
	writeFrame(in.conn.net, frameFinish, id, l.scratch)
}

// review sends frameDismiss once the broker no longer serves as the master. After frameEnd it
// answers the link's long polls, and sends frameRead when no request is in flight. It closes the
// link if frameEnd has not come within peerTimeout, or if the link is still open that long after
// frameEnd.
func (in *inbound) review() {
	c := in.conn
	if c.closed {
		return
	}
	if in.dismissed.IsZero() && (!c.loop.isMaster || c.loop.state.stopping) {
		in.dismissed = time.Now()
		c.net.KeepReading()
		writeFrame(c.net, frameDismiss, 0, nil)
	}
	since := in.dismissed
	if !in.ended.IsZero() {
		since = in.ended
		c.endPolls()
		// Send frameRead only when no request is in flight. The forwarder may close the link in
		// response, which would cancel a one-way request that is still being served.
		if !in.isRead && c.net.InFlight == 0 {
			in.isRead = true
			writeFrame(c.net, frameRead, 0, nil)
		}
	}
	switch {
	case since.IsZero():
	case time.Since(since) > peerTimeout:
		c.net.Abandon(errLinkLate)
	default:
		c.reviewLater()
	}
}

func (in *inbound) end() {
	if in.ended.IsZero() {
		in.ended = time.Now()
		in.conn.loop.gateway.counters.unended.Add(-1)
	}
}

func (in *inbound) closed() {
	in.end()
	in.conn.loop.gateway.counters.inbound.Add(-1)
}
