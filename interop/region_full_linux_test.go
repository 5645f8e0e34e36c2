//go:build full

package interop

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/wire"
)

// regions executes docs/operate/second-region.md. East serves first.
type regions struct {
	*securedCLI
	east, west *group
	endpoints  []string
}

func learnersOf(g *group) conf {
	return conf{"asyncLearner": "true", "enableControllerInNamesrv": "false", "controllerAddr": strings.Join(g.controllers, ";")}
}

func startRegions(t *testing.T) *regions {
	k := &regions{securedCLI: newSecuredCLI(t)}
	k.east = newGroup(t, loopback, k.settings)
	k.west = newGroup(t, loopback, k.settings)
	k.nameServers = strings.Join(slices.Concat(k.east.nameServers, k.west.nameServers), ";")
	for _, r := range slices.Concat(k.east.replicas, k.west.replicas) {
		r.security = k.security
		r.conf = merged(r.conf, conf{"namesrvAddr": k.nameServers, "peregrine.grpcListen": address(r.ports.grpc)})
		k.endpoints = append(k.endpoints, address(r.ports.grpc))
	}
	k.east.start()
	for _, r := range k.west.replicas {
		r.start(learnersOf(k.east))
	}
	return k
}

func (k *regions) promoteLine(to, from *group) string {
	line := "cluster promote --yes -a " + strings.Join(to.controllers, ";")
	for _, r := range from.replicas {
		line += " --old " + r.addr()
	}
	return line
}

func (r *replica) logHas(body string) bool {
	log, _ := r.readLog()
	return strings.Contains(string(log), body)
}

// replicate produces a message, and waits until the replicas have it and follow.
func (k *regions) replicate(body string, to ...*replica) {
	k.run("produce orders", body)
	for _, r := range to {
		await(k.t, fmt.Sprint(body, " on ", r), func() error { return unless(r.logHas(body), "missing") })
		k.expect(0, "cluster replicas --json", r.addr())
	}
}

// loseEast leaves the learners with different logs, and east with a later epoch and message.
func (k *regions) loseEast() {
	k.run("topic create orders --queues 1")
	k.run("group create billing")
	_, err := k.east.awaitInSync().call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "u"}, `{"password":"u"}`)
	must(k.t, err)
	k.replicate("consumed", k.west.replicas...)
	k.expect(0, "consume orders -g billing", "consumed")
	k.expect(1, fmt.Sprint("controller elect broker-a ", k.west.replicas[0].id(), " --yes -a ", k.east.controllers[0]), "asyncLearner")
	k.expect(1, k.promoteLine(k.east, k.west), "needs new controllers")

	best := k.west.replicas[2]
	for _, r := range k.west.others(best) {
		r.kill()
	}
	k.run("produce orders on-one-learner")
	await(k.t, "the last learner", func() error { return unless(best.logHas("on-one-learner"), "behind") })
	best.kill()
	next := k.east.others(k.east.awaitInSync())[0]
	k.run(fmt.Sprint("controller elect broker-a ", next.id(), " --yes -a ", k.east.controllers[0]))
	k.east.awaitInSync()
	k.run("produce orders unreplicated")
}

func (k *regions) promoteWest() {
	promote := k.promoteLine(k.west, k.east)
	best := k.west.replicas[2]
	for _, r := range k.west.replicas {
		r.start(conf{"asyncLearner": fmt.Sprint(r == best), "enableControllerInNamesrv": "true", "controllerAddr": ""})
	}
	k.expect(1, promote, "the learner "+best.addr()+" has more")
	best.kill()
	k.expect(1, promote, "is down")
	best.start(conf{"asyncLearner": "false"})
	k.expect(1, promote, "is still running")
	for _, r := range k.east.replicas {
		await(k.t, "the last message", func() error { return unless(r.logHas("unreplicated"), "missing") })
	}
	for _, r := range k.east.replicas {
		r.kill()
	}
	_, records := best.readLog()
	last := time.UnixMilli(int64(records[len(records)-1].StoreTimestamp))
	k.t.Log(k.expect(0, promote+" --dry-run", "all after "+last.Format(time.RFC3339)))
	if master, _, _ := k.west.state(); master != nil {
		k.t.Fatalf("%v was elected without a promotion", master)
	}
	k.killAfter(promote, best.addr())
	k.expect(0, promote, "This region serves")
	k.west.awaitInSync()
	k.run("produce orders promoted")
	if out := k.expect(0, "consume orders -g billing", "on-one-learner"); strings.Contains(out, "consumed") {
		k.t.Errorf("the group has lost its offset: %s", out)
	}
}

