// Package grpc is the front end for the RocketMQ 5 SDKs: the service apache.rocketmq.v2, which
// Apache RocketMQ offers through its proxy. It calls produce, pop and transaction in process and
// responds like the proxy of 5.5.0 in cluster mode.
//
//	server.go      start and stop; methods.go lists the methods, and where each runs
//	conn.go        a connection, and what those of one event loop share
//	call.go        the life of a call; offloop.go has its steps on workers and goroutines
//	access.go      what each method needs, authentication and authorization
//	send.go        sends and recalls, with the rules in validate.go; transaction.go ends transactions
//	receive.go     receives; deliver.go writes their messages, and ack.go settles them
//	session.go     clients by id, and their entries in the client registry
//	telemetry.go   the exchange of settings; commands.go has the server's requests
//	route.go       routes and assignments; cluster.go finds the other brokers
//	protobuf.go    encoding in place, for requests.go, responses.go, message.go and handle.go
//
// The port belongs to package frontend, and package h2 is its transport. Sends, receives, acks and
// changes run on the connection's event loop, which must never block. The other methods use the
// generated messages, on a control worker or, if they wait for another party, on a goroutine.
//
// A failure travels in the status field of the response; only Telemetry fails as a stream.
package grpc

import (
	"cmp"
	"log/slog"
	"net"
	"net/netip"
	"path"
	"runtime"
	"strconv"
	"sync/atomic"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/acl"
	"peregrine/broker/clients"
	"peregrine/broker/cluster"
	"peregrine/broker/filter"
	"peregrine/broker/frontend"
	"peregrine/broker/groups"
	"peregrine/broker/pop"
	"peregrine/broker/produce"
	"peregrine/broker/stats"
	"peregrine/broker/topics"
	"peregrine/broker/transaction"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/netio/h2"
)

// Deps are the parts of the broker that the front end calls. All but Access are required.
type Deps struct {
	// IsMaster reports whether this broker serves its queues. A slave only directs clients to it.
	IsMaster     func() bool
	Front        *frontend.Server // not started yet
	Config       *config.Live
	Topics       *topics.Table
	Groups       *groups.Table
	Clients      *clients.Registry
	Cluster      *cluster.Client
	Produce      *produce.Service
	Pop          *pop.Service
	Transactions *transaction.Service
	Calls        *stats.Calls
	Access       *acl.Table
	Now          func() message.Millis // the wall clock
	Logger       *slog.Logger
}

// Endpoint says where the front end serves.
type Endpoint struct {
	Listen string // numeric host:port; port 0 picks a free one
	// Optional lets the broker start without gRPC if the port is in use.
	Optional bool
	// Advertise is the host:port under which routes list this broker, unless they repeat the
	// client's. The default is Host with the port that was bound.
	Advertise, Host string
}

// Server is the front end. Its exported methods are safe for concurrent use.
type Server struct {
	Deps
	endpoint   Endpoint
	port       int // index in Front.Addrs
	brokerName string
	limits     limits
	methods    map[string]*method // by path
	loops      []*loopState
	sessions   sessionTable
	peers      *peers
	halves     halfTable
	filters    *filter.Cache
	costly     chan struct{} // see beginCostly

	stopping     atomic.Bool
	connections  atomic.Int64
	lastClosed   loop.Signal  // connections has become 0
	waitingBytes atomic.Int64 // see call.onGoroutine
	panics       atomic.Uint64
}

