package gateway

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/cluster"
	"peregrine/broker/front/frontend"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/stalls"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
	"peregrine/netio"
	"peregrine/netio/h2"
	"peregrine/wire/client"
)

// Options are the dependencies of a Gateway. They must outlive any broker.
type Options struct {
	Config *config.Config
	// BrokerName and Addr, its advertised host:port, are empty in a process without a broker.
	BrokerName, Addr string
	// Cluster finds the other brokers. Stop closes it.
	Cluster *cluster.Client
	// NamesrvConnClosed, if set, is called when a connection to the name server's port closes, if
	// the broker of this process was replaced while it was open. It may block.
	NamesrvConnClosed func(conn any)
	TLS               *tlsconfig.Server // of the ports; nil disables TLS
	Security          client.Security   // of links; its Network is also that of the ports
	Ledgers           *budget.Ledgers   // optional
	Logger            *slog.Logger
	// OnError is called if the network engine fails after Start.
	OnError func(error)
}

// Ports are listen addresses as numeric host:port. An empty one is not opened, and port 0 picks a
// free one. The proxy's Remoting port comes from the configuration.
type Ports struct {
	Broker, Fast, Namesrv string
	GRPC                  Endpoint
}

// Endpoint says where gRPC is served.
type Endpoint struct {
	Listen string
	// Optional lets the process start without gRPC if the port is in use.
	Optional bool
	// Advertise is the host:port under which routes list this broker, unless a route repeats the
	// address that the client has used. The default is Host with the port that was bound.
	Advertise, Host string
}

// listener is what one listen address serves.
type listener struct {
	port    frontend.Port
	isProxy bool // the proxy's Remoting port, which also takes gRPC
}

// Gateway serves the ports of a process. Call Prepare, Attach if there is a broker, and Start. Its
// other methods are safe for concurrent use.
type Gateway struct {
	o         Options
	directory *cluster.Directory
	tasks     *loop.Group // dials, probes and requests to name servers
	masters   masterTable
	topology  topology

	// Set by Prepare.
	net        *netio.Server
	listeners  []listener
	endpoint   Endpoint
	advertised atomic.Pointer[addresses]
	forwarders []netip.Prefix

	held      *budget.Pool // requests that wait for a master or a route
	kept      *budget.Pool // heartbeats
	forwarded *budget.Pool // the calls that other nodes have forwarded, and link.pending

	mu    sync.Mutex // serializes the changes of state; guards loops until Start
	loops []*eventLoop
	state atomic.Pointer[state]

	sentAway atomic.Bool // a client has been told to connect again, and may come back
	counters counters
}

// New returns a gateway without ports.
func New(o Options) *Gateway {
	if o.Ledgers == nil {
		o.Ledgers = frontend.Limits{}.NewLedgers(o.Config)
	}
	g := &Gateway{o: o, tasks: loop.NewGroup(context.Background()), directory: cluster.NewDirectory(o.Cluster, o.BrokerName, o.Logger)}
	g.masters = masterTable{gateway: g, byName: map[string]*master{}}
	g.topology = topology{gateway: g, wanted: loop.NewSignal(), routes: map[string]*route{}}
	g.topology.fetches.Limit = fetchesMax
	g.held = o.Ledgers.Open(budget.AwaitingMaster)
	g.kept = o.Ledgers.Open(budget.KeptHeartbeats)
	g.forwarded = o.Ledgers.Open(budget.ForwardedCalls)
	g.state.Store(&state{})
	g.topology.forget()
	return g
}

// Ledgers returns the memory ledgers of the process. Like the ports, they outlast a broker.
func (g *Gateway) Ledgers() *budget.Ledgers { return g.o.Ledgers }

// Directory returns the other brokers of the cluster.
func (g *Gateway) Directory() *cluster.Directory { return g.directory }

// Net returns the event loops, for frontend.New. It is nil until Prepare.
func (g *Gateway) Net() *netio.Server { return g.net }

