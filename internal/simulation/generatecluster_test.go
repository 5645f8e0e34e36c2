package simulation

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// stepsPerClusterSeed is lower than stepsPerSeed, because three nodes are at work in each second.
const stepsPerClusterSeed = 150

// clusterWorkload is added to workload and changes in a cluster.
var clusterWorkload = []choice{
	{5, 0, func(g *generator) { g.add("lock client=%s queue=%d release=%s", g.oneOf("a b"), g.IntN(2), g.maybe(5)) }},
	{3, 0, (*generator).misdirect},
	{3, 0, func(g *generator) { g.add("set %s", g.sharedChange()) }},
	{1, 0, func(g *generator) { g.add("unplace name=%s", g.oneOf("a b")) }},
	{3, 0, func(g *generator) { g.add("stay node=%s", g.oneOf("master slave other")) }},
	{2, 0, func(g *generator) { g.add("stay") }},
	{3, 0, func(g *generator) { g.exercise("proxy proxy controller") }},
	{2, 0, func(g *generator) { g.add("alter topic=%s grow=%s reserve=%d", g.topic(), g.maybe(2), g.reserve()) }},
}

// clusterFaults takes the place of faults in a cluster.
var clusterFaults = []choice{
	{5, 0, func(g *generator) { g.outage("kill node=%s", "start") }},
	{3, 0, func(g *generator) { g.outage("powercut node=%s", "start") }},
	{3, 0, func(g *generator) { g.outage("stop node=%s", "start") }},
	{3, 0, func(g *generator) { g.outage("wipe node=%s", "start") }},
	{4, 0, func(g *generator) { g.outage("isolate node=%s", "heal reset="+g.maybe(2)) }},
	{3, 0, func(g *generator) { g.outage("freeze node=%s", "heal reset="+g.maybe(2)) }},
	{2, 0, func(g *generator) { g.outage("disk node=%s used="+g.oneOf("95 100 200"), "disk used=0") }},
	{1, 0, func(g *generator) { g.outage("hang node=%s for=30s", "heal") }},
	{1, 0, (*generator).blackout},
	{4, 0, (*generator).partition},
	{6, 0, (*generator).loseSecond},
	{4, 0, func(g *generator) { g.add("setsecond %s", g.sharedChange()) }},
	{5, 0, (*generator).slowSlaves},
	{2, 0, func(g *generator) { g.outage("block node=%s", "heal reset="+g.maybe(2)) }},
	{4, 0, func(g *generator) { g.add("elect node=%s %s", g.oneOf("slave other"), g.traffic()); g.afterStart() }},
	{3, 0, func(g *generator) { g.outage("drainnode node=%s "+g.traffic(), "drainnode undo=yes") }},
	{1, 0, (*generator).rollingRestart},
	{1, 0, func(g *generator) { g.addAll("kill node=0", "kill node=1", "kill node=2", "start"); g.afterStart() }},
	{3, 0, (*generator).crashNodeMidway},
	{3, 0, (*generator).interruptSnapshot},
	{4, 0, (*generator).outlastRetention},
	{2, 0, (*generator).expire},
	{2, 0, (*generator).lag},
	{3, 0, (*generator).recreate},
	{1, 0, func(g *generator) { g.add("clock by=%s", g.oneOf("3s 10m 65m")) }},
	{1, tier, (*generator).failTier},
	{1, lightQueues, func(g *generator) { g.add("deletelight name=%s", g.oneOf(lightNames)) }},
}

// generateCluster writes the script of a seed with three nodes.
func generateCluster(seed uint64) script {
	return generateClusterOfLength(seed, stepsPerClusterSeed)
}

// generateClusterOfLength is generateCluster with a given number of steps. The number does not
// apply to odd seeds, which run applications.
func generateClusterOfLength(seed uint64, length int) script {
	if seed%2 == 1 {
		return generateApps(seed, true)
	}
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 2)), cluster: true}
	g.setUpCluster(seed, g.chooseFeatures())
	return g.fill(slices.Concat(workload, changes, clusterWorkload), clusterFaults, length)
}

// setUpCluster writes the first steps of a seed without applications. names are its features.
func (g *generator) setUpCluster(seed uint64, names []string) {
	// With a tier, each start of a broker derives keys from passwords, which is slow on purpose.
	if g.IntN(3) > 0 && (!g.features.has(tier) || g.IntN(4) == 0) {
		names = append(names, "acl")
	}
	settings := slices.DeleteFunc(g.settings(), func(s string) bool { return strings.HasPrefix(s, "cleanFileForciblyEnable=") })
	g.add("cluster seed=%d features=%s %s %s", seed, strings.Join(names, ","), g.timing(seed), strings.Join(settings, " "))
	if g.IntN(2) == 0 {
		g.add("stay node=%s", g.oneOf("master slave"))
	}
}

