package gateway

import (
	"context"
	"errors"
	"math"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/broker/front/grpc"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/netio"
	"peregrine/netio/h2"
	"peregrine/wire"
)

// link is a connection to a master, for one client. It is on that client's loop.
type link struct {
	upstream  *upstream
	client    *conn
	addr      string
	restarts  int         // state.restarts when the link was dialled
	toNode    bool        // it uses the node handshake
	net       *netio.Conn // nil until it has connected
	keepalive keepalive
	phase     phase
	since     time.Time // of the dial, or of the wait for the last responses
	// endOpening ends the goroutine that opens the link, which lets another link have its turn.
	endOpening context.CancelFunc

	wasOpen   bool
	isRead    bool // frameRead has arrived
	throttled bool
	probing   bool // the client has yet to answer the ping for a frameProbe

	// expected is the size of the frame that has begun to arrive, or 0. The client's output has
	// reserved that size, unless the link awaitsRoom; see expect.
	expected   int
	awaitsRoom bool

	pending  map[int32]pendingRequest // the Remoting requests without a response, by opaque
	legs     map[uint32]*leg
	lastCall uint32 // the id of the latest leg
	parts    []byte // see framePart
	// offsetQuery is the frame of the latest QUERY_CONSUMER_OFFSET, or nil; see failRequests. A
	// consumer asks for one queue at a time.
	offsetQuery []byte

	// memory is the charge for pendingRoom entries of pending. A Go map does not shrink, so the
	// charge stays until the link ends.
	memory      budget.Holding
	pendingRoom int
}

// pendingRequest is what a link keeps of a Remoting request until its response.
type pendingRequest struct {
	enc        wire.Encoding
	misreading wire.Misreading
}

type phase uint8

const (
	phaseOpening phase = iota
	phaseOpen
	phaseDismissed // the next review ends it
	phaseEnding    // frameEnd has been sent
	phaseLost
)

// portNames are the values of wire.ForwardConnectionBody.Port.
var portNames = [...]string{frontend.PortBroker: "broker", frontend.PortFast: "fast", frontend.PortGRPC: "grpc"}

var errLinkEnded = errors.New("the connection on which this client's requests were forwarded to a master has ended")

// dial returns a link that connects in the background.
func dial(u *upstream, addr string) *link {
	c := u.conn
	g := c.loop.gateway
	k := &link{upstream: u, client: c, addr: addr, restarts: c.loop.state.restarts, since: time.Now()}
	k.memory.Pool = g.forwarded
	// The first pendingStep entries are not charged. They count as part of the fixed cost of a
	// connection.
	k.pendingRoom = pendingStep
	k.toNode = g.linksNeedNodes() || u.master.isNode.Load()
	body := u.master.greeting()
	body.Port = portNames[c.client.Port]
	body.Source = c.net.Source
	body.Remote = c.net.Remote
	if c.isUnwelcome() {
		body.Public = c.public
	}
	body.Proxied = c.client.Proxied
	body.User = u.user
	body.Producers = (*wire.ProducerRules)(g.o.Config.ProducerRules)
	g.counters.links.Add(1)
	var opening context.Context
	opening, k.endOpening = context.WithCancel(g.tasks.Context())
	g.tasks.Go(func(context.Context) { k.open(opening, body) })
	return k
}

// open runs on a goroutine. It waits for the link's turn, and gives the link up unless the master
// accepts it within peerTimeout from then.
func (k *link) open(ctx context.Context, body wire.ForwardConnectionBody) {
	l, turns := k.client.loop, k.upstream.master.opening
	select {
	case turns <- struct{}{}:
		defer func() { <-turns }()
	case <-ctx.Done():
		return
	}
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	if err := k.connect(ctx, body); err != nil {
		l.gateway.o.Logger.Debug("cannot connect to a master", "addr", k.addr, "err", err)
	} else {
		<-ctx.Done()
	}
	l.post(func() {
		if k.phase == phaseOpening {
			k.lost()
		}
	})
}

