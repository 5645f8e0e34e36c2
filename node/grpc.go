package node

import (
	"errors"
	"fmt"
	"slices"

	"peregrine/broker/front/gateway"
	"peregrine/netio"
)

// probePorts fails if a port is in use. The default gRPC port is optional.
func (n *Node) probePorts() error {
	addrs := n.listenAddrs()
	if err := netio.ProbeAddrs(addrs); err != nil {
		return err
	}
	e := n.grpcEndpoint()
	if e.Listen == "" {
		return nil
	}
	if err := netio.ProbeAddrs(append(addrs, e.Listen)); err != nil && (!e.Optional || !errors.Is(err, netio.ErrPortInUse)) {
		return fmt.Errorf("peregrine.grpcListen: %w", err)
	}
	return nil
}

// grpcEndpoint returns the gRPC port. Its Listen is empty if that is off.
func (n *Node) grpcEndpoint() gateway.Endpoint {
	addr, _ := n.cfg.GRPCAddr()
	return gateway.Endpoint{Listen: addr, Optional: !n.explicit("peregrine.grpcListen"), Advertise: n.cfg.GRPCAdvertise,
		Host: n.cfg.Advertised.Host}
}

// announceGRPC logs what has become of the ports for gRPC, once the broker has started.
func (n *Node) announceGRPC() {
	if addr, advertised := n.cfg.ProxyAddrs(); addr != "" {
		n.logger.Info("serving the proxy's port", "addr", addr, "advertised", advertised)
	}
	if bound, advertised := n.broker.GRPCAddr(); bound.IsValid() {
		n.logger.Info("serving gRPC", "addr", bound, "advertised", advertised)
	} else if _, on := n.cfg.GRPCAddr(); on {
		n.logger.Warn("default gRPC port is in use; gRPC clients cannot connect", "port", n.cfg.GRPCListen,
			"hint", "set peregrine.grpcListen to another port, or to off")
	}
}

// nameServers returns the addresses of the name servers that know this broker's cluster.
func (n *Node) nameServers() []string {
	addrs := slices.DeleteFunc(n.live.Get().NameServers(), n.cfg.IsEmbeddedNamesrv)
	if embedded := n.gateway.NamesrvAddr(); embedded != "" {
		addrs = append(addrs, embedded)
	}
	return addrs
}
