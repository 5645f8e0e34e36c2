// Package remoting is the front end for RocketMQ's Remoting protocol. It decodes requests, calls
// package frontend or a request processor, and encodes the responses.
//
//	handler.go   every request arrives here, on its event loop
//	send.go      sends
//	pull.go      pulls; coldread.go has those that read the disk
//	pop.go       pops and notifications; popack.go has acks and changes of the invisible time
//	control.go   all other requests, which control workers pass to package processor
//	access.go    authentication and authorization
//	lite.go      pops of lite topics
//	reply.go     request-reply messages
//
// Most of its tests are broker/tests/protocols/remoting_*_test.go.
package remoting

import (
	"errors"
	"log/slog"
	"net/netip"
	"sync/atomic"

	"peregrine/broker/engine"
	"peregrine/broker/fetch"
	"peregrine/broker/filter"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/remoting/processor"
	"peregrine/broker/front/remoting/relay"
	"peregrine/broker/longpoll"
	"peregrine/broker/produce"
	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/internal/buffer"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/netio"
	"peregrine/wire"
)

// Nameserver is the name-server role of this process.
type Nameserver interface {
	// Process serves one request. conn is a comparable value that identifies its connection.
	Process(cmd *wire.Command, conn any, remote netip.AddrPort) wire.Reply
	// ConnClosed drops the brokers that were registered through conn.
	ConnClosed(conn any)
}

// Options are the dependencies of a Server.
type Options struct {
	// Deps are passed to the request processors. New fills in the fields that are derived from the
	// other options or owned by the server: Engine, Produce, Fetch, Relay, Rates, Retries and the
	// functions.
	processor.Deps
	Engine     *engine.Engine
	Produce    *produce.Service
	Fetch      *fetch.Service
	Polls      *longpoll.Table
	Nameserver Nameserver // nil if this process is none
	StoreHost  message.Host
}

// Server serves the Remoting ports of a frontend.Server. Its methods are safe for concurrent use
// once that has started.
type Server struct {
	front  *frontend.Server
	logger *slog.Logger
	access *acl.Table // nil without access control
	loops  []*loopState
	relay  *relay.Table
	clock  wire.Clock

	namesrv Nameserver

	// The rest is unset without a broker.
	o        Options
	now      func() message.Millis // the wall clock
	isMaster func() bool
	gate     *engine.Gate
	calls    *stats.Calls
	filters  *filter.Cache // of pops

	processors map[wire.RequestCode]processor.Processor
	rates      *processor.Rates

	retries                              processor.Retries
	coldPulls, coldErrors, repliesFailed atomic.Uint64
}

// New makes front serve the Remoting ports of a broker. Stopping front ends the server.
func New(front *frontend.Server, o Options) *Server {
	s := newServer(front, o.Nameserver, o.Access, o.Logger)
	s.o = o
	s.now = o.Store.Now
	s.isMaster = o.Replication.IsMaster
	s.gate = o.Engine.Gate()
	s.calls = &o.Stats.Calls
	s.filters = filter.NewCache()
	s.rates = processor.NewRates(func() processor.Counters { return s.rateCounters(o.Timers.Stats()) })
	s.processors = processor.Processors(s.completeDeps())
	for _, ls := range s.loops {
		ls.sendTime = s.calls.Shard(stats.Call{Request: "SEND_MESSAGE_V2"})
	}
	s.serve(frontend.PortBroker, frontend.LaneBroker)
	s.serve(frontend.PortFast, frontend.LaneBroker)
	return s
}

// NewNameserver makes front serve a name server without a broker. access may be nil. SampleRates
// must not be called on the result.
func NewNameserver(front *frontend.Server, names Nameserver, access *acl.Table, logger *slog.Logger) *Server {
	return newServer(front, names, access, logger)
}

func newServer(front *frontend.Server, names Nameserver, access *acl.Table, logger *slog.Logger) *Server {
	s := &Server{front: front, namesrv: names, access: access, logger: logger, clock: wire.NewClock()}
	for _, l := range front.Loops() {
		ls := &loopState{Loop: l}
		l.AtIterationEnd(ls.endIteration)
		s.loops = append(s.loops, ls)
	}
	s.relay = relay.New(pusher{s}, front.Ledgers())
	if names != nil {
		s.serve(frontend.PortNamesrv, frontend.LaneNamesrv)
	}
	return s
}

func (s *Server) completeDeps() processor.Deps {
	d := s.o.Deps
	d.Relay = s.relay
	d.Rates = s.rates
	d.Retries = &s.retries
	d.Engine = s.o.Engine
	d.Produce = s.o.Produce
	d.Fetch = s.o.Fetch
	d.Now = s.now
	d.SteadyNow = message.SteadyNow
	d.AppendTimes = func() stagetime.Times { return s.front.Stats().AppendTimes }
	d.Slowed = func() []wire.SlowedClient { return s.front.Stats().Network.Slowed }
	return d
}

// FailCalls ends the broker's pending calls to clients. Call it before the drain, so that that
// does not wait for clients, and again afterwards.
func (s *Server) FailCalls() { s.relay.Stop() }

// CloseConn closes a connection that was passed to Nameserver.Process.
func (s *Server) CloseConn(conn any, reason string) {
	if ref, ok := conn.(netio.ConnRef); ok {
		pusher{s}.Close(ref, reason)
	}
}

// pusher implements relay.Pusher with the loops' mailboxes.
type pusher struct{ *Server }

func (p pusher) Push(ref netio.ConnRef, frame []byte) bool {
	buf := buffer.Get(len(frame))
	buf.B = append(buf.B, frame...)
	return p.front.Post(netio.Mail{Kind: netio.MailResponse, Ref: ref, Buf: buf})
}

func (p pusher) PushUnlimited(ref netio.ConnRef, frame []byte, dequeued func()) bool {
	ls := p.loops[ref.Loop]
	return ls.Post(frontend.TaskFunc(func() {
		dequeued()
		if nc := ls.Net.Conn(ref); nc != nil && !nc.Closed() {
			nc.Out = append(nc.Out, frame...)
		}
	}))
}

func (p pusher) Close(ref netio.ConnRef, reason string) {
	ls := p.loops[ref.Loop]
	ls.Post(frontend.TaskFunc(func() {
		if nc := ls.Net.Conn(ref); nc != nil {
			nc.CloseAfterIteration(errors.New(reason))
		}
	}))
}
