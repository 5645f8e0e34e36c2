package node

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"peregrine/broker/cluster"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	"peregrine/netio"
	"peregrine/perf"
)

// proxy is a gateway without a broker.
type proxy struct {
	*standalone
	ports     *gateway.Gateway
	isLeaving atomic.Bool
}

// runProxy serves until a signal or a fatal error.
func (n *Node) runProxy() (Failure, error) {
	if err := n.cfg.CheckProxyIdentity(); err != nil {
		return ConfigFailure, err
	}
	if err := n.loadSecurity(); err != nil {
		return ConfigFailure, err
	}
	s, failure, err := n.startStandalone()
	if err != nil {
		return failure, err
	}
	defer s.stop()

	defer n.followAddressServer()()
	nameServers := func() []string { return n.live.Get().NameServers() }
	g := gateway.New(gateway.Options{Config: n.cfg, Cluster: cluster.New(nameServers, n.security), TLS: n.tls, Security: n.security,
		Logger: n.logger, OnError: s.fail})
	endpoint := n.grpcEndpoint()
	endpoint.Optional = false
	if err := g.Prepare(gateway.Ports{GRPC: endpoint}); err != nil {
		return ConfigFailure, err
	}
	if err := g.Start(s.ctx); err != nil {
		return PortFailure, err
	}
	defer g.Stop(time.Duration(n.cfg.DrainMs) * time.Millisecond)

	metrics := perf.NewRegistry()
	perf.RegisterFields(metrics, func(add func(string, *gateway.Stats)) { add("", new(g.Stats())) })
	perf.RegisterFields(metrics, func(add func(string, *netio.Stats)) { add("", new(g.Net().Stats())) })
	running := &proxy{standalone: s, ports: g}
	return s.serve(standaloneServer{
		name:     "proxy",
		addr:     running.addrs(),
		bootLog:  "proxy.log",
		bootLine: proxyBootLine(),
		logAttrs: []any{"namesrvAddr", n.cfg.NamesrvAddr},
		metrics:  metrics,
		live:     running.stuck,
		ready:    running.ready,
		notReady: "not_forwarding",
		leave:    running.drain,
		failure:  NetworkFailure,
	})
}

func (p *proxy) addrs() string {
	var addrs []string
	if bound := p.ports.Bound(frontend.PortGRPC); bound.IsValid() {
		addrs = append(addrs, bound.String()+" (gRPC)")
	}
	if addr, _ := p.cfg.ProxyAddrs(); addr != "" {
		addrs = append(addrs, addr+" (Remoting and gRPC)")
	}
	return strings.Join(addrs, " and ")
}

func (p *proxy) stuck() error {
	if stalled := p.ports.Net().StuckFor(); stalled > frontend.StuckAfter {
		return fmt.Errorf("an event loop has been %w for %v", frontend.ErrStuck, stalled)
	}
	return nil
}

func (p *proxy) ready() error {
	if p.isLeaving.Load() {
		return errors.New("shutting down")
	}
	if len(p.ports.Directory().View(cluster.ViewAgeMax).Brokers) == 0 {
		return errors.New("no name server has listed a broker; check namesrvAddr")
	}
	return p.stuck()
}

// drain keeps forwarding until the clients have moved, the grace period ends or a second signal
// arrives.
func (p *proxy) drain() {
	p.isLeaving.Store(true)
	p.ports.SendClientsAway(true)
	grace := time.After(time.Duration(p.cfg.GraceMs) * time.Millisecond)
	for !p.ports.ClientsHaveMoved() {
		select {
		case <-time.After(100 * time.Millisecond):
		case <-grace:
			return
		case <-p.signals:
			return
		}
	}
}
