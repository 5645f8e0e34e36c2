//go:build integration

package interop

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
)

const growCommand = "cluster grow n0/replica.conf n1/broker.conf n2/broker.conf"

// addNodes runs "security add" for three replicas of a name, and returns them. The new ones get the
// numbers from next on, and are not started.
func (k *lockedDown) addNodes(name string, next int, all ...*replica) []*replica {
	for ; len(all) < 3; next++ {
		port, err := freePorts(-2, 1, 2, 3, 4, 5)
		must(k.t, err)
		all = append(all, &replica{t: k.t, dir: fmt.Sprint(k.dir, "/n", next), host: loopback, ports: brokerPorts{broker: port},
			security: k.admin})
	}
	k.run(fmt.Sprintf("security add . --broker-name %s --hosts %s,%s,%s", name, all[0].addr(), all[1].addr(), all[2].addr()), "")
	return all
}

func TestGrowChecksFirst(t *testing.T) {
	t.Parallel()
	k := startLockedDown(t, 1)
	nodes := k.addNodes("broker-a", 1, k.replicas[0])
	const once = growCommand + " --wait 0s; test $? = 1"
	k.run(strings.Replace(once, "replica.conf", "broker.conf", 1), "lacks enableControllerMode")
	must(t, os.Link(k.dir+"/n0/replica.conf", k.dir+"/n0/renamed.conf.bak"))
	k.run(strings.Replace(once, "replica.conf", "renamed.conf", 1), "pass the new name")
	k.run(strings.Replace(once, "n2", "n1", 1), "has the address")
	for _, c := range [][3]string{
		{"n0/replica.conf", "storePathRootDir=/elsewhere", "runs with " + nodes[0].store()},
		{"n0/replica.conf", "brokerIP1=localhost", "is registered at " + nodes[0].addr()},
		{"n1/broker.conf", "fileReservedTime=1", "has fileReservedTime=1"},
		{"n1/broker.conf", "totalReplicas=2", "an empty one could win"},
		{"n2/broker.conf", "syncFromLastFile=true", "cannot stand in"},
		{"n2/broker.conf", "controllerDLegerSelfId=n1", "the same controllerDLegerSelfId"},
	} {
		text, err := os.ReadFile(k.dir + "/" + c[0])
		must(t, err)
		must(t, os.WriteFile(k.dir+"/wrong.conf", append(text, c[1]...), 0o600))
		k.run(strings.Replace(once, c[0], "wrong.conf", 1), c[2])
	}
	k.run(once, "start "+nodes[1].addr()+" with n1/broker.conf and an empty store (connection refused);")
	k.run("cluster add broker-b --wait 0s; test $? = 1", `"peregrine cluster grow" first`)

	// The node has been tried out alone.
	trial, _ := launch(t, nodes[1].dir, nil, "-c", "broker.conf", "enableControllerMode=false", "enableControllerInNamesrv=false",
		"namesrvAddr=")
	nodes[1].createTopic("Trial", 1)
	k.run(once, "runs as a broker of its own")
	stopCleanly(t, trial)
	k.launch(nodes[1])
	k.run(once, "has a log of its own")
	k.run("cluster grow --as-node n0/broker.conf"+strings.TrimPrefix(once, "cluster grow"), "has a log of its own")
}

func TestGrowWaitsUntilEachNameServerKnowsTheOtherNames(t *testing.T) {
	t.Parallel()
	k := startLockedDown(t, 1)
	port, err := freePorts(-2, 1, 2, 3, 4, 5)
	must(t, err)
	k.run("security add . --broker-name broker-b --hosts "+address(port), "")
	other, _ := launch(t, k.dir+"/n1", nil, "-c", "broker.conf")
	nodes := k.addNodes("broker-a", 2, k.replicas[0])
	for _, r := range nodes[1:] {
		k.launch(r)
	}
	stopCleanly(t, nodes[0].process)
	launch(t, nodes[0].dir, nil, "-c", "replica.conf")
	const grow = "cluster grow n0/replica.conf n2/broker.conf n3/broker.conf --wait 0s"
	k.run(grow+"; test $? = 1", "does not know broker-b")

	stopCleanly(t, other)
	var nameServers []string
	for _, r := range nodes {
		nameServers = append(nameServers, address(r.ports.broker+2))
	}
	launch(t, k.dir+"/n1", nil, "-c", "broker.conf", "namesrvAddr="+strings.Join(nameServers, ";"))
	k.run(grow, "has three replicas in sync")
}

// The name servers do not list such a name, so only the controllers can tell.
func TestHealthFindsANameThatAwaitsItsFirstElection(t *testing.T) {
	t.Parallel()
	k := startLockedDown(t, 3)
	nodes := k.addNodes("broker-b", 3)
	k.launch(nodes[0])
	k.launch(nodes[1])
	k.run("health --max-disk 100; test $? = 1", "have not elected a master of broker-b")
	k.run("health --max-disk 100 --broker broker-a", "")
	k.run("group create G", "")
	k.run("group lag G", "leaves out what is down: broker-b")
	// Had the name been restored, these files would lack its messages and topics.
	k.run("topic create T", "")
	k.run("topic export T; test $? = 1", "broker-b is down, and may have messages of T")
	k.run("cluster export; test $? = 1", "broker-b awaits its first election")
	k.launch(nodes[2])
	k.run("health --max-disk 100 --min-brokers 2", "")
	k.run("cluster export", "")
}

// A name whose addition was given up must not block exports for ever.
func TestRetireANameThatWasNeverElected(t *testing.T) {
	t.Parallel()
	k := startLockedDown(t, 3)
	node := k.addNodes("broker-b", 3)[0]
	k.launch(node)
	k.run("cluster export; test $? = 1", `"peregrine cluster retire broker-b --stopped"`)
	node.signal(syscall.SIGTERM)
	k.run("cluster retire broker-b --stopped --yes", "")
	k.run("cluster export", "")
}
