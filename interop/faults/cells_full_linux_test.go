//go:build full

package faults

import (
	"fmt"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/budget"
	"peregrine/interop"
)

var layouts = map[string]layout{
	"one-broker":     {masterA},
	"fixed-roles":    {masterA, slaveA},
	"three-nodes":    {electedA, electedA, electedA},
	"locked-down":    {lockedDownA, lockedDownA, lockedDownA},
	"one-address":    {balancedA, balancedA, balancedA},
	"two-masters":    {masterA, masterB},
	"three-plus-one": {electedA, electedA, electedA, masterB},
	"proxy-port": {masterA, interop.Merged(slaveA, interop.Conf{"remotingListenPort": "8080", "remotingAccessAddr": "mq1",
		"accessMessageInMemoryMaxRatio": "1"})},
}

// cell is one layout with one fault.
type cell struct {
	layout string
	fault  fault
	// keepsServing means that all broker names serve in spite of the fault, perhaps after an
	// election. The fault is then repaired only when the clients have recovered, or have had their
	// time.
	keepsServing bool
	// clients is nil for the usualClients.
	clients []client
	// hasEveryType gives each gRPC application a producer for each of the typedTopics, and a simple
	// consumer.
	hasEveryType bool
	// retrying lists the clients whose producers must repeat a rejected send at the other broker
	// name.
	retrying []string
	// commands maps commands of peregrine to a text that they must print during the fault.
	commands map[string]string
}

func (c cell) String() string { return c.layout + "/" + c.fault.name }

var (
	working    = map[string]string{"topic list": "unordered", "cluster diff": "no differences"}
	masterless = map[string]string{"topic create new": "no master", "controller status": "no master"}
)

var cells = []cell{
	{layout: "three-nodes", fault: restart, clients: someAdvisedClients},
	{layout: "three-nodes", fault: kill, clients: someAdvisedClients, keepsServing: true},
	{layout: "three-nodes", fault: silence, clients: someAdvisedClients, keepsServing: true},
	{layout: "three-nodes", fault: slaveKill, clients: someAdvisedClients, keepsServing: true},
	{layout: "three-nodes", fault: slaveSilence, clients: allClients, keepsServing: true},
	{layout: "three-nodes", fault: masterCutOff, clients: someAdvisedClients, keepsServing: true, commands: working},
	{layout: "three-nodes", fault: slaveCutOff, clients: someAdvisedClients, keepsServing: true, commands: working},
	{layout: "three-nodes", fault: lostQuorum, clients: someAdvisedClients, commands: masterless},
	{layout: "three-nodes", fault: newAddresses, clients: someAdvisedClients},

	{layout: "locked-down", fault: kill, clients: tlsClients, keepsServing: true, hasEveryType: true},
	{layout: "one-address", fault: silence, clients: balancedClients, keepsServing: true, hasEveryType: true},

	// These add only what two-masters cannot show: a second broker name beside a failover.
	{layout: "three-plus-one", fault: kill, clients: clientsOfTwoBrokers, keepsServing: true, hasEveryType: true},
	{layout: "three-plus-one", fault: slaveSilence, clients: advisedClients, keepsServing: true, hasEveryType: true},
	{layout: "three-plus-one", fault: lostSlaves, retrying: []string{"java4", "java5"}},

	{layout: "one-broker", fault: restart},
	{layout: "one-broker", fault: kill},
	{layout: "one-broker", fault: silence},
	{layout: "one-broker", fault: newAddresses},

	// Between two machines, masterCutOff is the same partition as slaveCutOff.
	{layout: "fixed-roles", fault: restart},
	{layout: "fixed-roles", fault: kill},
	{layout: "fixed-roles", fault: silence},
	{layout: "fixed-roles", fault: slaveCutOff, keepsServing: true},
	{layout: "fixed-roles", fault: newAddresses},

	{layout: "two-masters", fault: restart},
	{layout: "two-masters", fault: kill},
	{layout: "two-masters", fault: silence},
	{layout: "two-masters", fault: masterCutOff, keepsServing: true},
	{layout: "two-masters", fault: newAddresses},
}

