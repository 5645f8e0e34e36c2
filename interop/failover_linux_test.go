//go:build integration

package interop

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

var (
	failoverSeed  = flag.Uint64("failover.seed", 0, "selects the faults of TestFailovers; 0 = random")
	failoverCount = flag.Int("failover.count", testutil.Scale(4, 15), "least number of failovers in TestFailovers")
)

// quickFailover shortens the timeouts. On a busy machine that adds failovers of its own.
var quickFailover = conf{"brokerHeartbeatInterval": "100", "controllerHeartBeatTimeoutMills": "800", "syncBrokerMetadataPeriod": "500",
	"haSendHeartbeatInterval": "200", "haHousekeepingInterval": "1500", "haMaxTimeSlaveNotCatchup": "1000", "slaveTimeout": "5000"}

// fault harms a node and returns what undoes that.
type fault struct {
	name string
	// deposes is set if a master that is harmed has to be replaced.
	deposes bool
	inject  func(r *faultRun, victim *replica) (undo func())
}

func partition(down func(l link, victim *replica) bool) func(*faultRun, *replica) func() {
	return func(r *faultRun, victim *replica) func() {
		r.network.cut(func(l link) bool { return down(l, victim) })
		return func() { r.network.cut(nil) }
	}
}

func touches(l link, r *replica) bool { return l.from == r || l.to == r }

var faults = []fault{
	{"kill", true, func(r *faultRun, victim *replica) func() {
		victim.kill()
		return func() { r.restart(victim) }
	}},
	{"freeze", true, func(_ *faultRun, victim *replica) func() {
		freeze(victim.t, victim.process.Pid())
		return func() { victim.signal(syscall.SIGCONT) }
	}},
	{"isolate", true, partition(touches)},
	{"stop", true, func(r *faultRun, victim *replica) func() {
		victim.stop()
		return func() { r.restart(victim) }
	}},
	{"wipe", true, (*faultRun).wipe},
	{"elect", false, func(r *faultRun, victim *replica) func() {
		_ = r.elect(r.others(victim)[r.random.IntN(2)]) // refused for one that is not in sync
		return func() {}
	}},
	{"bounce", false, func(r *faultRun, victim *replica) func() {
		victim.kill()
		r.restart(victim)
		return func() {}
	}},
	{"kill all", false, func(r *faultRun, _ *replica) func() {
		for _, victim := range r.replicas {
			victim.kill()
		}
		for _, i := range r.random.Perm(len(r.replicas)) {
			r.restart(r.replicas[i])
		}
		return func() {}
	}},
	{"cut output", true, partition(func(l link, victim *replica) bool { return l.from == victim })},
	{"cut input", false, partition(func(l link, victim *replica) bool { return l.to == victim })},
	{"cut HA", false, partition(func(l link, victim *replica) bool { return l.ha && touches(l, victim) })},
	{"cut HA input", false, partition(func(l link, victim *replica) bool { return l.ha && l.to == victim })},
	{"cut all but HA", true, partition(func(l link, victim *replica) bool { return !l.ha && touches(l, victim) })},
	{"cut one pair", false, func(r *faultRun, victim *replica) func() {
		peer := r.others(victim)[r.random.IntN(2)]
		return partition(func(l link, victim *replica) bool { return touches(l, victim) && touches(l, peer) })(r, victim)
	}},
	// The master dies with records that one slave lacks, or both.
	{"cut HA, then kill", true, func(r *faultRun, victim *replica) func() {
		spared := r.replicas[r.random.IntN(3)]
		r.network.cut(func(l link) bool { return l.ha && l.from == victim && l.to != spared })
		time.Sleep(5 * trafficPause)
		victim.kill()
		return func() {
			r.network.cut(nil)
			r.restart(victim)
		}
	}},
}

// partitioner is the network between the nodes.
type partitioner interface {
	// cut takes down the links that down selects, and restores the others.
	cut(down func(link) bool)
	// attach lets a node's current process use the network.
	attach(*replica)
}

// faultRun is three nodes under traffic.
type faultRun struct {
	*group
	network partitioner
	traffic *traffic
	random  *rand.Rand
	outages map[string][]time.Duration // from a fault to the successor's first SEND_OK
}

func startFaultRun(t *testing.T, binary string, settings conf) *faultRun {
	peregrineOnly(t)
	g := newGroup(t, networkHost, conf{"slaveReadEnable": "true"}, settings)
	return startFaultRunOn(t, g, newNetwork(t, g), binary)
}

func startFaultRunOn(t *testing.T, g *group, network partitioner, binary string) *faultRun {
	seed := cmp.Or(*failoverSeed, rand.Uint64())
	t.Logf("repeat the faults, though not their timing, with -failover.seed=%d", seed)
	r := &faultRun{group: g, network: network, random: rand.New(rand.NewPCG(seed, seed)), outages: map[string][]time.Duration{}}
	for _, node := range r.replicas {
		node.binary = binary
		node.conf["flushDiskType"] = []string{"ASYNC_FLUSH", "ASYNC_FLUSH", "SYNC_FLUSH"}[r.random.IntN(3)]
		r.restart(node)
	}
	r.awaitInSync().createTopic(trafficTopic, trafficQueues)
	r.traffic = newTraffic(t)
	r.traffic.security = r.replicas[0].security
	r.traffic.followRoute(r.nameServers...)
	for _, node := range r.replicas {
		r.traffic.stickTo(node)
	}
	r.traffic.awaitAck(r.replicas...)
	return r
}

