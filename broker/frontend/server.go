// Package frontend is what the front ends of all protocols share: the event loops and the control
// workers. A protocol decodes requests and encodes responses. This package appends, dispatches,
// waits and decides what must leave a loop.
//
//	loop.go       an iteration: append, respond, dispatch, answer the waiting consumers
//	conn.go       a connection, and the Handler that is its protocol
//	gate.go       responses to sends that wait for a sync or for replicas
//	pops.go       pops, on the loop, held or on a worker; acks.go has their acks and changes
//	deadlines.go  one timer per loop, for everything that waits
//	workers.go    the control workers, for all that may block
//	health.go     stuck goroutines and flow-control counters
//
// A connection belongs to one event loop, which must never block. Other goroutines reach it only
// through Loop.Post, Conn.Finish and Conn.Respond.
package frontend

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/acl"
	"peregrine/broker/engine"
	"peregrine/broker/pop"
	"peregrine/broker/produce"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
	"peregrine/netio"
	"peregrine/wire"
)

// Options are the dependencies of a Server.
type Options struct {
	Config  *config.Live
	Network sysio.Network     // optional; replaces the system's sockets
	TLS     *tlsconfig.Server // nil disables TLS
	Access  *acl.Table        // nil without access control
	Logger  *slog.Logger
	// OnError is called if the network engine fails after Start.
	OnError func(error)
	Limits  Limits

	// These are nil in a process that is only a name server.
	Engine  *engine.Engine
	Produce *produce.Service
	Pops    *pop.Service
}

// Limits lets tests shrink the limits. Zero fields take their defaults.
type Limits struct {
	Memory     budget.Memory
	StuckAfter time.Duration // see Server.Stuck
}

// Port is an address and the protocol that is spoken there.
type Port struct {
	Addr string // numeric host:port
	// Optional leaves the port out if it is in use. Its element of Server.Addrs is then invalid.
	Optional bool
	// Protocol is empty for Remoting's frames. Otherwise it is the name for ALPN, and
	// Handler.Receive gets the input as it arrives.
	Protocol string
	// Lane is that of most of its jobs.
	Lane Lane
	// Open returns the handler of a new connection. A PROXY header may still change the addresses
	// of c, until its first input.
	Open func(c *Conn) Handler
	// Forget, if set, runs on a control worker after the last job of a closed connection that has
	// had any.
	Forget func(c *Conn)
}

// Server owns the event loops and the control workers. Call Listen for each port, then Start. Its
// other methods are safe for concurrent use once Start has returned.
type Server struct {
	o          Options
	memory     budget.Memory
	stuckAfter time.Duration
	gate       *engine.Gate // nil without a broker

	ports      []Port
	net        *netio.Server // nil until Start
	loops      []*Loop
	pool       *workerPool
	goroutines sync.WaitGroup // see Go
	stopping   chan struct{}
	watched    []watchedActivity

	panics atomic.Uint64
	flow   [wire.CauseCount]flowControl
}

// New returns a server without ports.
func New(o Options) *Server {
	s := &Server{
		o:          o,
		memory:     cmp.Or(o.Limits.Memory, budget.Process()),
		stuckAfter: cmp.Or(o.Limits.StuckAfter, stuckAfterDefault),
		stopping:   make(chan struct{}),
	}
	s.pool = newWorkerPool(s)

	// By default half the CPUs are left for dispatch, syncs and the kernel.
	count := cmp.Or(o.Config.Get().EventLoops, max(1, sysio.CPUCount()/2))
	for i := range count {
		s.loops = append(s.loops, newLoop(s, i, count))
	}
	if o.Engine != nil {
		s.gate = o.Engine.Gate()
		s.gate.Subscribe(s.postAcked)
	}
	return s
}

// Listen adds a port, and returns its index in Addrs.
func (s *Server) Listen(p Port) int {
	s.ports = append(s.ports, p)
	return len(s.ports) - 1
}

// Loops returns the event loops, by Loop.Index.
func (s *Server) Loops() []*Loop { return s.loops }

// Memory returns the budgets of the server.
func (s *Server) Memory() budget.Memory { return s.memory }

// BudgetFloor is the least that a budget of buffers may be. However small the others are, a message
// of the maximum size takes at most half of it.
func (s *Server) BudgetFloor() int64 {
	return 2 * int64(netio.BufferCapacity(s.o.Config.Get().MaxMessageSize+64<<10))
}

// Start opens the ports. If it fails, nothing is left running and Stop must not be called.
func (s *Server) Start(ctx context.Context) error {
	err := s.newNetwork()
	if err == nil {
		s.pool.start()
		err = s.net.Start(ctx)
	}
	if err != nil {
		s.stopGoroutines()
		return err
	}
	go s.watch()
	return nil
}