// Prepare builds the event loops for the ports. It starts nothing.
func (g *Gateway) Prepare(p Ports) error {
	o, err := g.netOptions()
	if err != nil {
		return err
	}
	listen := func(addr string, l listener, protocol string) {
		if addr != "" {
			g.listeners = append(g.listeners, l)
			o.Addrs = append(o.Addrs, addr)
			o.Protocols = append(o.Protocols, protocol)
			o.AlsoFramed = append(o.AlsoFramed, protocol != "" && l.port == frontend.PortBroker)
			o.Optional = append(o.Optional, l.port == frontend.PortGRPC && p.GRPC.Optional)
		}
	}
	proxy, advertised := g.o.Config.ProxyAddrs()
	// Open the name server's port first. Scripts wait for the broker's port and then ask the name
	// server, which must be listening by then.
	listen(p.Namesrv, listener{port: frontend.PortNamesrv}, "")
	listen(p.Broker, listener{port: frontend.PortBroker}, g.brokerProtocol(p))
	listen(p.Fast, listener{port: frontend.PortFast}, "")
	listen(proxy, listener{port: frontend.PortBroker, isProxy: true}, h2.Protocol)
	listen(p.GRPC.Listen, listener{port: frontend.PortGRPC}, h2.Protocol)
	g.advertised.Store(&addresses{broker: g.o.Addr, proxy: advertised, grpcHost: p.GRPC.Host})
	g.endpoint = p.GRPC
	g.forwarders, err = g.o.Config.ForwardAllowPrefixes()
	if err != nil {
		return err
	}
	g.net, err = netio.New(o)
	if err != nil {
		return err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	for i := range o.EventLoops {
		g.loops = append(g.loops, newEventLoop(g, g.net.Loop(i)))
	}
	return nil
}

// brokerProtocol returns the protocol that the broker's Remoting port also serves: HTTP/2 for gRPC,
// or "". In controller mode, gRPC routes name that port so that clients can follow a failover; see
// failover.go in package grpc. But if the operator has bound gRPC to another address than Remoting,
// gRPC must not become reachable on the Remoting address.
func (g *Gateway) brokerProtocol(p Ports) string {
	brokerHost, _, _ := net.SplitHostPort(p.Broker)
	grpcHost, _, err := net.SplitHostPort(p.GRPC.Listen)
	if err != nil || grpcHost != brokerHost || !g.o.Config.EnableControllerMode {
		return ""
	}
	return h2.Protocol
}

// DefaultEventLoops returns the number of event loops of a broker whose settings name no number.
// It leaves half the CPUs for dispatch, syncs and the kernel.
func DefaultEventLoops() int { return max(1, sysio.CPUCount()/2) }

func (g *Gateway) netOptions() (netio.Options, error) {
	cfg := g.o.Config
	proxies, err := cfg.TrustedProxyPrefixes()
	return netio.Options{
		Handler: handler{g}, Logger: g.o.Logger, TLS: g.o.TLS, TrustedProxies: proxies, Proxied: g.proxied, Network: g.o.Security.Network,
		Accounts: cfg.Authenticates(), Ledgers: g.o.Ledgers, Dropped: frontend.Discard,
		Stalls:     stalls.NewRecorder(time.Duration(cfg.StallThresholdMs)*time.Millisecond, g.o.Logger),
		EventLoops: cmp.Or(cfg.EventLoops, DefaultEventLoops()),
		Limits: netio.Limits{
			Connections: cfg.MaxConnections, IdleTimeout: time.Duration(cfg.ServerChannelMaxIdleTimeSeconds) * time.Second,
			OutboundSoftBytes: int(cfg.OutboundSoftBytes), OutboundHardBytes: int(cfg.OutboundHardBytes),
		},
	}, err
}

var errUntrustedProxy = errors.New("PROXY header from a peer that is not in peregrine.trustedProxies")

// proxied runs when a PROXY protocol header has named the client's address. With access control, it
// closes the connection unless the header came from a peer in peregrine.trustedProxies.
func (g *Gateway) proxied(nc *netio.Conn) {
	nc.State.(*conn).judgeAddress()
	if !g.o.Config.Authenticates() || nc.Remote == nc.Source {
		return
	}
	if b := g.state.Load().broker; b != nil {
		_ = b.Access.RejectProxy(nc.Source, nc.Remote)
	}
	nc.CloseAfterIteration(errUntrustedProxy)
}

// Start opens the ports. If it fails, nothing is left running.
func (g *Gateway) Start(ctx context.Context) error {
	if err := g.net.Start(ctx); err != nil {
		return err
	}
	g.tasks.Go(g.topology.run)
	go func() {
		<-g.net.Done()
		if err := g.net.Err(); err != nil {
			g.o.OnError(err)
		}
	}()
	return nil
}

// Stop waits up to drain for the requests in flight, and closes the ports and all connections. It
// abandons a loop that does not stop within netio.StopGrace, and then returns an error that wraps
// frontend.ErrStuck. A second call does nothing.
func (g *Gateway) Stop(drain time.Duration) error {
	if g.state.Load().closing || g.net == nil {
		return nil
	}
	deadline := time.Now().Add(drain)
	closeBy := time.Now().Add(min(drain/2, closeDelayMax))
	// First send GOAWAY to the gRPC clients, and keep forwarding for a moment. A client that has
	// this node as its endpoint uses it to the end, whatever its routes say. The calls that it has
	// sent before it gets the GOAWAY must still reach the master.
	g.change(func(st *state) { st.closing = true })
	if g.counters.grpcConns.Load() > 0 {
		g.await(context.Background(), time.Until(closeBy)/2, func() bool { return !g.expectsCalls() })
	}
	st := g.change(func(st *state) { st.stopping = true })
	g.await(context.Background(), time.Until(closeBy), func() bool {
		return g.counters.grpcConns.Load()+g.counters.unended.Load() == 0
	})
	g.o.Cluster.Close()
	g.tasks.Stop()
	isDrained := func() bool { return g.counters.links.Load() == 0 && st.broker.isIdle() && !st.broker.delaysResponses() }
	if !g.net.Shutdown(time.Until(deadline), isDrained) {
		return fmt.Errorf("an event loop is %w", frontend.ErrStuck)
	}
	return nil
}

// expectsCalls reports whether a gRPC call may be on its way from a client, or waits for a link.
func (g *Gateway) expectsCalls() bool {
	var found atomic.Bool
	g.onLoops(func(l *eventLoop) {
		for c := range l.conns {
			if c.transport != nil && (c.transport.ExpectsCalls() || c.held.Used() > 0) {
				found.Store(true)
			}
		}
	})
	return found.Load()
}

// Bound returns the address to which a port is bound. It may be called once the ports are open,
// which includes serving the first request. The address is invalid if the port is off.
func (g *Gateway) Bound(port frontend.Port) netip.AddrPort {
	i := slices.Index(g.listeners, listener{port: port})
	if i < 0 {
		return netip.AddrPort{}
	}
	return g.net.Addrs()[i]
}

// NamesrvAddr returns the bound address of the name server, or "" if there is none.
func (g *Gateway) NamesrvAddr() string {
	if bound := g.Bound(frontend.PortNamesrv); bound.IsValid() {
		return bound.String()
	}
	return ""
}

// addresses are what routes say about this process.
type addresses struct{ broker, proxy, grpcHost string }

// Advertise follows a change of brokerIP1 or listenPort. The ports stay as they are. Call it after
// Prepare.
func (g *Gateway) Advertise(c *config.Config) {
	_, proxy := c.ProxyAddrs()
	g.advertised.Store(&addresses{broker: c.Advertised.HostPort(c.ListenPort), proxy: proxy, grpcHost: c.Advertised.Host})
	g.topology.mu.Lock()
	defer g.topology.mu.Unlock()
	// The cached routes contain the old address of the proxy's port.
	clear(g.topology.routes)
}

// Addr returns the advertised host:port of the broker. Call it after Prepare.
func (g *Gateway) Addr() string { return g.advertised.Load().broker }

// GRPCAddr returns the advertised host:port of gRPC, or "" if that port is off.
func (g *Gateway) GRPCAddr() string {
	bound := g.Bound(frontend.PortGRPC)
	if !bound.IsValid() {
		return ""
	}
	return cmp.Or(g.endpoint.Advertise, net.JoinHostPort(g.advertised.Load().grpcHost, strconv.Itoa(int(bound.Port()))))
}

type counters struct {
	grpcConns  atomic.Int64
	proxyConns atomic.Int64 // of Remoting clients on the proxy's port
	links      atomic.Int64
	inbound    atomic.Int64
	unended    atomic.Int64 // inbound links before their frameEnd

	held, unserved, broken, undecodable atomic.Uint64
}

// Stats holds gauges, and totals since the start of the process.
type Stats struct {
	GRPCConnections int    `metric:"grpc_connections" help:"open gRPC connections, which peregrine_connections includes"`
	Undecodable     uint64 `metric:"undecodable_total" help:"malformed frames; each closes its connection"`

	Forwarded uint64 `metric:"forward_requests_total" help:"requests passed to a master on another node"`
	Held      uint64 `metric:"forward_held_total" help:"requests that waited for a master, a link or a route"`
	HeldBytes int64  `metric:"forward_held_bytes" help:"memory of the requests that wait now"`
	Unserved  uint64 `metric:"forward_unreachable_total" help:"requests for which no master was in reach, or no memory to wait for one"`
	Broken    uint64 `metric:"forward_broken_total" help:"forwarded requests whose link ended before their response"`
	Links     int64  `metric:"forward_links_out" help:"connections to masters, each for one client of this node"`
	Inbound   int64  `metric:"forward_links_in" help:"connections from other nodes, each for one of their clients"`
}

// Stats returns the counters. They are not read atomically as a set.
func (g *Gateway) Stats() Stats {
	n := &g.counters
	st := Stats{
		GRPCConnections: int(n.grpcConns.Load()), Undecodable: n.undecodable.Load(), Held: n.held.Load(), HeldBytes: g.held.Used(),
		Unserved: n.unserved.Load(), Broken: n.broken.Load(), Links: n.links.Load(), Inbound: n.inbound.Load(),
	}
	for _, l := range g.loops {
		st.Forwarded += l.forwarded.Load()
	}
	return st
}

// Report adds what each tenant holds to u. Call it after Prepare.
func (g *Gateway) Report(u account.Usage) {
	g.net.Report(u)
	g.o.Ledgers.Report(u)
}