func (r *faultRun) restart(node *replica) {
	r.t.Helper()
	r.network.attach(node.start())
}

// wipe kills a node and deletes its store and its controller's state, unless it is the only one
// with all messages.
func (r *faultRun) wipe(victim *replica) func() {
	r.awaitInSync()
	victim.kill()
	return func() {
		id := victim.id()
		await(r.t, "a successor", func() error {
			master, set, err := r.state()
			if err == nil && master != victim {
				return os.RemoveAll(victim.store())
			}
			return unless(len(set) == 1, "%v, %v, %v", master, set, err)
		})
		r.restart(victim)
		if r.awaitInSync(); victim.id() != id {
			controllerCLI(r.t, strings.Join(r.controllers, ";"), "remove", "broker-a", fmt.Sprint(id), "--yes")
		}
	}
}

// inject holds a fault until the master is replaced, if it has to be, and then for a while longer.
func (r *faultRun) inject(f fault, victim *replica, inSync bool, hold time.Duration) {
	t := r.t
	t.Helper()
	master, _, _ := r.state()
	began := time.Now()
	t.Logf("%s %s %v, then %v; the master is %v", began.Format("15:04:05.000"), f.name, victim, hold, master)
	undo := f.inject(r, victim)
	if inSync && f.deposes {
		await(t, "a SEND_OK despite the fault", func() error {
			a, err := r.traffic.firstAck(began, r.others(victim)...)
			if err == nil && victim == master {
				r.outages[f.name] = append(r.outages[f.name], a.ended.Sub(began).Round(time.Millisecond))
			}
			if err != nil && time.Since(began) > 5*time.Second {
				if _, set, _ := r.state(); slices.Equal(set, []int64{victim.id()}) {
					return nil // the slaves had just dropped out
				}
			}
			return err
		})
	}
	time.Sleep(hold)
	undo()
}

// randomFault harms the master, the leading controller or any node. One time in three, the group
// has no time to recover from the previous fault.
func (r *faultRun) randomFault(f fault) {
	r.t.Helper()
	inSync, role, victim := r.random.IntN(3) > 0, r.random.IntN(6), r.replicas[r.random.IntN(3)]
	hold := time.Duration(r.random.IntN([]int{100, 500, 2000}[r.random.IntN(3)])) * time.Millisecond
	if inSync {
		r.awaitInSync()
		r.traffic.awaitAck(r.replicas...)
	}
	if master, _, err := r.state(); err == nil && role < 4 {
		victim = master
	} else if leader := slices.IndexFunc(r.controllers, IsControllerLeader); leader >= 0 && role == 4 {
		victim = r.replicas[leader]
	}
	r.inject(f, victim, inSync, hold)
}

// failovers counts the changes of master that producers have seen.
func (r *faultRun) failovers() int {
	r.traffic.mu.Lock()
	defer r.traffic.mu.Unlock()
	var log []placement
	for _, a := range r.traffic.acked {
		log = append(log, a.placement)
	}
	slices.SortFunc(log, func(a, b placement) int { return cmp.Compare(a.phy, b.phy) })
	return failovers(log)
}

// finish checks the history against every replica.
func (r *faultRun) finish() {
	t := r.t
	t.Helper()
	r.awaitInSync()
	r.traffic.awaitRoll()
	r.traffic.awaitConsumers()
	r.traffic.stop()
	agreed, _ := r.replicas[0].readLog()
	awaitEqualLogs(t, r.replicas...)
	for _, node := range r.replicas {
		r.traffic.checkAgainst(node)
	}
	for _, node := range r.replicas {
		node.stop()
		node.verifyStore()
	}
	// A master that stops appends its last state records, which a slave that stopped earlier lacks.
	first, _ := r.replicas[0].readLog()
	for _, node := range r.replicas[1:] {
		log, _ := node.readLog()
		if n := min(len(first), len(log)); !bytes.Equal(first[:n], log[:n]) || n < len(agreed) {
			t.Errorf("after the stop, the log of %v differs from that of %v", node, r.replicas[0])
		}
	}
	truncations := 0
	for _, node := range r.replicas {
		log, err := os.ReadFile(node.process.LogFile)
		must(t, err)
		truncations += strings.Count(string(log), "truncating records")
	}
	t.Logf("%d failovers, %d truncations, %d messages acknowledged, %d deliveries",
		r.failovers(), truncations, len(r.traffic.acked), len(r.traffic.consumed))
	for _, name := range slices.Sorted(maps.Keys(r.outages)) {
		d := slices.Sorted(slices.Values(r.outages[name]))
		t.Logf("%s: first SEND_OK after %v to %v, median %v of %d", name, d[0], d[len(d)-1], d[len(d)/2], len(d))
	}
}

// No acknowledged or consumed message is lost or moves, whatever happens to the nodes.
func TestFailovers(t *testing.T) {
	t.Parallel()
	r := startFaultRun(t, peregrineBinary(t), quickFailover)
	r.injectUntil(*failoverCount)
	r.finish()
}

// injectUntil injects faults until producers have seen a number of failovers.
func (r *faultRun) injectUntil(failovers int) {
	for _, f := range faults[:3] {
		r.inject(f, r.awaitInSync(), true, 0)
	}
	for r.failovers() < failovers && !r.t.Failed() {
		for _, i := range r.random.Perm(len(faults)) { // so that a short run repeats none
			if r.randomFault(faults[i]); r.failovers() >= failovers {
				break
			}
		}
	}
}
