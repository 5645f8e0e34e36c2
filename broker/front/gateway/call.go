package gateway

import (
	"bytes"
	"slices"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/broker/front/grpc"
	"peregrine/internal/linked"
	"peregrine/netio/h2"
)

// call is a client's gRPC call that is held, is for another node, or goes to several brokers. It
// has a leg for each, and implements frontend.Call.
//
// With one leg, the responses pass through. Of several, the first that succeeds answers the client.
// A Telemetry stream outlives its legs, and gets a new one whenever a broker comes into reach.
type call struct {
	conn     *conn
	stream   *h2.Stream // nil once it has been closed
	kind     grpc.Kind
	head     head
	deadline time.Time             // zero if there is none
	element  linked.Element[*call] // in conn.telemetry

	// request is what a new leg begins with, or nil. For Telemetry it is the latest settings. It
	// aliases the input until keepRequest.
	request    []byte
	isKept     bool
	halfClosed bool

	legs     linked.List[*leg]
	first    leg // saves an allocation
	starting bool

	fansOut      bool     // it is unary, and has several legs
	answered     bool     // one of those has succeeded, or the client has had settings
	owesSettings bool     // no broker has answered the latest ones
	response     []byte   // of a leg that has not ended the call
	failure      *failure // of a leg that has ended without a response
}

// leg is a call on its way to one broker. It is held until link or local is set.
type leg struct {
	call     *call
	upstream *upstream // nil if it was meant for the broker of this process
	element  linked.Element[*leg]
	id       uint32
	link     *link
	local    *stream
	isOver   bool // the broker has finished it
}

func newCall(c *conn, s *h2.Stream, kind grpc.Kind) *call {
	a := &call{conn: c, stream: s, kind: kind}
	a.head.texts[0] = s.Path()
	for i, name := range frontend.Headers {
		a.head.texts[1+i] = s.Header(name)
	}
	if timeout, ok := s.Timeout(); ok {
		a.deadline = time.Now().Add(timeout)
	}
	s.Charge(callBytes)
	s.State = a
	return a
}

// Opened starts the call. Unless it is a conversation, it has its request.
func (a *call) Opened() {
	c := a.conn
	if a.kind == grpc.KindReflection {
		a.stream.Pause() // until it has a leg
	}
	if !c.unrouted.isEmpty() || a.route(time.Time{}) != nil {
		c.hold(&c.unrouted, request{call: a})
	}
	// The request aliases the input, which is reused after this iteration.
	if !a.isKept {
		a.request = nil
	}
}

func (a *call) keepRequest() {
	if !a.isKept {
		a.isKept = true
		a.request = bytes.Clone(a.request)
	}
}

// route starts the legs, or returns what the call must wait for. See topology.find for arrived.
func (a *call) route(arrived time.Time) *failure {
	c := a.conn
	// The client may have cancelled the call while it was held.
	if a.isDone() {
		return nil
	}
	brokers, isSure := c.destinations(a.kind, a.request, arrived)
	if !isSure {
		return failNoRoute
	}
	if len(brokers) == 0 {
		a.finish(h2.Unavailable, unknownBroker(a.kind.BrokerOf(a.request)))
		return nil
	}
	a.fansOut = len(brokers) > 1 && a.kind != grpc.KindTelemetry
	a.starting = true
	if a.kind == grpc.KindTelemetry {
		c.isClient = true
		a.element.Value = a
		c.telemetry.PushBack(&a.element)
		// The broker of this process gets the stream even as a slave, so that it knows the client
		// when it is elected.
		if c.loop.state.hasBroker() {
			a.join(nil)
		}
		isRefused := a.failure != nil && a.failure.status == h2.Unauthenticated
		if isRefused && !a.isDone() && c.isUnsigned(a.stream) {
			brokers = nil
		}
	}
	for _, name := range brokers {
		a.startLeg(name)
	}
	a.starting = false
	a.conclude()
	return nil
}

func (a *call) startLeg(name string) {
	c := a.conn
	switch {
	case a.isDone() && !a.fansOut:
		// A call that fans out is exempt: the first broker may have answered it already, and the
		// others need it too.
	case !c.servesHere(name):
		u := c.upstream(name)
		if g := a.newLeg(u); u.canForward() {
			g.openOn(u.link)
		} else {
			c.hold(&u.held, request{leg: g})
		}
	case a.kind != grpc.KindTelemetry: // which has that leg already
		a.newLeg(nil).openHere()
	}
}