func (k *link) connect(ctx context.Context, body wire.ForwardConnectionBody) (err error) {
	l := k.client.loop
	security := l.gateway.o.Security.ForNodes()
	d := netio.Destination{Addr: k.addr, State: k, Account: k.client.net.Account()}
	if k.toNode {
		d.TLS, err = security.Peers.ClientConfig()
		if err != nil {
			return err
		}
	} else if security.TLS != nil {
		d.TLS = security.TLS()
	}
	d.Greeting = wire.AppendRequest(nil, wire.EncodingBinary, wire.RequestForwardConnection, 0, 0, wire.LanguageGo, wire.Version, nil,
		body.Encode())
	if signer := wire.NewSigner(security.Credentials); signer != nil {
		d.Greeting, err = signer.AppendSigned(nil, d.Greeting)
		if err != nil {
			return err
		}
	}
	return l.net.Connect(ctx, d)
}

func (k *link) connected(nc *netio.Conn) {
	k.net = nc
	nc.Gathering = k.expect
	// Lift netio's output limit for the link. isCongested limits its output instead.
	nc.Exempt(math.MaxInt32)
	// A review may have given the link up while the dial was running.
	if k.phase == phaseLost {
		nc.Abandon(errLinkEnded)
	}
}

// isOpen reports whether k, which may be nil, takes requests.
func (k *link) isOpen() bool { return k != nil && k.phase == phaseOpen }

// isCongested reports whether the master is too far behind with reading.
func (k *link) isCongested() bool {
	return int64(k.net.Unsent()) > min(linkUnsentMax, k.client.loop.net.Limits().OutboundBytes/4)
}

func (k *link) writeCommand(frame []byte) { writeCommand(k.net, frame) }

func (k *link) write(kind frameKind, id uint32, payload []byte) { writeFrame(k.net, kind, id, payload) }

// forward writes a client's Remoting request.
//
// hot: 0 allocs once the map has grown.
func (k *link) forward(cmd *wire.Command, frame []byte) {
	k.client.loop.forwarded.Add(1)
	k.writeCommand(frame)
	if cmd.IsOneway() {
		return
	}
	k.pending[cmd.Opaque] = pendingRequest{enc: cmd.Encoding, misreading: cmd.Misreading()}
	if wire.RequestCode(cmd.Code) == wire.RequestQueryConsumerOffset && len(frame) <= offsetQueryBytesMax {
		k.offsetQuery = append(k.offsetQuery[:0], frame...)
	}
	// pending can grow without end, because some requests never get a response, such as an
	// END_TRANSACTION without a decision. So charge for more room when it is full and, at the
	// limit, replace the link by a new link.
	if len(k.pending) < k.pendingRoom {
		return
	}
	if k.pendingRoom < pendingMax && k.memory.Take(k.client.net.Account(), pendingStep*pendingBytes) {
		k.pendingRoom += pendingStep
	} else {
		k.dismissed()
	}
}

// receive takes a frame from the master.
//
// hot: 0 allocs.
func (k *link) receive(frame []byte) {
	k.release()
	if k.phase == phaseOpening {
		k.receiveWelcome(frame)
		return
	}
	k.keepalive.hear()
	if f, ok := parseFrame(frame); ok {
		k.receiveOwn(f)
	} else {
		k.receiveCommand(frame)
	}
	k.client.net.NoteResponse(len(frame))
	k.expect(0)
	if k.phase == phaseEnding {
		k.client.reviewSoon()
	}
}

// expect decides whether the link is read further. size is that of the frame that has begun to
// arrive, or 0 between two frames. See "Slow clients" in the package comment.
//
// hot: 0 allocs while there is room.
func (k *link) expect(size int) {
	c := k.client
	k.expected = size
	if c.net.AddsToCongestion() {
		// Small frames add up too, so they also wait until the client has read its earlier output.
		size = max(size, smallFramesBytes)
	}
	switch {
	case k.awaitsRoom || c.net.Closed():
	case c.net.Fits(size):
		c.net.Reserve(k.expected, true)
	default:
		k.awaitsRoom = true
		k.net.StopReading(netio.SlowedByMemory)
		c.unread = append(c.unread, k)
	}
	if !k.throttled && (k.awaitsRoom || c.net.Unsent() > c.loop.net.Limits().OutboundSoftBytes) {
		k.throttled = true
		k.write(frameThrottle, 0, flag(true))
		c.reviewLater()
	}
}

