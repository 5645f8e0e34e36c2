//go:build integration

package interop

import (
	"fmt"
	"math/rand/v2"
	"net"
	"os/exec"
	"strings"
	"testing"
)

// Namespaces gives each node a network namespace and an address of its own, and partitions them
// with nftables. Unlike in network, packets are really lost, and TCP has to notice. It needs root.
//
// A fourth namespace holds the bridge. The test reaches the nodes through it, and is never cut off.
type Namespaces struct {
	t      *testing.T
	name   string // the prefix of all names
	Subnet string // its first three numbers and a dot
	nodes  []*Replica

	machines int
}

// subnets is the number of /24 networks in 198.18.0.0/15.
const subnets = 1 << 9

// freeSubnet reserves the number of a subnet until the test ends. The reservation is an abstract
// Unix socket, which other suites see too, and which the kernel removes if this process is killed.
func freeSubnet(t *testing.T) int {
	for _, id := range rand.Perm(subnets) {
		// The kernel removes the links of a deleted namespace only some time later.
		if _, err := net.InterfaceByName(fmt.Sprint("pg", id)); err == nil {
			continue
		}
		if reservation, err := net.Listen("unix", fmt.Sprint("@peregrine-interop-subnet-", id)); err == nil {
			t.Cleanup(func() { reservation.Close() })
			return id
		}
	}
	t.Fatalf("all %d subnets are in use by other tests", subnets)
	return 0
}

// NewNamespaces creates a network that has no machines yet. It is removed when the test ends.
func NewNamespaces(t *testing.T) *Namespaces {
	RequireRoot(t)
	id := freeSubnet(t)
	// The range for benchmarks (RFC 2544) is not one that the machine uses.
	n := &Namespaces{t: t, name: fmt.Sprint("pg", id), Subnet: fmt.Sprintf("198.%d.%d.", 18+id>>8, id&255)}
	n.addNamespace(n.name)
	n.run("", "ip -n %s link add name br0 up type bridge", n.name)
	n.run("", "ip link add name %[1]s up type veth peer name test netns %[1]s", n.name)
	n.run("", "ip -n %s link set dev test master br0 up", n.name)
	n.run("", "ip addr add %s254/24 dev %s", n.Subnet, n.name)
	return n
}

func (n *Namespaces) run(stdin, format string, args ...any) {
	n.t.Helper()
	words := strings.Fields(fmt.Sprintf(format, args...))
	cmd := exec.Command(words[0], words[1:]...)
	cmd.Stdin = strings.NewReader(stdin)
	if out, err := cmd.CombinedOutput(); err != nil {
		n.t.Fatalf("%v: %v\n%s\nthis test needs root, iproute2 and nftables", words, err, out)
	}
}

func (n *Namespaces) addNamespace(name string) {
	n.run("", "ip netns add %s", name)
	n.t.Cleanup(func() { n.run("", "ip netns delete %s", name) })
	n.run("", "ip -n %s link set dev lo up", name)
}

// Add moves a node that has not been started into a new namespace.
func (n *Namespaces) Add(r *Replica) {
	n.nodes = append(n.nodes, r)
	r.machine = n.AddMachine()
	r.Host = r.machine.IP
	r.Launcher = []string{"ip", "netns", "exec", r.machine.Namespace}
}

// AddMachine creates a namespace with the next address of the subnet.
func (n *Namespaces) AddMachine() Machine {
	n.machines++
	m := Machine{fmt.Sprint(n.name, "-", n.machines), fmt.Sprint(n.Subnet, n.machines), fmt.Sprint("node", n.machines)}
	n.addNamespace(m.Namespace)
	n.run("", "ip -n %s link add name eth0 up type veth peer name %s netns %s", m.Namespace, m.port, n.name)
	n.run("", "ip -n %s link set dev %s master br0 up", n.name, m.port)
	n.run("", "ip -n %s addr add %s/24 dev eth0", m.Namespace, m.IP)
	return m
}

// MachineOf returns the machine that Add has given to a node.
func (n *Namespaces) MachineOf(r *Replica) Machine { return r.machine }

// Readdress gives a stopped node another address of the subnet, which may have been another node's.
func (n *Namespaces) Readdress(r *Replica, ip string) {
	n.run("", "ip -n %s addr del %s/24 dev eth0", r.machine.Namespace, r.Host)
	n.run("", "ip -n %s addr add %s/24 dev eth0", r.machine.Namespace, ip)
	r.Host = ip
	r.machine.IP = ip
	// A real machine announces its new address. Without that, its neighbours would go on sending to
	// the former owner of the address until their ARP entries expire.
	n.run("", "ip neigh flush dev %s", n.name)
	for i := range n.machines {
		n.run("", "ip -n %s-%d neigh flush dev eth0", n.name, i+1)
	}
}

// Silence loses all packets from and to a machine, also those of the test.
func (n *Namespaces) Silence(m Machine) {
	n.run("", "ip -n %s link set dev %s nomaster", n.name, m.port)
}

// Reconnect ends the silence of a machine.
func (n *Namespaces) Reconnect(m Machine) {
	n.run("", "ip -n %s link set dev %s master br0", n.name, m.port)
}

// Attach does nothing, because a restarted node is still in its namespace. The failover tests call
// it for each kind of network.
func (n *Namespaces) Attach(*Replica) {}

// Cut drops the packets of the links that down selects, where they arrive.
func (n *Namespaces) Cut(down func(Link) bool) {
	for _, to := range n.nodes {
		rules := "flush ruleset\ntable ip cut { chain input { type filter hook input priority 0;\n"
		for _, from := range n.nodes {
			if from == to || down == nil {
				continue
			}
			verdict := map[bool]string{false: "accept", true: "drop"}
			ha := verdict[down(Link{From: from, To: to, HA: true})]
			rules += fmt.Sprintf("ip saddr %s tcp sport %d %s\n", from.Host, from.Ports.Broker+1, ha)
			rules += fmt.Sprintf("ip saddr %s tcp dport %d %s\n", from.Host, to.Ports.Broker+1, ha)
			rules += fmt.Sprintf("ip saddr %s %s\n", from.Host, verdict[down(Link{From: from, To: to})])
		}
		n.run(rules+"}\n}\n", "ip netns exec %s nft -f -", to.machine.Namespace)
	}
}

// Link is one direction of a connection between two nodes.
type Link struct {
	From, To *Replica
	HA       bool
}