// New adds the gRPC port to d.Front, which starts and stops it. Transactions must have been
// recovered.
func New(d Deps, e Endpoint) *Server {
	cfg := d.Config.Get()
	s := &Server{Deps: d, endpoint: e, brokerName: validText(cfg.BrokerName), filters: filter.NewCache(), methods: newMethods(),
		limits: limitsFor(d.Front.Memory(), cfg.MaxMessageSize), lastClosed: loop.NewSignal()}
	s.sessions = sessionTable{byID: map[sessionKey]*session{}, limit: s.limits.sessions}
	s.peers = &peers{Client: d.Cluster, self: cfg.BrokerName, isMaster: d.IsMaster, logger: d.Logger}
	s.costly = make(chan struct{}, min(runtime.GOMAXPROCS(0), costlyMax))
	s.halves.limit = s.limits.halves
	if d.IsMaster() {
		s.Promote()
	}
	for name, m := range s.methods {
		m.name = path.Base(name)
		m.schema = schemaOf(m.request.ProtoReflect().Descriptor())
		m.rule = s.ruleOf(m)
	}
	for range d.Front.Loops() {
		transport := h2.NewLoop(h2.Options{Headers: headers, MessageBytes: requestBytesMax, RequireTrust: d.Access != nil})
		s.loops = append(s.loops, &loopState{server: s, transport: transport, durations: map[outcome]*stats.Histogram{}})
	}
	s.port = d.Front.Listen(frontend.Port{Addr: e.Listen, Optional: e.Optional, Protocol: h2.Protocol, Open: s.open})
	d.Front.Go(s.scanSessions)
	return s
}

// Bound returns the address of the port, once Front has opened it. It is invalid if s is nil, or if
// the port is optional and was in use.
func (s *Server) Bound() netip.AddrPort {
	if s == nil {
		return netip.AddrPort{}
	}
	return s.Front.Addrs()[s.port]
}

// Addr returns the advertised host:port, or "" if Bound is invalid.
func (s *Server) Addr() string {
	bound := s.Bound()
	if !bound.IsValid() {
		return ""
	}
	return cmp.Or(s.endpoint.Advertise, net.JoinHostPort(s.endpoint.Host, strconv.Itoa(int(bound.Port()))))
}

// Promote takes over the open transactions when the broker becomes the master. s may be nil.
func (s *Server) Promote() {
	if s != nil {
		s.Transactions.EachOpen(s.halves.add)
	}
}

// Drain ends all polls and Telemetry streams, and tells the clients to start no more calls. It
// waits until they have finished the others and left, but at most for half of drain and for a
// second. Call it before Front.Stop, which waits for the calls that workers or the gate still have.
// s may be nil.
func (s *Server) Drain(drain time.Duration) {
	if s == nil {
		return
	}
	s.stopping.Store(true)
	// GOAWAY comes first, or a client would open its Telemetry stream again on the same connection.
	for _, l := range s.Front.Loops() {
		l.Post(frontend.TaskFunc(func() { goAway(l) }))
	}
	for _, c := range s.sessions.all() {
		c.interruptCalls()
	}
	timeout := time.NewTimer(min(drain/2, closeDelayMax))
	defer timeout.Stop()
	for s.connections.Load() > 0 {
		select {
		case <-s.lastClosed:
		case <-timeout.C:
			return
		}
	}
}

func goAway(l *frontend.Loop) {
	for front := range l.Conns {
		if c, ok := front.Handler().(*conn); ok {
			c.transport.GoAway()
		}
	}
}

// Stats holds gauges and totals since the start. The metrics of the network include gRPC.
type Stats struct {
	Connections int    `metric:"grpc_connections" help:"open gRPC connections, which peregrine_connections includes"`
	Sessions    int    `metric:"grpc_sessions" help:"gRPC clients, by client id"`
	Calls       uint64 `metric:"grpc_calls_total" help:"gRPC calls"`
	Failed      uint64 `metric:"grpc_calls_failed_total" help:"gRPC calls that were rejected with an error status"`
	Panics      uint64 `metric:"grpc_panics_total" help:"gRPC calls that ended in a panic outside the event loops"`
}

// Stats returns a snapshot. s may be nil.
func (s *Server) Stats() Stats {
	if s == nil {
		return Stats{}
	}
	st := Stats{Connections: int(s.connections.Load()), Sessions: len(s.sessions.all()), Panics: s.panics.Load()}
	for _, l := range s.loops {
		st.Calls += l.calls.Load()
		st.Failed += l.failed.Load()
	}
	return st
}

// CodeName returns the name of a status code, such as TOPIC_NOT_FOUND.
func CodeName(code int32) string { return pb.Code(code).String() }