// release ends the reservation for the expected frame. A client that closes ends all of its
// reservations itself.
//
// hot: 0 allocs.
func (k *link) release() {
	if !k.awaitsRoom && !k.client.net.Closed() {
		k.client.net.Release(k.expected, true)
	}
	k.expected = 0
}

// resumeLinks lets the links that have waited for room ask for it again.
func (c *conn) resumeLinks() {
	links := c.unread
	c.unread = nil
	for _, k := range links {
		k.awaitsRoom = false
		k.net.ResumeReading()
		k.expect(k.expected)
	}
}

// receiveWelcome handles the response to FORWARD_CONNECTION. After a rejection it only drops the
// link. The next master.probe gets the same rejection, and reports the reason.
func (k *link) receiveWelcome(frame []byte) {
	c := k.client
	cmd, err := c.loop.input.decode(frame)
	if err != nil || !cmd.IsResponse() || wire.ResponseCode(cmd.Code) != wire.ResponseSuccess {
		k.lost()
		return
	}
	k.phase = phaseOpen
	k.wasOpen = true
	k.endOpening()
	k.upstream.master.welcomed.Store(int64(c.loop.net.Clock()))
	k.pending = map[int32]pendingRequest{}
	k.legs = map[uint32]*leg{}
	k.keepalive.start(k.net)
	// The registration precedes the held requests, so that the master knows the client by then.
	if !k.upstream.holdsRegistration() {
		for _, registration := range c.registration.current() {
			k.writeCommand(registration)
		}
	}
	c.openTelemetry(k.upstream)
	c.reviewSoon()
}

// hot: 0 allocs.
func (k *link) receiveCommand(frame []byte) {
	c := k.client
	cmd, err := c.loop.input.decode(frame)
	if err != nil || c.transport != nil {
		k.lost()
		return
	}
	if cmd.IsResponse() {
		request := k.pending[cmd.Opaque]
		delete(k.pending, cmd.Opaque)
		if code := wire.ResponseCode(cmd.Code); code.IsTemporary() && request.misreading != wire.MisreadsNothing {
			c.respond(request.enc, cmd.Opaque, request.misreading.Avoid(wire.Reply{Code: code}))
			return
		}
		if wire.ResponseCode(cmd.Code) == wire.ResponseNoPermission {
			c.noteDenial(cmd.Opaque)
		}
	}
	if c.net.Closed() {
		return
	}
	// Do not count this response against the client's output limit. The master may have sent it
	// before it got frameThrottle, which is no reason to close the client's connection.
	c.net.Exempt(c.net.Unsent() + len(frame))
	if cmd.IsResponse() || cmd.IsOneway() {
		writeCommand(c.net, frame)
	} else {
		c.net.Touch()
		c.ask(k, cmd)
	}
}

// hot: 0 allocs.
func (k *link) receiveOwn(f linkFrame) {
	switch f.kind {
	case frameDismiss:
		k.upstream.master.suspect.Notify()
		k.dismissed()
	case frameRead:
		k.isRead = true
	case frameTrust:
		k.trusted(account.User(string(f.payload)))
	case frameRevoked:
		k.client.closeRevoked()
	case frameProbe:
		k.probe()
	case framePart:
		k.parts = append(k.parts, f.payload...)
		if len(k.parts) > responseBytesMax {
			k.lost()
		}
	case frameMessage:
		if k.parts != nil {
			f.payload = append(k.parts, f.payload...)
			k.parts = nil
		}
		if g := k.legs[f.id]; g != nil {
			g.responded(f.payload)
		}
	case frameFinish:
		if g := k.legs[f.id]; g != nil && len(f.payload) > 0 {
			g.finished(h2.Code(f.payload[0]), string(f.payload[1:]))
		}
	}
}