func (g *generator) addAll(lines ...string) {
	for _, line := range lines {
		g.add("%s", line)
	}
}

func (g *generator) node() string { return g.oneOf("master master master slave other") }

func (g *generator) misdirect() {
	start := "misdirect node=" + g.oneOf("slave other")
	switch kind := g.oneOf(changeKinds); kind {
	case "deletion":
		name := g.topic()
		g.add("%s what=deletion topic=%s", start, name)
		g.create(name)
	case "reset":
		g.add("%s what=reset topic=%s", start, g.topic())
	case "commit":
		g.add("%s what=commit topic=%s count=%d", start, g.topic(), 1+g.IntN(30))
	case "lock":
		g.add("%s what=lock client=%s queue=%d", start, g.oneOf("a b"), g.IntN(2))
	default:
		g.add("%s what=%s name=%s value=%d", start, kind, g.oneOf("a b"), g.IntN(2))
	}
}

// traffic mostly returns the arguments for sends during a handover.
func (g *generator) traffic() string {
	if g.IntN(4) == 0 {
		return ""
	}
	return fmt.Sprintf("topic=%s gap=%s grpc=%s", g.topic(), g.oneOf("2ms 4ms 20ms 50ms"), g.grpc())
}

// outage applies a fault to one node for a while. format has a verb for that node.
func (g *generator) outage(format, end string) {
	g.add(format, g.node())
	g.during(end)
}

// during writes what happens while a fault lasts, and the step that ends it.
func (g *generator) during(end string) {
	if g.IntN(4) > 0 {
		g.meanwhile()
	}
	g.add("wait for=%s", g.oneOf("1ms 500ms 3s 5s 8s 21s"))
	if g.IntN(2) == 0 {
		g.meanwhile()
	}
	g.add("%s", end)
	if g.depth == 1 && g.IntN(3) > 0 {
		g.add("rejoin")
	}
	g.afterStart()
}

// partition cuts some links, so that nodes may disagree about who is there.
func (g *generator) partition() {
	for range 1 + g.IntN(3) {
		g.add("cut from=%s to=%s oneway=%s", g.oneOf("master slave other"), g.oneOf("master slave other"), g.maybe(2))
	}
	g.during("heal reset=" + g.maybe(2))
}

// slowSlaves often loses another node just when a slow one leaves the SyncStateSet.
func (g *generator) slowSlaves() {
	how := fmt.Sprintf("pause=%s run=%s", g.oneOf("100ms 250ms 1s"), g.oneOf("20ms 200ms 4s"))
	if g.IntN(3) == 0 {
		how = "rate=" + g.oneOf("5000 50000")
	}
	g.add("slow node=%s %s", g.oneOf("slave other slave other slave,other"), how)
	g.meanwhile()
	if g.IntN(2) == 0 {
		g.during("heal")
		return
	}
	g.add("wait for=%s", g.oneOf("1ms 180ms 200ms 1s"))
	g.add("kill node=%s", g.node())
	g.during("rejoin")
}

func (g *generator) rollingRestart() {
	for _, i := range g.Perm(len(replicaIPs)) {
		g.add("rejoin")
		g.work()
		if g.IntN(2) == 0 {
			g.add("drainnode node=%d", i)
			g.work()
		}
		g.add("stop node=%d", i)
		g.work()
		g.add("start")
	}
	g.afterStart()
}

// crashNodeMidway lets a process end within a request, its background work, or its catching up.
func (g *generator) crashNodeMidway() {
	node := g.node()
	if g.IntN(2) == 0 {
		node = g.oneOf("0 1 2")
		g.add("%s node=%s", g.oneOf("kill wipe"), node)
		g.meanwhile()
		g.add("start")
	}
	g.add("arm node=%s after=%d", node, 1+g.IntN(1+g.IntN(200)))
	g.during("start")
}

// interruptSnapshot lets a new replica crash while it gets or installs its master's state.
func (g *generator) interruptSnapshot() {
	node := g.oneOf("0 1 2")
	g.addAll("rejoin", "wipe node="+node)
	if g.IntN(2) == 0 {
		g.expire()
	}
	g.add("arm node=%s how=%s path=/store/%s after=%d", node, g.oneOf("kill powercut"),
		g.oneOf("peregrine.snapshot peregrine.snapshot peregrine. config consumequeue"), 1+g.IntN(1+g.IntN(80)))
	g.addAll("start", "wait for=4s", "rejoin", "elect node="+node)
	g.afterStart()
}

// outlastRetention elects a node that was away, or was replaced, while log files have expired.
func (g *generator) outlastRetention() {
	node := g.oneOf("0 1 2")
	g.add("%s node=%s", g.oneOf("stop kill wipe wipe"), node)
	g.meanwhile()
	g.expire()
	g.add("start")
	if g.IntN(2) == 0 {
		g.add("rejoin")
	}
	g.add("elect node=%s", node)
	g.afterStart()
}
