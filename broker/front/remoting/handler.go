package remoting

import (
	"peregrine/broker/fetch"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/remoting/processor"
	"peregrine/broker/produce"
	"peregrine/wire"
)

// conn is one connection, and implements frontend.Handler.
type conn struct {
	*frontend.Conn
	server *Server
	loop   *loopState

	lacksNamespace bool // see admitNamespace; only the loop uses it
	seeks          fetch.Seeks
}

func (s *Server) serve(port frontend.Port, lane frontend.Lane) {
	open := func(c *frontend.Conn) frontend.Handler { return &conn{Conn: c, server: s, loop: s.loops[c.Loop.Index]} }
	s.front.Serve(port, frontend.Protocol{Lane: lane, Open: open, Forget: s.forget})
}

// Receive serves one request: those that carry or acknowledge messages here, and everything else
// on a control worker.
//
// hot: 0 allocs for sends, hot pulls and acks.
func (c *conn) Receive(cmd *wire.Command, frame []byte) {
	s, ls := c.server, c.loop
	if len(frame) > frontend.RetainedFrameMax {
		ls.large = true
	}
	if cmd.IsResponse() {
		if s.relay.HasPending() {
			c.submit(cmd, frame)
		}
		return
	}

	if s.access != nil && c.Net.Account().IsAddress() && !c.identify(cmd) {
		return
	}
	row := cmd.Row()
	// A request that this port does not serve also goes to a worker, which rejects it.
	if isOnLoop := row.RunsOn.IsLoop() || row.Has(wire.SendsLog); !isOnLoop || !c.portServes(row) {
		c.submit(cmd, frame)
		return
	}
	if s.access != nil && !c.admit(cmd) {
		return
	}
	if !c.lacksNamespace && !c.admitNamespace(cmd) {
		return
	}
	switch row.RunsOn {
	case wire.OnSendPath:
		c.send(cmd, frame)
	case wire.OnPullPath:
		c.pull(cmd)
	case wire.OnPopPath:
		c.pop(cmd)
	case wire.OnAckPath:
		c.ack(cmd)
	case wire.OnInvisibleTimePath:
		c.changeInvisibleTime(cmd)
	case wire.OnCommitPath:
		if !c.tryCommit(cmd) {
			c.submit(cmd, frame)
		}
	default:
		c.readLog(cmd, frame)
	}
}

// admitNamespace rejects a request whose topic belongs to another namespace. A client names its
// namespace in all requests or in none, so most connections are searched for it only once.
//
// hot: 0 allocs on success.
func (c *conn) admitNamespace(cmd *wire.Command) bool {
	namespace, _ := cmd.GetExt(processor.NamespaceField)
	c.lacksNamespace = len(namespace) == 0
	name, found := cmd.GetExt("topic")
	if !found {
		name, _ = cmd.GetExt("b") // the topic in the short header of a send
	}
	err := c.server.o.Topics.CheckNamespace(c.server.o.Topics.Lookup(name), namespace)
	if err != nil {
		c.reject(cmd, err)
	}
	return err == nil
}

// portServes reports whether the port of the connection serves a request for the broker.
//
// hot: 0 allocs.
func (c *conn) portServes(row *wire.SupportedCode) bool {
	if c.Port == frontend.PortFast {
		return !row.Has(wire.NotOnVIPPort)
	}
	return c.Port == frontend.PortBroker
}

// EndPolls implements frontend.Handler. All that waits is a frontend.Request.
func (c *conn) EndPolls() {}

// Closed implements frontend.Handler.
func (c *conn) Closed() {}

// endIteration publishes the loop's counters, and lets go of a large request.
//
// hot: 0 allocs.
func (ls *loopState) endIteration() {
	if ls.large {
		ls.large = false
		ls.pullHeader = wire.PullMessageHeader{}
		ls.pops.headers = popHeaders{}
		ls.codec.request = produce.Request{}
		ls.codec.header = wire.SendMessageHeader{}
		ls.codec.response.TransactionID = nil
	}
	ls.publish()
}
