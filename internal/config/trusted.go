package config

import (
	"net/netip"
	"slices"
	"strings"
)

// This file says which peers a process trusts without access control.

// AdmitsOnlyKnownClients reports whether a client needs a password or a certificate of a listed
// authority. Its address then does not matter.
func (c *Config) AdmitsOnlyKnownClients() bool {
	needsCertificate := c.TLSServerMode == TLSEnforcing && c.TLSServerNeedClientAuth == "require" && c.TLSServerAuthClient
	return c.Authenticates() || needsCertificate
}

// TrustedPeers returns peregrine.trustedNetworks, with the machines that other keys name as nodes
// of the cluster. It leaves out the hosts of peregrine.haAllow, which are resolved for the HA port.
func (c *Config) TrustedPeers() (prefixes []netip.Prefix, hosts []string) {
	prefixes, hosts, _, _ = c.ApachePeerList() // all these lists were checked when c was loaded
	morePrefixes, moreHosts, _ := parseHosts(strings.Join([]string{c.TrustedNetworks, c.Hosts, c.ForwardAllow, c.ControllerAllow}, ","))
	_, replicas, _ := c.HAAllowList()
	hosts = slices.DeleteFunc(append(hosts, moreHosts...), func(host string) bool { return slices.Contains(replicas, host) })
	return append(prefixes, morePrefixes...), hosts
}

// StatedAddresses returns the addresses for clients that the operator has named. An address that
// was only found on an interface is not among them. The configuration must be resolved.
func (c *Config) StatedAddresses() []string {
	stated := []string{c.GRPCAdvertise, c.RemotingAccessAddr}
	if c.Advertised.IsStated {
		stated = append(stated, c.Advertised.Host)
	}
	return stated
}