func (a *call) newLeg(u *upstream) *leg {
	g := &a.first
	if g.call != nil {
		g = new(leg)
	}
	a.conn.lastLeg += 2
	*g = leg{call: a, upstream: u, id: a.conn.lastLeg}
	g.element.Value = g
	a.legs.PushBack(&g.element)
	return g
}

// openTelemetry joins the client's Telemetry streams to the open link of u or, if that is nil, to
// the broker of this process.
func (c *conn) openTelemetry(u *upstream) {
	for _, a := range c.telemetry.Values() {
		a.join(u)
	}
}

// join is openTelemetry for one stream.
func (a *call) join(u *upstream) {
	switch {
	case a.isDone() || slices.ContainsFunc(a.legs.Values(), func(g *leg) bool { return g.upstream == u }):
	case u == nil:
		a.newLeg(nil).openHere()
	default:
		a.newLeg(u).openOn(u.link)
	}
}

func (a *call) isDone() bool { return a.stream == nil || a.stream.IsDone() }

// Message passes a request of a conversation to all legs.
func (a *call) Message(encoded []byte) {
	if !a.kind.IsConversation() {
		a.finish(h2.Internal, oneRequest)
		return
	}
	isSettings := a.kind == grpc.KindTelemetry && grpc.HasSettings(encoded)
	if isSettings {
		a.stream.Charge(len(encoded) - len(a.request))
		a.request = bytes.Clone(encoded)
		a.isKept = true
		a.owesSettings = true
	}
	for _, g := range a.legs.Values() {
		// The requests of a conversation are not held, so they would pile up in the link's output.
		if g.link != nil && g.link.isCongested() {
			a.finish(failBusy.status, failBusy.text)
		}
		g.send(encoded)
	}
	// A broker that has rejected the previous settings may accept these.
	for _, u := range a.conn.upstreams {
		if isSettings && a.element.InList() && u.canForward() {
			a.join(u)
		}
	}
}

// HalfClosed implements frontend.Call.
func (a *call) HalfClosed() {
	if !a.kind.IsConversation() {
		return
	}
	a.halfClosed = true
	for _, g := range a.legs.Values() {
		g.halfClose()
	}
	// During an outage an established stream may have no leg, and so no broker that would end it.
	if a.legs.Len() == 0 && a.answered {
		a.finish(h2.OK, "")
	}
}

// Drained implements frontend.Call.
func (a *call) Drained() {
	for _, g := range a.legs.Values() {
		if g.local != nil {
			g.local.drained()
		}
	}
}

// Closed implements frontend.Call.
func (a *call) Closed() {
	e := ending{undelivered: a.stream.Undelivered(), aborted: a.stream.WasAborted(), receipt: a.stream.Receipt()}
	a.stream = nil
	a.element.Remove()
	if a.fansOut && a.answered {
		return // the other brokers need the heartbeat too
	}
	for a.legs.Len() > 0 {
		a.legs.Front().Value.close(e)
	}
}

func (a *call) respond(response []byte) {
	if a.stream != nil {
		a.stream.Send(response)
	}
}

func (a *call) finish(code h2.Code, text string) {
	a.element.Remove()
	if a.stream != nil {
		a.stream.Finish(code, text)
	}
}

// conclude ends a call of which no leg is left to succeed.
func (a *call) conclude() {
	switch {
	case a.starting || a.legs.Len() > 0:
		// A leg can fail at once, before route has started the others.
	case a.failure != nil: // the broker that did not respond may be the one that is meant
		a.finish(a.failure.status, a.failure.text)
	case a.response != nil:
		a.respond(a.response)
		a.finish(h2.OK, "")
	}
}

// currentHead returns the head with the time that is left.
func (a *call) currentHead() *head {
	if !a.deadline.IsZero() {
		a.head.timeout = max(time.Until(a.deadline), 1)
	}
	return &a.head
}

// openOn forwards a leg, unless its call has ended while it was held.
func (g *leg) openOn(k *link) {
	g.refuseLate()
	if !g.element.InList() {
		return
	}
	l := k.client.loop
	l.forwarded.Add(1)
	k.lastCall++
	g.id = k.lastCall
	g.link = k
	k.legs[g.id] = g
	l.scratch = g.call.currentHead().append(l.scratch[:0])
	k.write(frameOpen, g.id, l.scratch)
	g.begin()
}