func (s *Server) newNetwork() error {
	cfg := s.o.Config.Get()
	proxies, err := cfg.TrustedProxyPrefixes()
	if err != nil {
		return err
	}
	o := netio.Options{
		Handler: handler{s}, Logger: s.o.Logger, TLS: s.o.TLS, TrustedProxies: proxies, Proxied: s.proxied, Network: s.o.Network,
		EventLoops: len(s.loops),
		Limits: netio.Limits{
			Connections: cfg.MaxConnections, IdleTimeout: time.Duration(cfg.ServerChannelMaxIdleTimeSeconds) * time.Second,
			OutboundSoftBytes: int(cfg.OutboundSoftBytes), OutboundHardBytes: int(cfg.OutboundHardBytes),
			GatheredBytes: max(s.memory.Inbound, s.BudgetFloor()), OutboundBytes: max(s.memory.Outbound, s.BudgetFloor()),
		},
	}
	for _, p := range s.ports {
		o.Addrs = append(o.Addrs, p.Addr)
		o.Optional = append(o.Optional, p.Optional)
		o.Protocols = append(o.Protocols, p.Protocol)
	}
	s.net, err = netio.New(o)
	if err != nil {
		return err
	}
	for i, l := range s.loops {
		l.Net = s.net.Loop(i)
		l.Net.State = l
	}
	return nil
}

// Go runs f on a goroutine for which Stop waits, so f may use the store. It must return soon after
// Stopping is closed. Call Go before Start, from a loop, or from a goroutine that it has started.
func (s *Server) Go(f func()) { s.goroutines.Go(f) }

// Stopping returns a channel that is closed when the loops have exited.
func (s *Server) Stopping() <-chan struct{} { return s.stopping }

// Stop waits up to drain for the requests in flight, closes all connections and stops the workers.
// It abandons loops and workers that do not stop within netio.StopGrace each, and then returns an
// error that wraps ErrStuck.
func (s *Server) Stop(drain time.Duration) (err error) {
	if !s.net.Shutdown(drain, func() bool { return s.net.Stats().InFlight == 0 && s.waitingForGate() == 0 }) {
		err = fmt.Errorf("an event loop is %w", ErrStuck)
	}
	if !s.stopGoroutines() {
		err = errors.Join(err, fmt.Errorf("a worker is %w", ErrStuck))
	}
	return err
}

func (s *Server) stopGoroutines() (stopped bool) {
	s.pool.stop()
	close(s.stopping)
	done := make(chan struct{})
	go func() {
		s.goroutines.Wait()
		close(done)
	}()
	select {
	case <-done:
		return true
	case <-time.After(netio.StopGrace):
		return false
	}
}

// Addrs returns the bound addresses, in the order of the calls of Listen. They are valid from the
// first request on.
func (s *Server) Addrs() []netip.AddrPort { return s.net.Addrs() }

// Post queues mail for a loop; see netio.Server.Post. The Held of a MailRerun must be a Task.
func (s *Server) Post(m netio.Mail) bool { return s.net.Post(int(m.Ref.Loop), m) }

// Stats is a snapshot of the loops and workers. Counters are totals since the start.
type Stats struct {
	FlushTimeouts  uint64 `metric:"send_flush_timeout_total" help:"sends that returned FLUSH_DISK_TIMEOUT"`
	SlaveTimeouts  uint64 `metric:"send_slave_timeout_total" help:"sends that returned FLUSH_SLAVE_TIMEOUT"`
	WaitingForSync int64  `metric:"sends_waiting_for_sync" help:"sends waiting for a sync"`

	Control uint64 `metric:"control_requests_total" help:"requests passed to the control workers"`
	Busy    uint64 `metric:"busy_total" help:"requests rejected with SYSTEM_BUSY because a work queue was full or flush or dispatch lagged"`
	Panics  uint64

	FlowControl [wire.CauseCount]uint64 // rejections by cause
	Network     netio.Stats

	AppendTimes  stagetime.Times `metric:"append_seconds" help:"duration of a batch append, including lock wait, copies and page faults"`
	SyncWaits    stagetime.Times `metric:"send_sync_wait_seconds" help:"SYNC_FLUSH: time from the append of a send to its sync"`
	ControlWaits stagetime.Times `metric:"control_wait_seconds" help:"time that a request waits for a control worker"`
}

// Stats returns the counters. They are not read atomically as a set.
func (s *Server) Stats() Stats {
	st := Stats{WaitingForSync: s.waitingForGate(), Control: s.pool.submitted.Load(), Panics: s.panics.Load(), Network: s.net.Stats()}
	for cause := range s.flow {
		st.FlowControl[cause] = s.flow[cause].count.Load()
		if wire.Cause(cause) != wire.CauseHeldPulls {
			st.Busy += st.FlowControl[cause]
		}
	}
	for _, l := range s.loops {
		st.FlushTimeouts += l.gate.flushTimeouts.Load()
		st.SlaveTimeouts += l.gate.slaveTimeouts.Load()
		l.appendTime.AddTo(&st.AppendTimes)
		l.gate.waited.AddTo(&st.SyncWaits)
	}
	for _, w := range s.pool.workers {
		w.waited.AddTo(&st.ControlWaits)
	}
	return st
}
