package node

import (
	"net"
	"net/netip"
	"os"

	"golang.org/x/sys/unix"

	"peregrine/internal/config"
)

// bridgeNetworks returns the networks of a container's own virtual bridges. A compose file may give
// such a network any range, also a public range, and only its own containers are on it.
//
// An interface of another kind, such as macvlan, can be on the machine's uplink. So can the veth of
// a virtual server, which is why the process must run in an application's container.
func bridgeNetworks() (networks []netip.Prefix) {
	if !isInContainer() {
		return nil
	}
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil
	}
	defer unix.Close(socket)
	interfaces, _ := net.Interfaces() // after an error, no further network is trusted
	for _, i := range interfaces {
		info, err := unix.IoctlGetEthtoolDrvinfo(socket, i.Name)
		if err != nil || unix.ByteSliceToString(info.Driver[:]) != "veth" {
			continue
		}
		addrs, _ := i.Addrs()
		for _, addr := range addrs {
			if prefix, err := netip.ParsePrefix(addr.String()); err == nil {
				networks = append(networks, prefix.Masked())
			}
		}
	}
	return networks
}

// isInContainer reports whether the process has the network of a Docker or Podman container, or
// runs in peregrine's image.
func isInContainer() bool {
	if os.Getenv(config.LayoutEnv) == config.LayoutImage {
		return true
	}
	_, dockerErr := os.Stat("/.dockerenv")
	_, podmanErr := os.Stat("/run/.containerenv")
	own, _ := os.Readlink("/proc/self/ns/net")
	ofContainer, err := os.Readlink("/proc/1/ns/net")
	return (dockerErr == nil || podmanErr == nil) && (err != nil || own == ofContainer)
}
