package config

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
)

// Address is the address advertised to clients.
type Address struct {
	Host  string // IP address, or a configured host name
	Port  int    // 0 = listenPort
	Local bool   // Host is an address of one of this machine's interfaces
	// IsStated means that a setting names Host.
	IsStated bool
	Reason   string // how it was chosen, for the log
	Warning  string // why remote clients may not reach it, or ""
}

// HostPort returns the address as host:port, for a broker that listens on listenPort.
func (a Address) HostPort(listenPort int) string {
	port := cmp.Or(a.Port, listenPort)
	return net.JoinHostPort(a.Host, strconv.Itoa(port))
}

// Interface describes a network interface.
type Interface struct {
	Name     string
	Up       bool
	Loopback bool
	Addrs    []netip.Addr
}

// Machine provides the host information that Resolve needs.
type Machine struct {
	Hostname   func() (string, error)
	Interfaces func() ([]Interface, error)
	// RouteAddr returns the source address for packets to target, without sending any.
	RouteAddr  func(target netip.AddrPort) (netip.Addr, error)
	LookupHost func(host string) ([]string, error)
}

// ThisMachine returns a Machine backed by the operating system.
func ThisMachine() Machine {
	return Machine{Hostname: os.Hostname, Interfaces: interfaces, RouteAddr: routeAddr, LookupHost: net.LookupHost}
}

func interfaces() ([]Interface, error) {
	list, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	var found []Interface
	for _, i := range list {
		one := Interface{Name: i.Name, Up: i.Flags&net.FlagUp != 0 && i.Flags&net.FlagRunning != 0, Loopback: i.Flags&net.FlagLoopback != 0}
		addrs, err := i.Addrs()
		if err != nil {
			continue // the interface went away
		}
		for _, a := range addrs {
			if prefix, err := netip.ParsePrefix(a.String()); err == nil {
				one.Addrs = append(one.Addrs, prefix.Addr().Unmap())
			}
		}
		found = append(found, one)
	}
	return found, nil
}

// routeAddr connects a UDP socket, which selects a source address without sending a packet.
func routeAddr(target netip.AddrPort) (netip.Addr, error) {
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(target))
	if err != nil {
		return netip.Addr{}, err
	}
	defer conn.Close()
	return conn.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap(), nil
}

// routeProbes are documentation addresses (RFC 5737, RFC 3849), which match only the default route.
var routeProbes = [...]netip.AddrPort{
	netip.AddrPortFrom(netip.AddrFrom4([4]byte{203, 0, 113, 1}), 9),
	netip.AddrPortFrom(netip.AddrFrom16([16]byte{0x20, 0x01, 0x0d, 0xb8, 15: 1}), 9),
}

// virtualPrefixes match interfaces that only local containers and virtual machines can reach.
var virtualPrefixes = [...]string{"docker", "br-", "veth", "virbr", "cni", "flannel", "cali", "lxc", "lxdbr", "podman", "kube-"}

