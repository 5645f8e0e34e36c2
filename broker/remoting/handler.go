package remoting

import (
	"peregrine/broker/frontend"
	"peregrine/broker/produce"
	"peregrine/internal/linked"
	"peregrine/wire"
)

// role selects the requests that a port serves.
type role uint8

const (
	roleBroker role = iota // all broker requests
	roleFast               // the VIP port: no pulls or pops
	roleNamesrv
)

// conn is one connection, and implements frontend.Handler. Other goroutines read only the first
// four fields.
type conn struct {
	*frontend.Conn
	server *Server
	loop   *loopState
	role   role

	parked, deferred linked.List[*heldPull] // oldest first
	heldBytes        int64
	holder           int // index in holds.holders, if it has held pulls
}

func (s *Server) port(addr string, r role) frontend.Port {
	p := frontend.Port{Addr: addr, Forget: s.forget}
	p.Open = func(c *frontend.Conn) frontend.Handler {
		return &conn{Conn: c, server: s, loop: s.loops[c.Loop.Index], role: r}
	}
	if r == roleNamesrv {
		p.Lane = frontend.LaneNamesrv
	}
	return p
}

// Receive serves one request: those that carry or acknowledge messages here, and everything else
// on a control worker.
//
// hot: 0 allocs for sends, hot pulls and acks.
func (c *conn) Receive(frame []byte) {
	s, ls := c.server, c.loop
	cmd := &ls.command
	if len(frame) > retainedFrameMax {
		ls.large = true
	}
	if err := ls.decoder.Decode(frame, cmd); err != nil {
		ls.count[countUndecodable]++
		s.logger.Warn("connection closed: its request cannot be decoded", "remote", c.Net.Source, "err", err)
		c.Net.CloseAfterIteration(err)
		return
	}
	if cmd.IsResponse() {
		if s.relay.HasPending() {
			c.submit(cmd, frame)
		}
		return
	}

	code := wire.RequestCode(cmd.Code)
	if !c.servesOnLoop(code) {
		c.submit(cmd, frame)
		return
	}
	if s.access != nil && !c.admit(cmd) {
		return
	}
	switch code {
	case wire.RequestPullMessage, wire.RequestLitePullMessage:
		c.pull(cmd)
	case wire.RequestPopMessage, wire.RequestNotification:
		c.pop(cmd)
	case wire.RequestAckMessage:
		c.ack(cmd)
	case wire.RequestChangeMessageInvisibleTime:
		c.changeInvisibleTime(cmd)
	default:
		c.send(cmd, frame)
	}
}

// servesOnLoop reports whether a request begins on the event loop. A worker rejects the reads that
// the VIP port does not serve.
//
// hot: 0 allocs.
func (c *conn) servesOnLoop(code wire.RequestCode) bool {
	switch code {
	case wire.RequestSendMessage, wire.RequestSendMessageV2, wire.RequestSendBatchMessage,
		wire.RequestAckMessage, wire.RequestChangeMessageInvisibleTime:
		return c.role != roleNamesrv
	case wire.RequestPullMessage, wire.RequestLitePullMessage, wire.RequestPopMessage, wire.RequestNotification:
		return c.role == roleBroker
	}
	return false
}

// Drained implements frontend.Handler.
func (c *conn) Drained() { c.runDeferred() }

// Closed implements frontend.Handler.
func (c *conn) Closed() { c.dropHolds() }

// endIteration publishes the loop's counters, and lets go of a large request.
//
// hot: 0 allocs.
func (ls *loopState) endIteration() {
	if ls.answered > 0 {
		ls.sendTime.Took(ls.AppendTook, ls.answered)
		ls.answered = 0
	}
	if ls.large {
		ls.large = false
		ls.decoder.Release()
		ls.command = wire.Command{}
		ls.pullHeader = wire.PullMessageHeader{}
		ls.pops.headers = popHeaders{}
		ls.codec.request = produce.Request{}
		ls.codec.header = wire.SendMessageHeader{}
		ls.codec.response.TransactionID = nil
	}
	ls.publish()
}