func (k *regions) expectTailInCopyOf(r *replica) {
	lone := newReplica(k.t, false, k.settings)
	lone.security = k.security
	must(k.t, command(r.dir, "cp", "-a", r.store(), lone.store()).Run())
	cli := *k.securedCLI
	cli.nameServers = address(lone.ports.nameServer)
	lone.start(conf{"peregrine.namesrvListen": cli.nameServers})
	cli.expect(0, "topic export orders", "unreplicated")
	lone.kill()
}

func (k *regions) rejoinEast() {
	for _, r := range k.east.replicas {
		r.start(learnersOf(k.west))
		r.awaitLogged("that the promoted master lacks")
		from := regexp.MustCompile(`truncateFrom=(\d+)`).FindStringSubmatch(LogTail(r.process.LogFile))[1]
		k.expect(1, "cluster replicas", "peregrine.truncateFrom="+from)
		k.awaitUserAdmitted(r, false) // west may have deleted it
		r.kill()
		k.expectTailInCopyOf(r)
		r.start(conf{"peregrine.truncateFrom": from})
	}
	k.replicate("rejoined", k.east.replicas...)
	k.awaitUserAdmitted(k.east.replicas[0], true)
	k.expect(0, k.promoteLine(k.west, k.east), "promoted earlier")
}

func (k *regions) awaitUserAdmitted(r *replica, want bool) {
	asUser := *r
	asUser.security.Credentials = wire.Credentials{AccessKey: "u", SecretKey: "u"}
	await(k.t, "the answer to an ordinary user", func() error {
		_, err := asUser.call(wire.RequestGetCatalogStatus, nil, "")
		return unless((err == nil) == want, "got %v", err)
	})
}

// moveRoleToEast restarts one node at a time, and the master last.
func (k *regions) moveRoleToEast() {
	members := &group{t: k.t, replicas: slices.Clone(k.west.replicas), controllers: k.west.controllers}
	for _, r := range k.east.replicas {
		r.stop()
		members.replicas = append(members.replicas, r.start(conf{"asyncLearner": "false"}))
		members.awaitInSync()
	}
	master := members.awaitInSync()
	for _, r := range append(k.west.others(master), master) {
		r.stop()
		members.replicas = members.others(r.start(conf{"asyncLearner": "true"}))
		members.awaitInSync()
	}
}

func (k *regions) expectOrders() {
	out := k.expect(0, "consume orders", "rejoined")
	for body, want := range map[string]bool{"consumed": true, "on-one-learner": true, "unreplicated": false, "promoted": true} {
		if strings.Contains(out, body) != want {
			k.t.Errorf("want %s: %v\n%s", body, want, out)
		}
	}
}

func TestSecondRegion(t *testing.T) {
	k := startRegions(t)
	createSteadyTopics(k.run)
	k.loseEast()
	for _, r := range slices.Concat(k.east.replicas, k.west.replicas) {
		r.conf["peregrine.graceMs"] = "45000"
	}
	k.promoteWest()
	k.rejoinEast()
	k.expectOrders()

	s := k.startSteady(strings.Join(k.endpoints, ";"))
	s.undisturbed("the return to east", k.moveRoleToEast)
	s.finish()
	k.expectOrders()
	awaitEqualLogs(t, slices.Concat(k.east.replicas, k.west.replicas)...)
}
