package simulation

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
)

// stepsPerAppSeed is low, because most of these steps start many requests.
const stepsPerAppSeed = 110

// sendPath has parts of the names of the packages that work on a message after its send.
const sendPath = "/commitlog. /flush. /dispatch. /dispatch. /consumequeue. /engine. /longpoll. /pop. /lite. /delay. /timer. /ha."

// cast is what a seed with applications has named so far.
type cast struct {
	liveTopics, groups, producers, consumers []string
	groupOf                                  map[string]string // by consumer
	messageKinds                             string
}

// appWorkload is what applications do. Each choice is followed by a pause; see generator.overlap.
var appWorkload = []choice{
	{20, 0, (*generator).produce},
	{6, 0, (*generator).join},
	{3, 0, func(g *generator) {
		g.add("leave client=%s how=%s", g.among(g.consumers), g.oneOf("close close kill vanish"))
	}},
	{6, 0, (*generator).breakConnections},
	{3, 0, func(g *generator) {
		g.produce()
		g.add("rewind group=%s gap=20ms delete=%s", g.among(g.groups), g.maybe(5))
	}},
	{2, 0, (*generator).convert},
	{1, 0, func(g *generator) { g.add("skipretries group=%s", g.oneOf("g0 g1")) }},
	{3, 0, func(g *generator) {
		g.add("redeliver group=%s count=%d gap=%s", g.among(g.groups), 1+g.IntN(6), g.oneOf("1ms 200ms"))
	}},
	{4, 0, func(g *generator) { g.changeTopic("recreate") }},
	{1, 0, func(g *generator) { g.changeTopic("resize") }},
	{2, 0, func(g *generator) { g.add("wait for=%s", g.oneOf("4s 12s 12s 35s")) }},
	{2, 0, (*generator).set},
	{3, 0, (*generator).configure},
	{2, 0, (*generator).commit},
	{2, 0, (*generator).contend},
}

// appFaults are those after which the model can still insist on nearly every message.
var appFaults = []choice{
	{2, 0, func(g *generator) { g.addAll("stop", "downtime for="+g.oneOf("1ms 1s 8s")) }},
	{3, 0, func(g *generator) { g.addAll("kill", "downtime for="+g.oneOf("1ms 1s 8s")) }},
	{4, 0, func(g *generator) { g.add("powercut") }},
	{3, 0, func(g *generator) { g.add("arm how=%s after=%d", g.oneOf("kill powercut"), 1+g.IntN(1+g.IntN(120))) }},
	{4, 0, func(g *generator) { g.addAll("stall for=2s at="+g.oneOf("0 "+sendPath), g.oneOf("kill kill powercut")) }},
	{5, 0, (*generator).crashAfterSave},
	{1, 0, func(g *generator) { g.hang("") }},
	{4, 0, func(g *generator) { g.hang("syncs=" + g.syncedFiles()) }},
	{4, 0, func(g *generator) { g.hang("goroutine=yes") }},
	{2, 0, (*generator).failIO},
	{2, 0, (*generator).throttle},
	{1, 0, func(g *generator) { g.add("failsync") }},
	{1, tier, func(g *generator) {
		g.addAll("tier fault="+g.oneOf("down hanging lossy"), "wait for=3s", "tier fault=none")
	}},
	{1, 0, func(g *generator) { g.addAll("clock by=65m", "wait for=3s") }},
}

// appClusterFaults takes the place of appFaults in a cluster.
var appClusterFaults = []choice{
	{4, 0, func(g *generator) { g.outage("kill node=%s", "start") }},
	{2, 0, func(g *generator) { g.outage("powercut node=%s", "start") }},
	{2, 0, func(g *generator) { g.outage("stop node=%s", "start") }},
	{2, 0, func(g *generator) { g.outage("wipe node=%s", "start") }},
	{3, 0, func(g *generator) { g.outage("isolate node=%s", "heal reset="+g.maybe(2)) }},
	{2, 0, func(g *generator) { g.outage("freeze node=%s", "heal reset="+g.maybe(2)) }},
	{2, 0, func(g *generator) { g.outage("hang node=%s for=30s", "heal") }},
	{2, 0, (*generator).partition},
	{4, 0, (*generator).slowSlaves},
	{2, 0, func(g *generator) { g.outage("block node=%s", "heal reset="+g.maybe(2)) }},
	{6, 0, (*generator).handOver},
	{2, 0, func(g *generator) { g.outage("drainnode node=%s", "drainnode undo=yes") }},
	{2, 0, (*generator).blackout},
	{4, 0, (*generator).blackoutDuringSyncs},
	{3, 0, (*generator).loseMasterAheadOfSlaves},
	{1, 0, (*generator).throttle},
}