func TestCells(t *testing.T) {
	t.Parallel()
	buildApplications(t)
	for _, c := range cells {
		t.Run(c.String(), func(t *testing.T) {
			t.Parallel()
			clients := c.clients
			// Apache RocketMQ serves no gRPC on the Remoting port, which other endpoints need.
			if clients == nil || interop.AgainstApache {
				clients = usualClients
			}
			startRun(t, c, clients).test()
		})
	}
}

// Through the proxy's port, a slave looks like a master. So a consumer that misreads a failed
// offset query also learns the end of the queue, and skips its backlog. Here the slave is cut off.
// It has the offsets of the groups "early", and has missed the offsets of the groups "late".
func TestConsumersThatStartAtASlaveSkipNothing(t *testing.T) {
	interop.PeregrineOnly(t) // Apache's proxy does not serve the Go and C++ clients
	t.Parallel()
	buildApplications(t)
	clients := []client{java4, java5, goV2, cpp}
	for i := range clients {
		clients[i].address = strings.Replace(clients[i].address, "%s:9876", "mq1:8080", 1)
	}
	commit := func(r *run, offset int64) {
		for _, c := range clients {
			for _, topic := range consumedTopics {
				r.createGroup(groupName(c.name, "late", topic), topic, offset)
			}
		}
	}
	missCommits := func(r *run) (repair func()) {
		repair = r.cutOff()
		commit(r, 0)
		return repair
	}
	r := startRun(t, cell{layout: "proxy-port", fault: fault{name: "missed-commits", cause: missCommits}}, clients)
	commit(r, -1) // a negative offset counts as none
	// A group without an offset is sent to 0 as long as that message is within the memory window.
	filler := strings.Repeat("x", 1<<20)
	for range budget.TotalMemory()/100>>20 + 1 {
		_, err := r.nodes[0].Send("sends", "", filler)
		interop.Must(t, err)
	}
	filled, err := r.nodes[0].LogEnd()
	interop.Must(t, err)
	interop.Await(t, "the slave", func() error {
		end, err := r.nodes[1].LogEnd()
		return interop.Unless(end >= filled, "its log ends at %d, want %d: %v", end, filled, err)
	})
	r.test()
}

// limit says how far a client falls short of recovering by itself.
type limit int

const (
	noLimit     limit = iota
	isSlow            // it may need slowDelay more, as for a second query of the routes
	needsRepair       // it may recover only when the fault is repaired
)

const slowDelay = 40 * time.Second

// clientLimits lists where a client does not recover with Apache RocketMQ either. Add a row only
// after seeing that. No row allows a group to skip a message, to break its order, or to stay stuck.
var clientLimits = []struct {
	// These are regular expressions for cell.String, and for the name of a group or
	// CLIENT_producer.
	cells, names string
	limit        limit
}{
	// After losing its name server, the C++ client skips a query of the routes.
	{"^three-|cut-off", "^cpp_", isSlow},
	// Both keep asking a name server that is cut off, and can send or lock a queue only with a
	// route to its master.
	{"three-nodes/master-cut-off", "^(cpp|go)_(ordered|producer)", needsRepair},
	// The SDKs keep using a connection to a silent machine.
	{"three-nodes/silence", "^grpc-(go|node|python)", needsRepair},
	{"three-nodes/slave-silence", "^grpc-(go|node|python)_", needsRepair},
	// Each request of a rebalance waits for the silent machine until the client has a new route.
	{"three-nodes/(slave-)?silence", "^java", isSlow},
	// The SDK for Go dials only the first address of a name that accepts TCP connections.
	{"cut-off", "^grpc-go_", needsRepair},
	// With one DNS name, the SDKs receive from both masters through one of them.
	{"two-masters/master-cut-off", "^grpc-.*ordered", needsRepair},
}

