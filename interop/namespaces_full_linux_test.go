//go:build full

package interop

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
)

// namespaces gives each node a network namespace and an address of its own, and partitions them
// with nftables. Unlike in network, packets are really lost, and TCP has to notice. It needs root.
//
// A fourth namespace holds the bridge. The test reaches the nodes through it, and is never cut off.
type namespaces struct {
	t      *testing.T
	name   string // the prefix of all names
	subnet string // its first three numbers and a dot
	nodes  []*replica

	machines int
}

// subnets is the number of /24 networks in 198.18.0.0/15.
const subnets = 1 << 9

var subnetsTried atomic.Int64

// freeSubnet hands out the numbers in turn, since tests run in parallel, and the kernel removes the
// links of a deleted namespace only some time later. Each process starts at another number, and
// passes over those of a run that is in progress or was killed.
func freeSubnet(t *testing.T) int {
	for range subnets {
		id := (os.Getpid() + int(subnetsTried.Add(1))) % subnets
		if !fileExists(fmt.Sprint("/run/netns/pg", id)) {
			return id
		}
	}
	t.Fatal(`all subnets are in use; remove the namespaces named pg... with "ip netns delete"`)
	return 0
}

func newNamespaces(t *testing.T) *namespaces {
	id := freeSubnet(t)
	// The range for benchmarks (RFC 2544) is not one that the machine uses.
	n := &namespaces{t: t, name: fmt.Sprint("pg", id), subnet: fmt.Sprintf("198.%d.%d.", 18+id>>8, id&255)}
	n.addNamespace(n.name)
	n.run("", "ip -n %s link add name br0 up type bridge", n.name)
	n.run("", "ip link add name %[1]s up type veth peer name test netns %[1]s", n.name)
	n.run("", "ip -n %s link set dev test master br0 up", n.name)
	n.run("", "ip addr add %s254/24 dev %s", n.subnet, n.name)
	return n
}

func (n *namespaces) run(stdin, format string, args ...any) {
	n.t.Helper()
	words := strings.Fields(fmt.Sprintf(format, args...))
	cmd := exec.Command(words[0], words[1:]...)
	cmd.Stdin = strings.NewReader(stdin)
	if out, err := cmd.CombinedOutput(); err != nil {
		n.t.Fatalf("%v: %v\n%s\nthis test needs root, iproute2 and nftables", words, err, out)
	}
}

func (n *namespaces) addNamespace(name string) {
	n.run("", "ip netns add %s", name)
	n.t.Cleanup(func() { n.run("", "ip netns delete %s", name) })
	n.run("", "ip -n %s link set dev lo up", name)
}

// add moves a node that has not been started into a new namespace.
func (n *namespaces) add(r *replica) {
	n.nodes = append(n.nodes, r)
	m := n.addMachine()
	r.namespace = m.namespace
	r.host = m.ip
}

// machine is a namespace on the bridge.
type machine struct {
	namespace, ip string
	port          string // of the bridge
}

func (n *namespaces) addMachine() machine {
	n.machines++
	m := machine{fmt.Sprint(n.name, "-", n.machines), fmt.Sprint(n.subnet, n.machines), fmt.Sprint("node", n.machines)}
	n.addNamespace(m.namespace)
	n.run("", "ip -n %s link add name eth0 up type veth peer name %s netns %s", m.namespace, m.port, n.name)
	n.run("", "ip -n %s link set dev %s master br0 up", n.name, m.port)
	n.run("", "ip -n %s addr add %s/24 dev eth0", m.namespace, m.ip)
	return m
}

// silence loses all packets from and to a machine, also those of the test.
func (n *namespaces) silence(m machine) {
	n.run("", "ip -n %s link set dev %s nomaster", n.name, m.port)
}

func (n *namespaces) attach(*replica) {}

// cut drops the packets of the links that down selects, where they arrive.
func (n *namespaces) cut(down func(link) bool) {
	for _, to := range n.nodes {
		rules := "flush ruleset\ntable ip cut { chain input { type filter hook input priority 0;\n"
		for _, from := range n.nodes {
			if from == to || down == nil {
				continue
			}
			verdict := map[bool]string{false: "accept", true: "drop"}
			ha := verdict[down(link{from: from, to: to, ha: true})]
			rules += fmt.Sprintf("ip saddr %s tcp sport %d %s\n", from.host, from.ports.broker+1, ha)
			rules += fmt.Sprintf("ip saddr %s tcp dport %d %s\n", from.host, to.ports.broker+1, ha)
			rules += fmt.Sprintf("ip saddr %s %s\n", from.host, verdict[down(link{from: from, to: to})])
		}
		n.run(rules+"}\n}\n", "ip netns exec %s nft -f -", to.namespace)
	}
}
