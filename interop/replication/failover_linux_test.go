//go:build integration

package replication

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
	"peregrine/interop"
)

var (
	failoverSeed  = flag.Uint64("failover.seed", 0, "selects the faults of TestFailovers; 0 = random")
	failoverCount = flag.Int("failover.count", testutil.Scale(4, 15), "least number of failovers in TestFailovers")
)

// quickFailover shortens the timeouts. On a busy machine that adds failovers of its own.
var quickFailover = interop.Conf{"brokerHeartbeatInterval": "100", "controllerHeartBeatTimeoutMills": "800",
	"syncBrokerMetadataPeriod": "500",
	"haSendHeartbeatInterval":  "200", "haHousekeepingInterval": "1500", "haMaxTimeSlaveNotCatchup": "1000", "slaveTimeout": "5000"}

// fault harms a node and returns what undoes that.
type fault struct {
	name string
	// deposes is set if a master that is harmed has to be replaced.
	deposes bool
	inject  func(r *faultRun, victim *interop.Replica) (undo func())
}

func partition(down func(l interop.Link, victim *interop.Replica) bool) func(*faultRun, *interop.Replica) func() {
	return func(r *faultRun, victim *interop.Replica) func() {
		r.network.Cut(func(l interop.Link) bool { return down(l, victim) })
		return func() { r.network.Cut(nil) }
	}
}

func touches(l interop.Link, r *interop.Replica) bool { return l.From == r || l.To == r }

var faults = []fault{
	{"kill", true, func(r *faultRun, victim *interop.Replica) func() {
		victim.Kill()
		return func() { r.restart(victim) }
	}},
	{"freeze", true, func(_ *faultRun, victim *interop.Replica) func() {
		interop.FreezeProcess(victim.T, victim.Process.Pid())
		return func() { victim.Signal(syscall.SIGCONT) }
	}},
	{"isolate", true, partition(touches)},
	{"stop", true, func(r *faultRun, victim *interop.Replica) func() {
		victim.Stop()
		return func() { r.restart(victim) }
	}},
	{"wipe", true, (*faultRun).wipe},
	{"elect", false, func(r *faultRun, victim *interop.Replica) func() {
		_ = r.Elect(r.Others(victim)[r.random.IntN(2)]) // refused for one that is not in sync
		return func() {}
	}},
	{"bounce", false, func(r *faultRun, victim *interop.Replica) func() {
		victim.Kill()
		r.restart(victim)
		return func() {}
	}},
	{"kill all", false, func(r *faultRun, _ *interop.Replica) func() {
		for _, victim := range r.Replicas {
			victim.Kill()
		}
		for _, i := range r.random.Perm(len(r.Replicas)) {
			r.restart(r.Replicas[i])
		}
		return func() {}
	}},
	{"cut output", true, partition(func(l interop.Link, victim *interop.Replica) bool { return l.From == victim })},
	{"cut input", false, partition(func(l interop.Link, victim *interop.Replica) bool { return l.To == victim })},
	{"cut HA", false, partition(func(l interop.Link, victim *interop.Replica) bool { return l.HA && touches(l, victim) })},
	{"cut HA input", false, partition(func(l interop.Link, victim *interop.Replica) bool { return l.HA && l.To == victim })},
	{"cut all but HA", true, partition(func(l interop.Link, victim *interop.Replica) bool { return !l.HA && touches(l, victim) })},
	{"cut one pair", false, func(r *faultRun, victim *interop.Replica) func() {
		peer := r.Others(victim)[r.random.IntN(2)]
		return partition(func(l interop.Link, victim *interop.Replica) bool { return touches(l, victim) && touches(l, peer) })(r, victim)
	}},
	// The master dies with records that one slave lacks, or both.
	{"cut HA, then kill", true, func(r *faultRun, victim *interop.Replica) func() {
		spared := r.Replicas[r.random.IntN(3)]
		r.network.Cut(func(l interop.Link) bool { return l.HA && l.From == victim && l.To != spared })
		time.Sleep(5 * interop.TrafficPause)
		victim.Kill()
		return func() {
			r.network.Cut(nil)
			r.restart(victim)
		}
	}},
}

// partitioner is the network between the nodes.
type partitioner interface {
	// Cut takes down the links that down selects, and restores the others.
	Cut(down func(interop.Link) bool)
	// Attach lets a node's current process use the network.
	Attach(*interop.Replica)
}

// faultRun is three nodes under traffic.
type faultRun struct {
	*interop.Group
	network partitioner
	traffic *interop.Traffic
	random  *rand.Rand
	outages map[string][]time.Duration // from a fault to the successor's first SEND_OK
}

func startFaultRun(t *testing.T, binary string, settings interop.Conf) *faultRun {
	interop.PeregrineOnly(t)
	g := interop.NewGroup(t, interop.NetworkHost, interop.Conf{"slaveReadEnable": "true"}, settings)
	return startFaultRunOn(t, g, newNetwork(t, g), binary)
}

func startFaultRunOn(t *testing.T, g *interop.Group, network partitioner, binary string) *faultRun {
	seed := cmp.Or(*failoverSeed, rand.Uint64())
	t.Logf("repeat the faults, though not their timing, with -failover.seed=%d", seed)
	r := &faultRun{Group: g, network: network, random: rand.New(rand.NewPCG(seed, seed)), outages: map[string][]time.Duration{}}
	for _, node := range r.Replicas {
		node.Binary = binary
		node.Conf["flushDiskType"] = []string{"ASYNC_FLUSH", "SYNC_FLUSH", "SYNC_FLUSH"}[r.random.IntN(3)]
		r.restart(node)
	}
	r.AwaitInSync().CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
	r.traffic = interop.NewTraffic(t)
	r.traffic.Security = r.Replicas[0].Security
	r.traffic.FollowRoute(r.NameServers...)
	for _, node := range r.Replicas {
		r.traffic.StickTo(node)
	}
	r.traffic.AwaitAck(r.Replicas...)
	return r
}

