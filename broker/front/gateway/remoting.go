package gateway

import (
	"bytes"
	"math"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/wire"
)

// decode returns the command in a frame of c, or nil after refusing it or closing c.
//
// hot: 0 allocs.
func (c *conn) decode(frame []byte) *wire.Command {
	cmd, err := c.loop.input.decode(frame)
	if err != nil {
		g := c.loop.gateway
		g.counters.undecodable.Add(1)
		g.o.Logger.Warn("connection closed: its request cannot be decoded", "remote", c.net.Source, "err", err)
		c.net.CloseAfterIteration(err)
		return nil
	}
	c.net.Request = cmd.Row().Name
	if c.public.IsValid() && c.refusePublic(cmd, isForClients(cmd)) {
		return nil
	}
	isGuarded := cmd.Row().Traits&(wire.ForNodesOnly|wire.AdminChange) != 0
	if isGuarded && (c.refuseStranger(cmd) || c.refuseLate(cmd)) {
		return nil
	}
	return cmd
}

// receiveCommand serves, forwards or holds a client's frame.
//
// hot: 0 allocs, unless it is held.
func (c *conn) receiveCommand(frame []byte) {
	switch cmd := c.decode(frame); {
	case cmd == nil:
	case cmd.IsResponse():
		c.receiveAnswer(cmd, frame)
	case c.refuseReplay(cmd):
	case c.client.Port == frontend.PortNamesrv:
		c.toNode(cmd, frame)
	case c.client.Proxied:
		c.receiveProxied(cmd, frame)
	case wire.RequestCode(cmd.Code) == wire.RequestForwardConnection:
		c.acceptLink(cmd)
	case c.isDirect(cmd):
		c.noteMessages()
		c.net.Touch()
		c.commands.Receive(cmd, frame)
	default:
		c.started = true
		c.route(cmd, frame)
	}
}

// isDirect reports whether a request for messages needs no routing: this process is the master and
// knows the client, and no earlier request can be held or on its way to another node.
//
// hot: 0 allocs.
func (c *conn) isDirect(cmd *wire.Command) bool {
	isServed := c.loop.isMaster && c.started && c.local != nil
	mayOvertake := len(c.upstreams) > 0 || len(c.unrouted.requests) > 0
	return isServed && !mayOvertake && cmd.Row().Has(wire.MovesMessages)
}

// hot: 0 allocs.
func (c *conn) route(cmd *wire.Command, frame []byte) {
	st, own := c.loop.state, c.loop.gateway.o.BrokerName
	row := cmd.Row()
	if row.Has(wire.MovesMessages) {
		c.noteMessages()
	}

	here := false
	switch row.ServedBy {
	case wire.ByMaster, wire.ByMasterIfReachable:
		// Forward the request. If no master is in reach, upstream.giveUp hands it back to this
		// broker, which rejects ByMaster and serves ByMasterIfReachable.
	case wire.ByReadableReplica:
		here = st.role == Slave && st.hasBroker() && st.broker.ReadsAsSlave()
	case wire.ByAllBrokers:
		c.isClient = true
		// This is a heartbeat or an unregistration. A replica keeps a copy, so that it can register
		// the client with the next master. A broker without replicas has no next master, and saves
		// the memory.
		if st.findMaster != nil {
			c.toAll(own, cmd, frame)
			return
		}
	case wire.ByAnyReplica:
		here = st.hasBroker()
	default:
		// Serve the request here. That includes the codes that no broker serves, which this broker
		// rejects.
		here = true
	}
	if here {
		c.toNode(cmd, frame)
	} else {
		c.toMaster(own, cmd, frame)
	}
}

// toNode passes a request to the broker of this process, or holds the request while that broker is
// being replaced.
func (c *conn) toNode(cmd *wire.Command, frame []byte) {
	if c.loop.state.hasBroker() && c.unrouted.isEmpty() {
		c.serve(cmd, frame)
	} else {
		c.hold(&c.unrouted, request{frame: frame})
	}
}

// toMaster passes a request to the master of a broker name, wherever that is.
//
// hot: 0 allocs, unless it is held.
func (c *conn) toMaster(name string, cmd *wire.Command, frame []byte) {
	if c.servesHere(name) {
		c.serve(cmd, frame)
		return
	}
	if c.refuseUnsigned(cmd) {
		return
	}
	if u := c.upstream(name); u.canForward() {
		u.link.forward(cmd, frame)
	} else {
		c.hold(&u.held, request{frame: frame})
	}
}

// toAll passes a heartbeat or an unregistration to the master of a broker name, which responds. All
// other brokers that serve the client get a one-way copy. The copy is also kept in c.registration,
// for the brokers that serve the client later.
func (c *conn) toAll(name string, cmd *wire.Command, frame []byte) {
	if c.refuseUnsigned(cmd) {
		return
	}
	oneway := *cmd
	oneway.Flag |= wire.FlagOneway
	copied := wire.AppendCommand(nil, &oneway)[lengthBytes:]
	if _, err := c.loop.stored.decode(copied); err != nil || len(copied) > payloadMax {
		// Encoding the request again can make it longer, because of escapes.
		c.reject(cmd, wire.ResponseSystemError, "the request is too large to be forwarded")
		return
	}
	if c.loop.state.hasBroker() && !c.servesHere(name) {
		c.serveStored(copied)
	}
	for _, u := range c.upstreams {
		if u.name != name && u.link.isOpen() && !u.link.isCongested() {
			u.link.writeCommand(copied)
		}
	}
	c.toMaster(name, cmd, frame)
	// Keep no copy if the connection has closed meanwhile. onClose has already released the memory
	// of the registration, and nothing would release it again.
	if !c.closed {
		c.registration.add(c.net.Account(), cmd, copied)
	}
	c.reviewSoon()
}