// generateApps writes the script of a seed whose work is done by applications that overlap.
func generateApps(seed uint64, cluster bool) script {
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 5)), cluster: cluster}
	faults := appFaults
	if cluster {
		faults = appClusterFaults
	}
	g.setUpForApps(seed, g.chooseFeatures())
	g.openAll()

	g.workload = g.weighted(appWorkload, 6)
	g.faults = g.weighted(faults, 2)
	faultOneIn := []int{2, 2, 5, 12, 1000}[g.IntN(5)]
	for len(g.steps) < stepsPerAppSeed {
		if g.IntN(faultOneIn) == 0 {
			g.buildUp()
			g.depth++
			g.faults[g.IntN(len(g.faults))].write(g)
			g.depth--
		}
		g.overlap((*generator).work)
	}
	return g.steps
}

// setUpForApps writes the first step of a seed with applications. names are its features.
func (g *generator) setUpForApps(seed uint64, names []string) {
	g.groupOf = map[string]string{}
	kind := "broker"
	if g.cluster {
		kind = "cluster"
	}
	if g.IntN(4) == 0 && !g.features.has(tier) {
		names = append(names, "acl")
	}
	settings := slices.DeleteFunc(g.settings(), func(s string) bool { return strings.HasPrefix(s, "cleanFileForciblyEnable=") })
	g.add("%s seed=%d features=%s %s %s transactionCheckMax=1000 enablePropertyFilter=true peregrine.eventLoops=%d "+
		"peregrine.controlWorkers=4 channelExpiredTimeout=120000 defaultInvisibleTimeMills=%s", kind, seed, strings.Join(names, ","),
		g.timing(seed), strings.Join(settings, " "), 2+g.IntN(3), g.oneOf("10000 60000"))
}

// buildUp writes what precedes a fault. Now and then that takes some seconds, so that delays end
// and messages are retried, but too few for the broker to save all that.
func (g *generator) buildUp() {
	if g.IntN(3) == 0 {
		for _, pause := range []string{"1500ms", "5500ms"} {
			g.produce()
			g.add("wait for=%s", pause)
		}
	}
	g.overlap((*generator).produce)
}

// overlap writes a step and a pause, which is often shorter than the work that the step starts.
func (g *generator) overlap(write func(*generator)) {
	write(g)
	g.add("wait for=%dus", 250*(1+g.IntN([]int{20, 200, 2000, 12000}[g.IntN(4)])))
}

func (g *generator) among(names []string) string { return names[g.IntN(len(names))] }

func (g *generator) chooseMessageKinds() {
	g.messageKinds = "plain,plain,plain"
	for kind, f := range map[string]feature{"delay": delays, "timer": timers, "half": transactions} {
		if g.features.has(f) {
			g.messageKinds += "," + kind
		}
	}
	g.messageKinds = strings.Join(slices.Sorted(strings.SplitSeq(g.messageKinds, ",")), ",")
	if g.IntN(3) == 0 { // then most crashes meet that one service at work
		g.messageKinds = g.messageKind()
	}
}

// openTopics creates the liveTopics. With isLite, Y is the parent of lite topics.
func (g *generator) openTopics(isLite bool) {
	for _, name := range g.liveTopics {
		lite, idempotent := "", ""
		if isLite && name == "Y" {
			lite = "yes"
		}
		if g.features.has(idempotence) {
			idempotent = g.maybe(2)
		}
		g.add("topic name=%s queues=%d lite=%s idempotent=%s", name, 1+g.IntN(3), lite, idempotent)
	}
}

// openAll creates the topics and groups, and starts a member of each group.
func (g *generator) openAll() {
	g.chooseMessageKinds()

	// The last topic is the one that comes and goes.
	g.liveTopics = []string{"X", "Y", "Z"}[g.IntN(2):]
	isLite := g.features.has(liteTopics|grpcCalls) && g.IntN(2) == 0
	g.openTopics(isLite)
	for i := range 2 + g.IntN(2) {
		g.openGroup(fmt.Sprint("g", i), g.among(g.liveTopics[:len(g.liveTopics)-1]), isLite)
	}
	if g.IntN(2) == 0 {
		g.groups = append(g.groups, "gz")
		g.add("group name=gz topic=Z kind=%s invisible=2s", g.oneOf("pop popfifo"))
	}
	g.add("wait for=1s")
	for range 2 * len(g.groups) {
		g.join()
	}
	g.add("wait for=4s")
}

// groupKind returns any kind but lite.
func (g *generator) groupKind() string {
	return g.among(slices.DeleteFunc(slices.Sorted(maps.Keys(groupKinds)), func(kind string) bool {
		return groupKinds[kind].lite || groupKinds[kind].grpc && !g.features.has(grpcCalls)
	}))
}