func (r *faultRun) restart(node *interop.Replica) {
	r.T.Helper()
	r.network.Attach(node.Start())
}

// wipe kills a node and deletes its store and its controller's state, unless it is the only one
// with all messages.
func (r *faultRun) wipe(victim *interop.Replica) func() {
	r.AwaitInSync()
	victim.Kill()
	return func() {
		id := victim.ID()
		interop.Await(r.T, "a successor", func() error {
			master, set, err := r.State()
			if err == nil && master != victim {
				return os.RemoveAll(victim.Store())
			}
			return interop.Unless(len(set) == 1, "%v, %v, %v", master, set, err)
		})
		r.restart(victim)
		if r.AwaitInSync(); victim.ID() != id {
			controllerCLI(r.T, strings.Join(r.Controllers, ";"), "remove", "broker-a", fmt.Sprint(id), "--yes")
		}
	}
}

// inject holds a fault until the master is replaced, if it has to be, and then for a while longer.
func (r *faultRun) inject(f fault, victim *interop.Replica, inSync bool, hold time.Duration) {
	t := r.T
	t.Helper()
	master, _, _ := r.State()
	began := time.Now()
	t.Logf("%s %s %v, then %v; the master is %v", began.Format("15:04:05.000"), f.name, victim, hold, master)
	undo := f.inject(r, victim)
	if inSync && f.deposes {
		interop.Await(t, "a SEND_OK despite the fault", func() error {
			a, err := r.traffic.FirstAck(began, r.Others(victim)...)
			if err == nil && victim == master {
				r.outages[f.name] = append(r.outages[f.name], a.Ended.Sub(began).Round(time.Millisecond))
			}
			if err != nil && time.Since(began) > 5*time.Second {
				if _, set, _ := r.State(); slices.Equal(set, []int64{victim.ID()}) {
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
	r.T.Helper()
	inSync, role, victim := r.random.IntN(3) > 0, r.random.IntN(6), r.Replicas[r.random.IntN(3)]
	hold := time.Duration(r.random.IntN([]int{100, 500, 2000}[r.random.IntN(3)])) * time.Millisecond
	if inSync {
		r.AwaitInSync()
		r.traffic.AwaitAck(r.Replicas...)
	}
	if master, _, err := r.State(); err == nil && role < 4 {
		victim = master
	} else if leader := slices.IndexFunc(r.Controllers, interop.IsControllerLeader); leader >= 0 && role == 4 {
		victim = r.Replicas[leader]
	}
	r.inject(f, victim, inSync, hold)
}

// failovers counts the changes of master that producers have seen.
func (r *faultRun) failovers() int {
	r.traffic.Mu.Lock()
	defer r.traffic.Mu.Unlock()
	var log []interop.Placement
	for _, a := range r.traffic.Acked {
		log = append(log, a.Placement)
	}
	slices.SortFunc(log, func(a, b interop.Placement) int { return cmp.Compare(a.Phy, b.Phy) })
	return interop.CountFailovers(log)
}

// finish checks the history against every replica.
func (r *faultRun) finish() {
	t := r.T
	t.Helper()
	r.AwaitInSync()
	r.traffic.AwaitRoll()
	r.traffic.AwaitConsumers()
	r.traffic.Stop()
	agreed, _ := r.Replicas[0].ReadLog()
	interop.AwaitEqualLogs(t, r.Replicas...)
	for _, node := range r.Replicas {
		r.traffic.CheckAgainst(node)
	}
	for _, node := range r.Replicas {
		node.Stop()
		node.VerifyStore()
	}
	// A master that stops appends its last state records, which a slave that stopped earlier lacks.
	first, _ := r.Replicas[0].ReadLog()
	for _, node := range r.Replicas[1:] {
		log, _ := node.ReadLog()
		if n := min(len(first), len(log)); !bytes.Equal(first[:n], log[:n]) || n < len(agreed) {
			t.Errorf("after the stop, the log of %v differs from that of %v", node, r.Replicas[0])
		}
	}
	truncations := 0
	for _, node := range r.Replicas {
		log, err := os.ReadFile(node.Process.LogFile)
		interop.Must(t, err)
		truncations += strings.Count(string(log), "truncating records")
	}
	t.Logf("%d failovers, %d truncations, %d messages acknowledged, %d deliveries",
		r.failovers(), truncations, len(r.traffic.Acked), len(r.traffic.Consumed))
	for _, name := range slices.Sorted(maps.Keys(r.outages)) {
		d := slices.Sorted(slices.Values(r.outages[name]))
		t.Logf("%s: first SEND_OK after %v to %v, median %v of %d", name, d[0], d[len(d)-1], d[len(d)/2], len(d))
	}
}

// No acknowledged or consumed message is lost or moves, whatever happens to the nodes.
func TestFailovers(t *testing.T) {
	t.Parallel()
	r := startFaultRun(t, interop.PeregrineBinary(t), quickFailover)
	r.injectUntil(*failoverCount)
	r.finish()
}

// injectUntil injects faults until producers have seen a number of failovers.
func (r *faultRun) injectUntil(failovers int) {
	for _, f := range faults[:3] {
		r.inject(f, r.AwaitInSync(), true, 0)
	}
	for r.failovers() < failovers && !r.T.Failed() {
		for _, i := range r.random.Perm(len(faults)) { // so that a short run repeats none
			if r.randomFault(faults[i]); r.failovers() >= failovers {
				break
			}
		}
	}
}
