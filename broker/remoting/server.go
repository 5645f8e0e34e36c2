// Package remoting is the front end for RocketMQ's Remoting protocol. It decodes requests, calls
// packages produce and fetch or a request processor, and encodes the responses. Below broker, only
// this package and its sub-packages know about sockets and frames.
//
//	handler.go      every request arrives here, on its event loop
//	send.go         sends; acks.go holds the responses that wait for the gate
//	pull.go         pulls; holds.go has long polling and backpressure, coldread.go disk reads
//	controlpool.go  all other requests, which workers pass to package processor
//	reply.go        request-reply messages
//
// A connection belongs to one event loop, which must never block. Control workers, cold readers,
// the flusher, the dispatcher and timers reach it only by posting to that loop's mailbox.
package remoting

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"peregrine/broker/clients"
	"peregrine/broker/engine"
	"peregrine/broker/fetch"
	"peregrine/broker/locks"
	"peregrine/broker/longpoll"
	"peregrine/broker/produce"
	"peregrine/broker/remoting/processor"
	"peregrine/broker/remoting/relay"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/netio"
	"peregrine/wire"
)

// Nameserver is the name-server role of this process.
type Nameserver interface {
	// Process serves one request. conn is a comparable value that identifies its connection.
	Process(cmd *wire.Command, conn any, remote netip.AddrPort) wire.Reply
	// ConnClosed drops the brokers that were registered through conn.
	ConnClosed(conn any)
	// Scan drops brokers whose registration has expired.
	Scan(now time.Time)
}

// Options are the dependencies of a Server.
type Options struct {
	// Deps are passed to the request processors. New fills in the fields that are derived from the
	// other options or owned by the server: Relay, Rates, Retries, Sender and the callbacks.
	processor.Deps
	Engine     *engine.Engine
	Produce    *produce.Service
	Fetch      *fetch.Service
	Polls      *longpoll.Table
	Nameserver Nameserver // required if NamesrvAddr is set
	StoreHost  message.Host

	// Listen addresses as host:port. An empty one is not opened.
	BrokerAddr, FastAddr, NamesrvAddr string
	// OnError is called if the network engine fails after Start.
	OnError func(error)
}

// Server serves the Remoting ports. Its methods are safe for concurrent use once Start has
// returned.
type Server struct {
	config    *config.Live
	logger    *slog.Logger
	onError   func(error)
	storeHost message.Host

	engine  *engine.Engine
	gate    *engine.Gate
	produce *produce.Service
	fetch   *fetch.Service
	polls   *longpoll.Table
	clients *clients.Registry
	locks   *locks.Table
	namesrv Nameserver

	net        *netio.Server
	roles      []role // indexed by netio.Conn.Listener
	loops      []*loopState
	control    *controlPool
	cold       *coldReaders
	relay      *relay.Table
	processors map[wire.RequestCode]processor.Processor
	rates      *processor.Rates
	wake       func(*longpoll.Held) // postWake, bound once because a method value allocates

	retries                           processor.Retries
	panics, coldErrors, repliesFailed atomic.Uint64
}