// openHere is openOn for the broker of this process.
func (g *leg) openHere() {
	a := g.call
	if a.kind == grpc.KindTelemetry && g.upstream != nil { // it has a leg of its own here
		g.lost(failNoMaster)
	}
	g.refuseLate()
	if !g.element.InList() || a.conn.closed {
		return
	}
	g.local = &stream{conn: a.conn, id: g.id, head: *a.currentHead(), leg: g}
	g.begin()
}

// begin repeats what the client has sent so far.
func (g *leg) begin() {
	a := g.call
	request, halfClosed := a.request, a.halfClosed // opening may resume the client's stream
	if g.local != nil {
		g.local.open()
	}
	if request != nil || !a.kind.IsConversation() {
		g.send(request)
	}
	if halfClosed {
		g.halfClose()
	}
	if a.kind == grpc.KindReflection && a.stream != nil {
		a.stream.Resume()
	}
}

var failTooLarge = &failure{status: h2.ResourceExhausted, text: "the request is too large to be forwarded; send smaller batches"}

// send does nothing for a leg that is held or closed.
func (g *leg) send(request []byte) {
	switch {
	case !g.element.InList():
	case g.local != nil:
		g.local.deliver(request)
	case g.link != nil && len(request) > payloadMax:
		g.call.finish(failTooLarge.status, failTooLarge.text)
	case g.link != nil:
		g.link.write(frameMessage, g.id, request)
	}
}

func (g *leg) halfClose() {
	if g.local != nil {
		g.local.halfClose()
	} else if g.link != nil {
		g.link.write(frameHalfClose, g.id, nil)
	}
}

// responded takes a response of the broker, which is borrowed.
func (g *leg) responded(response []byte) {
	switch a := g.call; {
	case a.fansOut && a.kind == grpc.KindSubscription:
		// Any of the brokers may have the lite topic, so the client hears of success only from all.
		if a.response == nil || !grpc.IsOK(response) {
			a.response = bytes.Clone(response)
		}
	case a.fansOut && grpc.IsOK(response):
		a.answered = true
		a.respond(response)
		a.finish(h2.OK, "")
	case a.fansOut:
		// All brokers but one lack a transaction, and must not hide why that one has failed.
		if a.response == nil || !grpc.LacksTransaction(response) {
			a.response = bytes.Clone(response)
		}
	case a.kind != grpc.KindTelemetry || !grpc.HasSettings(response):
		a.respond(response)
	case a.owesSettings:
		// Every broker answers the settings, also when they are repeated for a new leg. The client
		// has sent them once, and gets only the first answer.
		a.owesSettings = false
		a.answered = true
		a.failure = nil
		a.respond(response)
	}
}

// finished takes the status with which the broker has ended the leg.
func (g *leg) finished(code h2.Code, text string) {
	a := g.call
	g.isOver = true
	// A broker that lacks the client's group or user must not end the stream for the others.
	isRejection := a.kind == grpc.KindTelemetry && (code == h2.InvalidArgument || code == h2.Unauthenticated)
	if !a.fansOut && !isRejection {
		a.finish(code, text) // Closed follows, and closes the leg
		return
	}
	if code != h2.OK {
		a.failure = &failure{status: code, text: text}
	}
	g.leave()
}

// lost ends a leg whose broker is out of reach. An established Telemetry stream waits for it.
func (g *leg) lost(f *failure) {
	a := g.call
	if !g.element.InList() {
		return
	}
	if a.failure == nil && (a.kind != grpc.KindTelemetry || !a.answered) {
		a.failure = f
	}
	g.leave()
}

// leave closes a leg before its call.
func (g *leg) leave() {
	a := g.call
	g.close(ending{})
	a.conclude()
	// The broker has paused the client's stream and will never resume it, but other legs need it.
	if g.local != nil && g.local.paused && a.stream != nil {
		a.stream.Resume()
	}
}

// close tells the broker that the client no longer waits, and whether it has missed a response.
func (g *leg) close(e ending) {
	if !g.element.Remove() {
		return
	}
	e.undelivered = e.undelivered || !g.isOver
	switch {
	case g.local != nil:
		g.local.close(e)
	case g.link != nil:
		delete(g.link.legs, g.id)
		// The master has already closed any other call that it has finished; see stream.Finish.
		if !g.isOver || awaitsDelivery(g.call.kind) {
			var payload [endingBytes]byte
			g.link.write(frameClose, g.id, e.append(payload[:0]))
		}
	}
}