// probe handles frameProbe. It pings the client, and sends frameProbed when the client answers.
// That tells the master that the client has read all earlier responses.
func (k *link) probe() {
	if k.probing || k.client.transport == nil {
		return
	}
	k.probing = true
	k.client.transport.Ping(func() {
		k.probing = false
		k.write(frameProbed, 0, nil)
		k.client.reviewSoon()
	})
}

func (k *link) dismissed() {
	if k.phase == phaseOpen {
		k.phase = phaseDismissed
		k.client.reviewSoon()
	}
}

// end tells the master that no more requests follow.
func (k *link) end() {
	if k.phase == phaseOpening || k.phase == phaseLost {
		k.lost()
		return
	}
	k.phase = phaseEnding
	k.since = time.Now()
	// A Telemetry leg never ends by itself, so the link would not become idle. The client's stream
	// gets a new leg on the next link.
	for _, g := range k.legs {
		if g.call.kind == grpc.KindTelemetry {
			g.lost(failNoMaster)
		}
	}
	k.write(frameEnd, 0, flag(k.client.closed))
}

// review ends throttling, finishes or times out the link, and fails the requests of a lost link. It
// returns false if the link is lost or dismissed, so that the upstream must stop using it.
func (k *link) review() bool {
	c := k.client
	if k.throttled && !k.awaitsRoom && c.net.Unsent() <= c.loop.net.Limits().OutboundSoftBytes/2 {
		k.throttled = false
		k.write(frameThrottle, 0, flag(false))
	}
	isIdle := len(k.pending)+len(k.legs) == 0 && !k.probing
	isFinished := k.isRead && (c.closed || isIdle)
	if isFinished || (k.phase == phaseEnding && time.Since(k.since) > peerTimeout) {
		k.lost()
	}
	if k.phase == phaseEnding || k.throttled {
		c.reviewLater()
	}
	if k.phase == phaseLost {
		k.failRequests()
	}
	return k.phase != phaseLost && k.phase != phaseDismissed
}

// lost closes k, unless that has been done. The next review fails its requests.
func (k *link) lost() {
	if k.phase == phaseLost {
		return
	}
	switch {
	case k.isRead:
		// The link has ended in order. Write the remaining output first, because the master needs
		// the last frameClose.
		k.net.CloseAfterIteration(errLinkEnded)
	case k.net != nil:
		k.net.Abandon(errLinkEnded)
	}
	// An unexpected end may mean a failover, which should not go unnoticed until the next probe.
	if k.phase != phaseEnding {
		k.upstream.master.suspect.Notify()
	}
	k.phase = phaseLost
	k.release()
	k.endOpening()
	k.client.loop.gateway.counters.links.Add(-1)
	k.client.reviewSoon()
}

func (k *link) failRequests() {
	c := k.client
	if !c.closed {
		c.loop.gateway.counters.broken.Add(uint64(len(k.pending) + len(k.legs)))
	}
	// A replica has a copy of its master's consumer offsets, so it answers an offset query itself.
	if k.offsetQuery != nil && k.upstream.master.isOwn() && c.loop.state.hasBroker() {
		opaque := c.loop.stored.again(k.offsetQuery).Opaque
		if _, isPending := k.pending[opaque]; isPending {
			delete(k.pending, opaque)
			c.serveStored(k.offsetQuery)
		}
	}
	for opaque, request := range k.pending {
		rejection := wire.Reply{Code: request.misreading.ForNow(failBroken.code), Remark: failBroken.text}
		c.respond(request.enc, opaque, request.misreading.Avoid(rejection))
	}
	k.pending = nil
	k.memory.Add(-k.memory.Used())
	for _, g := range k.legs {
		g.lost(failBroken)
	}
}