// convert changes the kind of a group, other than gz, that has just had messages to fail.
func (g *generator) convert() {
	g.overlap((*generator).produce)
	g.add("convert group=%s kind=%s", g.oneOf("g0 g1"), g.groupKind())
}

func (g *generator) openGroup(name, topic string, hasLiteTopic bool) {
	kind := g.groupKind()
	if hasLiteTopic && topic == "Y" && g.IntN(3) > 0 {
		kind = "lite"
	}
	g.groups = append(g.groups, name)
	g.add("group name=%s topic=%s kind=%s filter=%s invisible=%s retries=%s", name, topic, kind, g.oneOf("0 0 0 tag sql"),
		g.oneOf("2s 10s 20s"), g.oneOf("0 1 2"))
}

func (g *generator) messageKind() string {
	return g.among(slices.Compact(strings.Split(g.messageKinds, ",")))
}

func (g *generator) produce() {
	g.produceTo(g.among(g.liveTopics[:len(g.liveTopics)-1]), 1+g.IntN(1+g.IntN(80)))
}

func (g *generator) produceTo(topic string, count int) {
	client := g.oneOf("p0 p1 p2")
	if !slices.Contains(g.producers, client) {
		g.producers = append(g.producers, client)
	}
	// A burst of one kind keeps that service busy, which a mixture seldom does.
	kinds := g.among([]string{"plain", g.messageKinds, g.messageKind()})
	g.add("produce client=%s topic=%s count=%d depth=%d gap=%s size=%s kinds=%s fail=%s grpc=%s timer=%s level=%d stalls=%s", client, topic,
		count, 1+g.IntN(1+g.IntN(24)), g.oneOf("0 1ms 1ms 10ms 100ms 1s"), g.oneOf("20 20 200 1200"), kinds, g.oneOf("0 0 3 10 40"),
		g.grpc(), g.oneOf("0 0 15s"), g.IntN(3), g.among([]string{"", "", g.oneOf(sendPath)}))
}

func (g *generator) configure() {
	g.add("configure count=%d gap=%s", 1+g.IntN(6), g.oneOf("1ms 50ms 2s"))
}

func (g *generator) commit() {
	g.add("commit topic=%s count=%d gap=%s", g.liveTopics[0], 1+g.IntN(12), g.oneOf("1ms 50ms 500ms"))
}

func (g *generator) contend() {
	g.add("contend topic=%s count=%d gap=%s", g.liveTopics[0], 1+g.IntN(20), g.oneOf("20ms 200ms 2s"))
	g.add("lockmany count=3 gap=%s", g.oneOf("1ms 200ms"))
}

// acknowledge starts requests of each kind whose response promises that they will last.
func (g *generator) acknowledge() {
	g.produce()
	for _, write := range []func(){g.configure, g.commit, g.contend} {
		if g.IntN(2) == 0 {
			write()
		}
	}
}

// join starts a new consumer, or one that has left under its old id.
func (g *generator) join() {
	client := fmt.Sprint("c", len(g.consumers))
	if len(g.consumers) >= 3*len(g.groups) {
		client = g.among(g.consumers)
	} else {
		g.groupOf[client] = g.groups[len(g.consumers)%len(g.groups)]
		g.consumers = append(g.consumers, client)
	}
	g.add("join client=%s group=%s work=%s slow=%s", client, g.groupOf[client], g.oneOf("0 0 1ms 20ms 200ms"), g.oneOf("0 0 0 25s 70s"))
}

func (g *generator) breakConnections() {
	g.produce()
	g.add("break client=%s ours=%s theirs=%s repeat=%d gap=%s", g.among(slices.Concat(g.consumers, g.consumers, g.producers)),
		g.oneOf("0 0 5ms 300ms 5s"), g.oneOf("0 0 0 2s 5m"), 1+g.IntN(1+g.IntN(4)), g.oneOf("5ms 50ms 2s"))
}

// changeTopic lets an administrator change the last topic again and again while it gets sends.
func (g *generator) changeTopic(how string) {
	g.produceTo("Z", 40+g.IntN(160))
	g.add("%s topic=Z repeat=%d gap=%s keep=%s", how, 1+g.IntN(12), g.oneOf("2ms 20ms"), g.oneOf("0 0 0 2s"))
	g.produceTo("Z", 40+g.IntN(160))
}