func virtual(name string) bool {
	return slices.ContainsFunc(virtualPrefixes[:], func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}

// Resolve fills in the host-dependent values: brokerName, Advertised, brokerIP1 and brokerIP2.
func (c *Config) Resolve(m Machine) {
	if c.BrokerName == "" {
		c.BrokerName = hostName(m)
	}
	c.hostName, _ = m.Hostname()
	c.Advertised = c.chooseAddress(m)
	list, _ := m.Interfaces()
	ip, _ := netip.ParseAddr(c.Advertised.Host)
	c.Advertised.Local = ownerOf(ip, list) != nil
	if c.BrokerIP2 == "" && c.BrokerIP1 != "" && m.isElsewhere(c.BrokerIP1, list) {
		// brokerIP1 is a public address, at which the HA port is usually closed. Send the slaves to
		// the local address, which is the default of Apache's BrokerConfig.brokerIP2.
		c.BrokerIP2 = c.LocalAddress(m).Host
	}
	c.BrokerIP1 = c.Advertised.Host
	c.BrokerIP2 = cmp.Or(c.BrokerIP2, c.BrokerIP1)
}

// isElsewhere reports whether host, a name or an IP address, is known to be on none of the
// interfaces.
func (m Machine) isElsewhere(host string, list []Interface) bool {
	addrs, err := m.LookupHost(host)
	return err == nil && !slices.ContainsFunc(addrs, func(addr string) bool {
		ip, _ := netip.ParseAddr(addr)
		return !reachable(ip) || ownerOf(ip, list) != nil
	})
}

// hostName follows BrokerIdentity.localHostName, including its fallback.
func hostName(m Machine) string {
	name, err := m.Hostname()
	if err != nil || !validName(name) {
		return "DEFAULT_BROKER"
	}
	return name
}

func (c *Config) chooseAddress(m Machine) Address {
	list, _ := m.Interfaces()
	if host, port, _ := splitAdvertise(c.Advertise); host != "" {
		return withWarning(Address{Host: host, Port: port, IsStated: true, Reason: "set by peregrine.advertise"}, list)
	}
	if c.BrokerIP1 != "" {
		return withWarning(Address{Host: c.BrokerIP1, IsStated: true, Reason: "set by brokerIP1"}, list)
	}
	return c.LocalAddress(m)
}

// LocalAddress returns the address that is advertised if the configuration names none.
func (c *Config) LocalAddress(m Machine) Address {
	list, err := m.Interfaces()
	// A broker bound to one address is reachable only there.
	if bind, perr := netip.ParseAddr(c.BindAddress); perr == nil && !bind.IsUnspecified() {
		return withWarning(Address{Host: bind.String(), Reason: "bindAddress"}, list)
	}
	for _, target := range routeProbes {
		addr, rerr := m.RouteAddr(target)
		if rerr != nil || !reachable(addr) {
			continue
		}
		owner := ownerOf(addr, list)
		if owner == nil || (owner.Up && !owner.Loopback && !virtual(owner.Name)) {
			return Address{Host: addr.String(), Reason: "address of the default route" + onInterface(owner)}
		}
	}
	for _, want4 := range []bool{true, false} {
		for i := range list {
			if one := &list[i]; one.Up && !one.Loopback && !virtual(one.Name) {
				for _, addr := range one.Addrs {
					if addr.Is4() == want4 && reachable(addr) {
						return Address{Host: addr.String(), Reason: "no default route; first address" + onInterface(one)}
					}
				}
			}
		}
	}
	reason := "only loopback and bridge addresses found"
	if err != nil {
		reason = fmt.Sprintf("cannot list network interfaces (%v)", err)
	}
	return withWarning(Address{Host: "127.0.0.1", Reason: reason}, list)
}

func onInterface(i *Interface) string {
	if i == nil {
		return ""
	}
	return " on " + i.Name
}

// reachable reports whether other machines could connect to addr.
func reachable(addr netip.Addr) bool {
	return addr.IsValid() && !addr.IsLoopback() && !addr.IsUnspecified() && !addr.IsLinkLocalUnicast() && !addr.IsMulticast()
}

func ownerOf(addr netip.Addr, list []Interface) *Interface {
	for i := range list {
		if slices.Contains(list[i].Addrs, addr) {
			return &list[i]
		}
	}
	return nil
}

// withWarning sets a.Warning if remote clients cannot reach the address.
func withWarning(a Address, list []Interface) Address {
	addr, err := netip.ParseAddr(a.Host)
	owner := ownerOf(addr, list)
	switch {
	case IsLoopback(a.Host):
		a.Warning = "remote clients cannot reach a loopback address; set --advertise HOST to serve them"
	case err == nil && (addr.IsUnspecified() || addr.IsMulticast()):
		a.Warning = "no client can connect to this address; set --advertise HOST"
	case owner != nil && virtual(owner.Name):
		a.Warning = "remote clients cannot reach the bridge " + owner.Name + "; set --advertise HOST to serve them"
	}
	return a
}

// ResolveBindAddress replaces a host name in bindAddress by its IP address.
func (c *Config) ResolveBindAddress() error {
	ip, err := net.ResolveIPAddr("ip", c.BindAddress)
	if err != nil {
		return fmt.Errorf("bindAddress: %w; set it to an IP address of this machine", err)
	}
	c.BindAddress = ip.String()
	return nil
}
