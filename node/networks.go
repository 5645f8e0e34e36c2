package node

import (
	"context"
	"net"
	"net/netip"
	"slices"

	"peregrine/internal/allowlist"
	"peregrine/internal/config"
	"peregrine/internal/loop"
)

// trustNetworks decides which peers the process serves without access control. Call it before any
// port is opened, and call stop at the end.
func (n *Node) trustNetworks() (stop func()) {
	if n.cfg.AdmitsOnlyKnownClients() {
		return func() {}
	}
	listed := &allowlist.List{}
	listed.Prefixes, listed.Hosts = n.cfg.TrustedPeers()
	// A command on this machine follows the routes to the advertised address. It then comes from
	// that address, even if a cloud provider translates the address and no interface has it.
	own := []netip.Addr{n.storeHost.Addr().Unmap()}
	interfaces, _ := config.ThisMachine().Interfaces()
	for _, i := range interfaces {
		own = append(own, i.Addrs...)
	}
	for _, addr := range own {
		listed.Prefixes = append(listed.Prefixes, netip.PrefixFrom(addr, addr.BitLen()))
	}
	listed.Prefixes = append(listed.Prefixes, bridgeNetworks()...)
	networks := &allowlist.Networks{Listed: []*allowlist.List{listed, &n.haAllow}, Logger: n.logger}
	n.security.Networks = networks
	n.advertised = &advertisedAddresses{networks: networks, loops: loop.NewGroup(context.Background())}
	n.advertised.follow(n.cfg)
	if n.options.Kind == Broker {
		n.live.Watch(n.advertised.follow)
	}
	stopDNS := listed.FollowDNS(net.DefaultResolver.LookupNetIP, n.logger)
	return func() {
		n.advertised.loops.Stop()
		stopDNS()
	}
}

// advertisedAddresses lets public clients produce and consume while an advertised address may be
// meant for them.
type advertisedAddresses struct {
	networks *allowlist.Networks
	loops    *loop.Group
}

func (a *advertisedAddresses) mayBePublic(addr string) bool {
	return allowlist.MayBePublic(a.loops.Context(), net.DefaultResolver.LookupNetIP, addr)
}

func (a *advertisedAddresses) follow(c *config.Config) {
	a.networks.SetServesPublic(slices.ContainsFunc(c.StatedAddresses(), a.mayBePublic))
}

// followBroker lets public clients ask a standalone name server for routes, once a broker at addr
// may be meant for them. Such a name server advertises no address itself, and usually has no file.
// The registration does not wait for DNS.
func (n *Node) followBroker(addr string) {
	a := n.advertised
	if a == nil || a.networks.ServesPublic() {
		return
	}
	a.loops.Go(func(context.Context) {
		if a.mayBePublic(addr) {
			a.networks.SetServesPublic(true)
		}
	})
}
