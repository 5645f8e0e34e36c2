package doctor

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"peregrine/netio"
)

const dialTimeout = 2 * time.Second

func dial(addr string) error {
	conn, err := net.DialTimeout("tcp", addr, dialTimeout)
	if err == nil {
		conn.Close()
	}
	return err
}

// port is an address at which the broker would listen, and the key that sets it.
type port struct {
	key, addr string
	required  bool // without an optional port, the broker still starts
}

// ports returns the broker's main port, and then its other ports that are not off.
func (d *doctor) ports() []port {
	c := d.cfg
	ports := []port{{"listenPort", c.BrokerAddr(), true}}
	add := func(key string, listen func() (string, bool), required bool) {
		if addr, on := listen(); on {
			ports = append(ports, port{key, addr, required || d.isSet(key)})
		}
	}
	add("listenPort", c.FastAddr, true)
	if d.isSet("peregrine.namesrvListen") || !c.NamesNameServers() {
		add("peregrine.namesrvListen", c.NamesrvAddrToListen, true)
	}
	add("peregrine.grpcListen", c.GRPCAddr, false)
	add("peregrine.http", c.HTTPAddr, false)
	add("metricsPromExporterPort", c.ExporterAddr, true)
	add("controllerDLegerPeers", c.ControllerAddrToListen, true)
	return ports
}

// checkOwnPorts warns of the ports that Apache's broker does not open. While their keys are unset,
// each port goes to the process that starts first after a reboot.
func (d *doctor) checkOwnPorts() {
	c := d.cfg
	if !c.NamesNameServers() || c.Hosts != "" || c.Dev {
		return // the configuration was written for peregrine
	}
	keys := []string{"peregrine.grpcListen", "peregrine.http"}
	if slices.ContainsFunc(c.NameServers(), c.IsEmbeddedNamesrv) {
		keys = append(keys, "peregrine.namesrvListen")
	}
	if keys = slices.DeleteFunc(keys, d.isSet); len(keys) > 0 {
		d.add("ports", warn, "the defaults of "+strings.Join(keys, ", ")+" open ports that Apache's broker leaves free; "+
			"after a reboot, a name server, proxy or other program here may find its port taken", "set each key to off or to a port")
	}
}

// checkPorts binds each port without listening. It reports whether the store's broker is running on
// the main one.
func (d *doctor) checkPorts() (serving bool) {
	const check = "ports"
	var free, taken []string
	for i, p := range d.ports() {
		switch err := netio.ProbeAddrs(append(slices.Clip(free), p.addr)); {
		case err == nil:
			free = append(free, p.addr)
		case d.running && errors.Is(err, netio.ErrPortInUse):
			taken, serving = append(taken, p.addr), serving || i == 0
		case p.required:
			d.add(check, fail, err.Error(), "free the port, or change "+p.key+" or --bind")
		default:
			d.add(check, warn, err.Error(), "free the port or change "+p.key+"; until then the broker runs without it")
		}
	}
	if taken != nil {
		d.add(check, ok, "in use, as expected while a broker runs: "+strings.Join(taken, ", "), "")
	}
	if free != nil {
		d.add(check, ok, "free: "+strings.Join(free, ", "), "")
	}
	return serving
}

// checkAddress checks the address in routes. It can connect to it only while a broker is serving.
func (d *doctor) checkAddress(serving bool) {
	const check, fix = "advertised address", "set --advertise HOST[:PORT] to the address at which clients reach this machine"
	a := d.cfg.Advertised
	addr := a.HostPort(d.cfg.ListenPort)
	told := "clients are told " + addr + " (" + a.Reason + ")"
	ctx, cancel := context.WithTimeout(context.Background(), dialTimeout)
	defer cancel()
	ips, err := net.DefaultResolver.LookupNetIP(ctx, "ip", a.Host)
	if err != nil {
		d.add(check, warn, told+", which does not resolve here", "make sure that it resolves for clients, or "+fix)
		return
	}
	if serving {
		if err := dial(addr); err != nil {
			// Many routers and container networks do not forward a machine's own connections.
			d.add(check, warn, told+", but a connection from here fails: "+err.Error(), "check firewall and port mapping, or "+fix)
			return
		}
		told += "; a connection from here succeeds"
	}
	local := slices.ContainsFunc(ips, isLocal)
	bind, _ := netip.ParseAddr(d.cfg.BindAddress)
	bound := !bind.IsValid() || bind.IsUnspecified() || slices.ContainsFunc(ips, func(ip netip.Addr) bool { return ip.Unmap() == bind })
	isUnreachable := local && !bound && a.Port == 0
	switch {
	case !serving && isUnreachable:
		d.add(check, fail, told+", but the broker listens only on "+bind.String(), "change --bind, or "+fix)
	case a.Warning != "" && !d.cfg.Dev:
		problem, remedy, _ := strings.Cut(a.Warning, "; ")
		d.add(check, warn, told+"; "+problem, remedy)
	case !serving && !local:
		d.add(check, warn, told+", which is not an address of this machine",
			"behind NAT or in a container that is expected: run this check again while the broker runs. Otherwise "+fix)
	default:
		d.add(check, ok, told, "")
	}
}

// isLocal reports whether a socket can be bound to ip.
func isLocal(ip netip.Addr) bool {
	return netio.ProbeAddrs([]string{netip.AddrPortFrom(ip.Unmap(), 0).String()}) == nil
}

func (d *doctor) checkNameServers() {
	const check = "name server"
	for _, addr := range d.cfg.NameServers() {
		switch err := dial(addr); {
		case err == nil && d.cfg.IsEmbeddedNamesrv(addr):
			d.add(check, ok, addr+" accepts connections", "")
		case err == nil:
			if err := d.askNameServer(addr); err != nil {
				d.add(check, warn, err.Error(), "check that it is a name server, and that tls.enable and tls.client.* match its "+
					"settings; with a cluster secret or node certificates, list Apache RocketMQ's name servers in peregrine.apachePeers")
			} else {
				d.add(check, ok, addr+" accepts connections", "")
			}
		case d.cfg.IsEmbeddedNamesrv(addr):
			d.add(check, ok, addr+" is not running; the embedded name server takes its place", "")
		default:
			d.add(check, warn, err.Error(), "start it or correct namesrvAddr; the broker registers as soon as it can")
		}
	}
}