// New returns a server that does not listen yet.
func New(o Options) (*Server, error) {
	s := &Server{
		config: o.Config, logger: o.Logger, onError: o.OnError, storeHost: o.StoreHost, engine: o.Engine, gate: o.Engine.Gate(),
		produce: o.Produce, fetch: o.Fetch, polls: o.Polls, clients: o.Clients, locks: o.Locks, namesrv: o.Nameserver,
	}
	var addrs []string
	for r, addr := range []string{roleBroker: o.BrokerAddr, roleFast: o.FastAddr, roleNamesrv: o.NamesrvAddr} {
		if addr != "" {
			addrs, s.roles = append(addrs, addr), append(s.roles, role(r))
		}
	}
	cfg := o.Config.Get()
	var err error
	s.net, err = netio.New(netio.Options{
		Addrs: addrs, Handler: handler{s}, Logger: s.logger,
		// By default half the CPUs are left for dispatch, syncs and the kernel.
		EventLoops: cmp.Or(cfg.EventLoops, max(1, sysio.CPUCount()/2)),
		Limits: netio.Limits{
			Connections: cfg.MaxConnections, IdleTimeout: time.Duration(cfg.ServerChannelMaxIdleTimeSeconds) * time.Second,
			OutboundSoftBytes: int(cfg.OutboundSoftBytes), OutboundHardBytes: int(cfg.OutboundHardBytes),
		},
	})
	if err != nil {
		return nil, err
	}
	for i := range s.net.Loops() {
		ls := &loopState{loop: s.net.Loop(i), batch: s.produce.NewBatch()}
		ls.loop.State = ls
		s.loops = append(s.loops, ls)
	}
	s.wake, s.relay, s.rates = s.postWake, relay.New(pusher{s}), processor.NewRates(s.rateCounters)
	d := o.Deps
	d.Relay, d.Rates, d.Retries, d.Sender = s.relay, s.rates, &s.retries, s.produce
	d.WakePulls, d.MemoryWindow, d.Now = s.fetch.WakeQueue, s.fetch.MemoryWindow, now
	d.Dispatched, d.IndexLag = s.engine.Dispatched, s.engine.IndexLag
	s.processors = processor.Processors(d)
	s.gate.Subscribe(s.postAcked)
	return s, nil
}

// Start opens the ports. If it fails, nothing is left running and Stop must not be called.
func (s *Server) Start(ctx context.Context) error {
	cfg := s.config.Get()
	s.control = startControlPool(s, cmp.Or(max(cfg.ControlWorkers, 0), controlWorkersAuto))
	s.cold = startColdReaders(s, cmp.Or(max(cfg.ColdReaders, 0), coldReadersAuto))
	if err := s.net.Start(ctx); err != nil {
		s.control.stop()
		s.cold.stop()
		return err
	}
	go func() {
		<-s.net.Done()
		if err := s.net.Err(); err != nil {
			s.onError(err)
		}
	}()
	return nil
}

// Stop waits up to drain for the requests in flight, closes all connections and stops the workers.
func (s *Server) Stop(drain time.Duration) {
	s.relay.Stop() // so that the drain does not wait for clients
	s.net.Shutdown(drain, func() bool { return s.net.Stats().InFlight == 0 && s.waitingForSync() == 0 })
	s.control.stop()
	s.relay.Stop() // calls that the workers started during the drain
	s.cold.stop()
}

// Addrs returns the bound addresses in the order broker, fast, name server, omitting unused ones.
func (s *Server) Addrs() []netip.AddrPort { return s.net.Addrs() }

// NamesrvAddr returns the bound address of the name server, or "" if there is none.
func (s *Server) NamesrvAddr() string {
	if i := slices.Index(s.roles, roleNamesrv); i >= 0 {
		return s.Addrs()[i].String()
	}
	return ""
}

// CloseConn closes a connection that was passed to Nameserver.Process.
func (s *Server) CloseConn(conn any, reason string) {
	if ref, ok := conn.(netio.ConnRef); ok {
		pusher{s}.Close(ref, reason)
	}
}

// pusher implements relay.Pusher with the loops' mailboxes.
type pusher struct{ *Server }

func (p pusher) Push(ref netio.ConnRef, frame []byte) bool {
	buf := netio.GetBuffer(len(frame))
	buf.B = append(buf.B, frame...)
	return p.net.Post(int(ref.Loop), netio.Mail{Kind: netio.MailResponse, Ref: ref, Buf: buf})
}

// closeRequest asks a loop to close a connection.
type closeRequest struct{ reason error }

func (p pusher) Close(ref netio.ConnRef, reason string) {
	p.net.Post(int(ref.Loop), netio.Mail{Kind: netio.MailRerun, Ref: ref, Held: &closeRequest{errors.New(reason)}})
}
