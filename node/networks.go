package node

import (
	"net"
	"net/netip"
	"slices"

	"peregrine/internal/allowlist"
	"peregrine/internal/config"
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
	networks := &allowlist.Networks{Listed: []*allowlist.List{listed, &n.haAllow}, Logger: n.logger}
	n.security.Networks = networks
	follow := func(c *config.Config) {
		networks.SetServesPublic(slices.ContainsFunc(c.StatedAddresses(), allowlist.MayBePublic))
	}
	follow(n.cfg)
	if n.options.Kind == Broker {
		n.live.Watch(follow)
	}
	return listed.FollowDNS(net.DefaultResolver.LookupNetIP, n.logger)
}

// followBroker lets public clients ask a standalone name server for routes, once a broker at addr
// may be meant for them. Such a name server advertises no address itself, and usually has no file.
func (n *Node) followBroker(addr string) {
	if allowlist.MayBePublic(addr) {
		n.security.Networks.SetServesPublic(true)
	}
}