// limitOf returns the limit of a group or of CLIENT_producer. The control has no limits, so that
// its failures show which limits exist.
func (c cell) limitOf(name string) (found limit) {
	for _, row := range clientLimits {
		applies := regexp.MustCompile(row.cells).MatchString(c.String()) && regexp.MustCompile(row.names).MatchString(name)
		if applies && !interop.AgainstApache {
			found = max(found, row.limit)
		}
	}
	return found
}

// fault is something that goes wrong with the first node, which is the master of broker-a unless
// hitsSlave is set.
type fault struct {
	name      string
	hitsSlave bool
	// cause returns the function that ends the fault, or nil if the fault is already over.
	cause func(*run) (repair func())
}

var (
	restart      = fault{name: "restart", cause: (*run).restart}
	kill         = fault{name: "kill", cause: func(r *run) func() { return r.kill(r.nodes[0]) }}
	lostQuorum   = fault{name: "lost-quorum", cause: func(r *run) func() { return r.kill(r.nodes[0], r.nodes[1]) }}
	lostSlaves   = fault{name: "lost-slaves", cause: func(r *run) func() { return r.kill(r.nodes[1], r.nodes[2]) }}
	silence      = fault{name: "silence", cause: (*run).silence}
	slaveKill    = fault{name: "slave-kill", hitsSlave: true, cause: kill.cause}
	slaveSilence = fault{name: "slave-silence", hitsSlave: true, cause: (*run).silence}
	masterCutOff = fault{name: "master-cut-off", cause: (*run).cutOff}
	slaveCutOff  = fault{name: "slave-cut-off", hitsSlave: true, cause: (*run).cutOff}
	newAddresses = fault{name: "new-addresses", cause: (*run).changeAddresses}
)

func (r *run) restart() (repair func()) {
	r.stop(syscall.SIGTERM, r.nodes[0])
	r.start(r.nodes[0])
	return nil
}

func (r *run) kill(nodes ...*node) (repair func()) {
	r.stop(syscall.SIGKILL, nodes...)
	return func() { r.start(nodes...) }
}

// silence loses all packets of the machine, so that no connection is closed.
func (r *run) silence() (repair func()) {
	machine := r.network.MachineOf(r.nodes[0].Replica)
	r.network.Silence(machine)
	return func() { r.network.Reconnect(machine) }
}

// cutOff loses the packets between the node and its peers. The clients still reach all nodes.
func (r *run) cutOff() (repair func()) {
	victim := r.nodes[0].Replica
	r.network.Cut(func(l interop.Link) bool { return l.From == victim || l.To == victim })
	return func() { r.network.Cut(nil) }
}

// changeAddresses restarts all nodes with new addresses, and updates DNS 8 s later, as happens to
// pods.
//
// Of three nodes, the last node gets the former address of the first node. The hardest case is then
// that the first node becomes the leading controller, because each connection that is meant for the
// leader reaches a follower. To bring that about, the last node stops early and so has the shorter
// Raft log, and the second node starts only after the election.
func (r *run) changeAddresses() (repair func()) {
	early := r.nodes
	var late []*node
	formerAddress := r.nodes[0].Host
	if len(r.nodes) == 3 {
		r.stop(syscall.SIGKILL, r.nodes[2])
		time.Sleep(5 * time.Second)
	}
	r.stop(syscall.SIGKILL, r.nodes[:min(len(r.nodes), 2)]...)
	for i, n := range r.nodes {
		r.network.Readdress(n.Replica, fmt.Sprint(r.network.Subnet, 100+i))
	}
	if len(r.nodes) == 3 {
		r.network.Readdress(r.nodes[2].Replica, formerAddress)
		early = []*node{r.nodes[2], r.nodes[0]}
		late = r.nodes[1:2]
	}
	if interop.AgainstApache {
		// Apache's processes take longer than that to start, and its proxy needs DNS for its start.
		r.updateDNS()
		r.traffic.follow(r.nodes)
		r.start(r.nodes...)
		return nil
	}
	r.start(early...)
	time.Sleep(8 * time.Second)
	r.updateDNS()
	r.traffic.follow(r.nodes)
	time.Sleep(10 * time.Second)
	r.start(late...)
	return nil
}