// serve passes a request to the broker of this process, which must be attached.
//
// hot: 0 allocs.
func (c *conn) serve(cmd *wire.Command, frame []byte) {
	c.openLocal()
	c.net.Touch()
	c.commands.Receive(cmd, frame)
}

func (c *conn) serveStored(frame []byte) {
	// Call openLocal before decoding the frame. It may repeat the registration with the same
	// decoder, which would overwrite the command.
	c.openLocal()
	c.serve(c.loop.stored.again(frame), frame)
}

func (c *conn) reject(cmd *wire.Command, code wire.ResponseCode, remark string) {
	if !cmd.IsOneway() {
		c.respond(cmd.Encoding, cmd.Opaque, cmd.Misreading().Avoid(wire.Reply{Code: code, Remark: remark}))
	}
}

func (c *conn) respond(enc wire.Encoding, opaque int32, reply *wire.Reply) {
	if !c.closed {
		c.net.Touch()
		c.net.Out = wire.AppendReply(c.net.Out, enc, opaque, reply)
	}
}

// question is a request of a master that the client has yet to answer.
type question struct {
	link   *link
	opaque int32 // the master's
}

// ask passes a master's request to the client, under a new opaque. Each broker counts its own
// opaques upwards from 1, so those of two brokers could collide. The client is given a negative
// opaque, which receiveAnswer maps back.
func (c *conn) ask(from *link, cmd *wire.Command) {
	if len(c.asked) == 0 || len(c.asked) >= askedMax {
		// At the limit, forget all open questions. The masters have given up on most of them.
		c.asked = map[int32]question{}
	}
	c.lastAsked = (c.lastAsked + 1) | math.MinInt32
	c.asked[c.lastAsked] = question{from, cmd.Opaque}
	cmd.Opaque = c.lastAsked
	c.net.Out = wire.AppendCommand(c.net.Out, cmd)
}

// receiveAnswer passes a client's response to the broker that has asked.
func (c *conn) receiveAnswer(cmd *wire.Command, frame []byte) {
	q, found := c.asked[cmd.Opaque]
	switch {
	case found:
		delete(c.asked, cmd.Opaque)
		cmd.Opaque = q.opaque
		q.link.writeCommand(wire.AppendCommand(nil, cmd)[lengthBytes:])
	case c.local != nil:
		c.serve(cmd, frame)
	}
}

// registration is a Remoting client's latest heartbeat and the unregistrations since, as one-way
// frames. The gateway repeats them to each new master. If there is no memory to keep them, a new
// master learns of the client from its next heartbeat.
type registration struct {
	frames  [][]byte
	renewed time.Time
	opaque  int32 // of the latest heartbeat
	memory  budget.Holding
}

// withoutSubscriptions marks a heartbeat of version 2 that only confirms the previous one.
var withoutSubscriptions = []byte(`"withoutSub":true`)

// add records a heartbeat or an unregistration. frame is the one-way form of cmd, and add keeps
// that slice.
func (r *registration) add(owner account.ID, cmd *wire.Command, frame []byte) {
	if wire.RequestCode(cmd.Code) == wire.RequestHeartBeat {
		r.renewed = time.Now()
		r.opaque = cmd.Opaque
		// A new master needs the subscriptions, so the last complete heartbeat stays.
		if len(r.frames) > 0 && bytes.Contains(cmd.Body, withoutSubscriptions) {
			return
		}
		r.clear()
	} else if len(r.frames) == 0 {
		return
	}
	// If the frame does not fit, forget the whole registration. Repeating a heartbeat without its
	// later unregistration would bring back a client that has left.
	if !r.memory.Take(owner, int64(requestBytes+cap(frame))) {
		r.clear()
		return
	}
	r.frames = append(r.frames, frame)
}

// noteDenial forgets the kept heartbeat if a master has answered it with NO_PERMISSION. Otherwise
// the gateway would open a link to every later master just to repeat it. The heartbeat stays if the
// client has a user and reaches other brokers, which may accept it.
func (c *conn) noteDenial(opaque int32) {
	othersMayAccept := len(c.brokers()) > 1 && !c.net.Account().IsAddress()
	if opaque == c.registration.opaque && !othersMayAccept {
		c.registration.clear()
	}
}

// current returns the frames to repeat, in order.
func (r *registration) current() [][]byte {
	if len(r.frames) == 0 || time.Since(r.renewed) > heartbeatAgeMax {
		return nil
	}
	return r.frames
}

func (r *registration) clear() {
	r.frames = nil
	r.memory.Add(-r.memory.Used())
}