// hang stops a part of a lone broker's machine. That is mostly switched off before the hang ends.
func (g *generator) hang(part string) {
	lasts := []int{300, 4000, 12000}[g.IntN(3)]
	g.add("wait for=%s", g.oneOf("1ms 1ms 3s"))
	g.add("hang for=%dms %s", lasts, part)
	g.acknowledge()
	g.work()
	if g.IntN(3) == 0 {
		g.add("wait for=%dms", lasts+g.IntN(200))
	} else {
		g.add("wait for=%dms", lasts/2+g.IntN(lasts/2))
	}
	if g.IntN(5) > 0 {
		g.add("%s", g.oneOf("kill powercut powercut"))
	}
}

// crashAfterSave cuts the power when a service has just saved its progress. A steady stream of its
// messages meets a slow log, so that progress must leave out what came during the last sync.
func (g *generator) crashAfterSave() {
	kind := g.messageKind()
	files := map[string]string{"plain": "popState consumerOffset queueLocks /checkpoint", "delay": "delayOffset", "timer": "timers/state",
		"half": "consumerOffset"}
	g.add("produce client=steady topic=%s count=200 depth=8 gap=1s kinds=%s fail=10", g.liveTopics[0], kind)
	file := g.oneOf(files[kind])
	if file == "queueLocks" {
		g.add("lockmany count=40 gap=400ms")
	}
	g.addAll("wait for=1s", "hang syncs=log each=200ms for=1m", "saved for=12s path="+file)
	// The longer wait lets the requests that have overlapped the save be acknowledged.
	g.addAll("wait for="+g.oneOf("80ms 80ms 900ms"), "powercut")
}

// syncedFiles returns a part of the paths of one kind of file. Most state depends on the log.
func (g *generator) syncedFiles() string {
	if g.IntN(2) == 0 {
		return "log"
	}
	return g.oneOf("consumequeue consumequeue config config checkpoint index compaction peregrine.")
}

// failIO lets reads and writes of one kind of file fail, and then restarts the broker.
func (g *generator) failIO() {
	files := "commitlog/* consumequeue/*/*/* index/* config/* checkpoint peregrine.* peregrine.timers/* peregrine.tier/*"
	g.add("failio path=%s after=%d fatal=yes", g.oneOf(files), g.IntN(12))
	g.overlap((*generator).work)
	g.addAll("wait for="+g.oneOf("1s 6s 12s"), g.oneOf("stop kill powercut"))
}

// throttle sets a quota while consumers have a backlog, some of which they fail.
func (g *generator) throttle() {
	g.add("throttle what=%s rate=%s", g.oneOf("produce produce consume"), g.oneOf("2 20"))
	g.overlap((*generator).work)
	g.addAll("wait for="+g.oneOf("1s 6s"), "throttle")
}

// blackout often lets the slaves return first, so that all depends on what they have synced.
func (g *generator) blackout() {
	g.addAll("blackout", "wait for="+g.oneOf("1ms 3s"))
	if g.IntN(3) > 0 {
		g.addAll("start except=master", "wait for=10s")
	}
	g.addAll("start", "rejoin")
	g.afterStart()
}

func (g *generator) handOver() {
	g.acknowledge()
	g.addAll("elect node="+g.oneOf("slave other"), "rejoin")
}

func (g *generator) blackoutDuringSyncs() {
	g.add("rejoin")
	g.add("hang node=%s syncs=log for=30s", g.oneOf("master slave slave,other slave,other master,slave,other"))
	g.acknowledge()
	g.add("wait for=%s", g.oneOf("20ms 300ms 1500ms"))
	g.blackout()
}

// loseMasterAheadOfSlaves shows whatever a master has acknowledged or delivered too early.
func (g *generator) loseMasterAheadOfSlaves() {
	for slave := range strings.SplitSeq(g.oneOf("slave other slave,other"), ",") {
		g.add("cut from=master to=%s oneway=%s", slave, g.maybe(2))
	}
	g.acknowledge()
	g.addAll("wait for="+g.oneOf("20ms 300ms 2200ms 4s"), "kill node=master", "heal reset=yes", "wait for=6s", "rejoin")
}

// timing returns the arguments of the first step that describe the machines and their timing.
func (g *generator) timing(seed uint64) string {
	var kinds []string
	for _, kind := range slices.Sorted(maps.Keys(paces)) {
		if g.IntN(3) > 0 || kind == "stall" && g.needsStalls {
			kinds = append(kinds, kind)
		}
	}
	skew := ""
	if g.cluster {
		skew = g.oneOf("0 0 300ms 900ms")
	}
	evict := ""
	if seed%5 < 2 { // not seed%2, which chooses whether the run has applications
		evict = "yes"
	}
	return fmt.Sprintf("latency=%s yield=%s shrink=%s skew=%s dropall=%s objects=%s evict=%s", strings.Join(kinds, ","),
		g.oneOf("0 10 50 200"), g.maybe(2), skew, g.maybe(2), g.oneOf("0 0 0 0 directory s3"), evict)
}
